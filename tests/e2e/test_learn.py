"""From a job in audit mode to its own policy, with the real commands, firewall and packets."""

from __future__ import annotations

import re

import pytest
from helpers.guides.sections import section
from helpers.patience import wait_for
from helpers.router.sites import ROOT_ZONE, open_connection, site

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

AUDIT = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: test}
spec:
  mode: audit
  endpointSelector: {matchLabels: {app: test}}
  allow: []
"""
ZONES = {
    "example.com": "git A 198.51.100.1\nwww A 198.51.100.2",
    "example.org": "\n".join(f"cdn-{number} A 198.51.100.{10 + number}" for number in range(20)),
}
JOB = {"git.example.com": (22, 443), **{f"cdn-{number}.example.org": (443,) for number in range(12)}}
WITHOUT_NAME, FOREIGN, NEXT_RUN = "198.51.100.99", "198.51.100.98", "cdn-19.example.org"


@pytest.fixture
def gateway():
    with site() as made:
        made.write(AUDIT, firewall={"inside": ["client", "other"]})
        made.nsd(ZONES | ROOT_ZONE)
        with made.serve(), made.serve(22):
            yield made


def address(gateway, name):
    words = ("dig", "@10.1.0.1", "+short", "+tries=1", "+time=10", name, "A")
    return "".join(gateway.client.run(*words).stdout.split())


def work(gateway, job):
    """Do a job: ask for all names, then connect to all their ports at once, as an installer does."""
    found = {name: address(gateway, name) for name in job}
    for name, ports in job.items():
        for port in ports:
            open_connection(gateway.client, found[name], port).close()


def test_a_job_in_audit_mode_gets_a_policy_under_which_it_passes_and_nothing_else(gateway):
    gateway.start()
    gateway.await_refusal_log()
    work(gateway, JOB)
    open_connection(gateway.client, WITHOUT_NAME).close()
    tried = sum(map(len, JOB.values())) + 1

    def connections():
        rows = gateway.admin("GET", "/v1/seen?endpoint=client")
        return [row for row in rows if row["type"] == "connection"]

    wait_for(lambda: len(connections()) == tried, "all connections, though they came at once")
    gateway.stop()
    gateway.start()
    assert len(connections()) == tried, "a restart forgets nothing"
    shown = gateway.dnsproxy("learn", "client", "--config", gateway.config).stdout
    assert '{name: "git.example.com", ports: [22/TCP, 443/TCP]}' in shown
    assert "--wildcard '*.example.org'" in shown
    gateway.dnsproxy("learn", "client", "--apply", "--wildcard", "*.example.org", "--config", gateway.config)
    work(gateway, JOB | {NEXT_RUN: (443,)})
    open_connection(gateway.client, WITHOUT_NAME).close()
    assert address(gateway, "www.example.com") == ""
    for found, port in ((FOREIGN, 443), (address(gateway, "git.example.com"), 80)):
        with pytest.raises(OSError):
            open_connection(gateway.client, found, port)
    gateway.assert_ends_well("learn.md")


def test_the_file_of_the_guide_gets_the_policy_that_the_guide_shows(gateway):
    watching, learned = re.findall(
        r"```yaml\n(.*?)```", section("learn.md", "1. Watch") + section("learn.md", "2. Read"), re.DOTALL
    )
    for file in gateway.policies.iterdir():
        file.unlink()
    (gateway.policies / "ci.yaml").write_text(watching)
    gateway.start()
    gateway.await_refusal_log()
    job = {"git.example.com": (22, 443)}
    work(gateway, job)

    def learn(*options):
        return gateway.dnsproxy("learn", "ci", *options, "--config", gateway.config).stdout

    up_to_first_entry = learned.partition("  #")[0]
    wait_for(lambda: up_to_first_entry in learn(), "both connections in the record")
    assert "learned_default_ci.yaml" in learn("--apply")
    work(gateway, job)
    assert address(gateway, "www.example.com") == ""
    gateway.assert_ends_well("learn.md")


def test_the_variants_of_a_search_list_are_learned_where_their_refusal_would_end_the_search(gateway):
    def found(name):
        options = "LOCALDOMAIN=example.com", "RES_OPTIONS=ndots:5"
        return gateway.client.run("env", *options, "getent", "ahosts", name, check=False).stdout.split()[:1]

    gateway.config.write_text(gateway.config.read_text().replace("policy:\n", "policy:\n  deny: refused\n"))
    gateway.start()
    gateway.client.resolver("10.1.0.1")
    assert found("git.example.com") == ["198.51.100.1"]
    learned = gateway.dnsproxy("learn", "client", "--apply", "--config", gateway.config).stdout
    assert '{name: "git.example.com.example.com", ports: []}' in learned
    assert (found("git.example.com"), found("www.example.com")) == (["198.51.100.1"], [])
