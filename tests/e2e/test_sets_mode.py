"""Policies with `mode: sets`, alone and beside other policies, with real traffic."""

from __future__ import annotations

import re

import pytest
from helpers.commands.answers import messages
from helpers.patience import wait_for
from helpers.router import sites
from helpers.router.firewall_world import control_group

pytestmark = pytest.mark.kernel

VIDEO, OTHER, HOME = "198.51.100.10", "198.51.100.11", "198.51.100.12"
ZONE = f"video A {VIDEO}\nother A {OTHER}\nhome 3600 A {HOME}"
ZONE += f"\nfake A 198.18.0.7\ndual A {OTHER}\ndual AAAA 2600:1::7"
PROXY, FOREIGN_SERVER = "10.1.0.1", "198.51.100.53"
TABLE = "table ip mine { set routed { type ipv4_addr; }; set admitted { type ipv4_addr; }; }"
MANAGED = {"inside": ["client", "other"]}
FILLING = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: filling}
spec:
  endpointSelector: {matchLabels: {app: test}}
  mode: sets
  allow:
  - {matchName: video.example.com, set: "ip#mine#routed"}
  - {matchName: home.example.com, set: "ip#mine#admitted", follow: true}
"""


@pytest.fixture
def site():
    with sites.site() as made, made.serve():
        made.nsd({"example.com": ZONE})
        made.router.run("nft", "-f", "-", stdin=TABLE)
        yield made


@pytest.fixture
def group(tmp_path):
    """A control group for the daemon. Ask for it before `site`, so that the daemon ends first."""
    with control_group(tmp_path) as made:
        yield made


def beside(spec):
    head = "apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {name: second}\n"
    return f"{FILLING}---\n{head}spec: {{endpointSelector: {{matchLabels: {{app: test}}}}, {spec}}}\n"


def start(site, text, **settings):
    site.write(text, **settings)
    site.start()
    wait_for(lambda: elements(site, "admitted") == [HOME], "the followed address")


def elements(site, name):
    return re.findall(r"198\.[\d.]+", site.router.run("nft", f"list set ip mine {name}").stdout)


def resolve(site, name, server=PROXY):
    return site.client.run("dig", "+short", f"@{server}", f"{name}.example.com").stdout.split()


def reaches(site, address):
    try:
        sites.open_connection(site.client, address).close()
    except (ConnectionRefusedError, PermissionError):
        return False
    return True


def said(site, *arguments):
    result = site.dnsproxy(*arguments, "--config", site.config, check=False)
    return " ".join((result.stdout + result.stderr).split())


@pytest.mark.parametrize(
    ("text", "firewall", "server", "state"),
    [
        pytest.param(FILLING, {}, PROXY, "SETS ONLY", id="own firewall"),
        pytest.param(FILLING, MANAGED, FOREIGN_SERVER, "no policy restricts", id="our firewall"),
        pytest.param(beside("mode: audit, allow: []"), MANAGED, FOREIGN_SERVER, "AUDITING", id="audited"),
    ],
)
def test_it_fills_the_sets_and_restricts_nothing(site, text, firewall, server, state):
    start(site, text, firewall=firewall)
    assert reaches(site, OTHER)
    assert resolve(site, "other") == [OTHER]
    assert resolve(site, "video", server) == [VIDEO]
    assert elements(site, "routed") == [VIDEO]
    assert reaches(site, VIDEO)
    assert state in said(site, "status")
    why = said(site, "why", "video.example.com", "-e", "client")
    assert "nothing here blocks" in why
    assert "only fills 4#ip#mine#routed" in why


def test_why_tells_which_address_of_a_listed_name_is_in_no_set(site):
    (site.policies / "names.txt").write_text(".fake.example.com\n.dual.example.com\n")
    text = FILLING + '  - {file: names.txt, set: "ip#mine#routed"}\n'
    start(site, text, firewall=MANAGED)
    site.client.run("dig", f"@{PROXY}", "dual.example.com", "AAAA")
    for target in "dual.example.com", "2600:1::7":
        assert "no set takes its IPv6 address 2600:1::7" in said(site, "why", target, "-e", "client")

    assert resolve(site, "fake") == ["198.18.0.7"]
    why = said(site, "why", "fake.example.com", "-e", "client")
    assert "its address 198.18.0.7 is in no set" in why
    advice = re.search(r"- \{name.*?\}", why)[0]
    (site.policies / "policy.yaml").write_text(f"{text}  {advice}\n")
    said(site, "reload")
    resolve(site, "fake")
    assert "198.18.0.7" in elements(site, "routed")


def test_it_allows_nothing_beside_a_restricting_policy_and_deny_wins(site):
    start(site, beside("allow: [other.example.com], resolve: [video.example.com]"), firewall=MANAGED)
    assert [resolve(site, name) for name in ("other", "video", "home")] == [[OTHER], [VIDEO], []]
    assert [reaches(site, address) for address in (OTHER, VIDEO, HOME)] == [True, False, False]
    assert elements(site, "routed") == [VIDEO]
    assert "no rule allows this name" in said(site, "why", "home.example.com:443", "-e", "client")

    (site.policies / "policy.yaml").write_text(beside("deny: [home.example.com]"))
    assert "this entry has no effect" in said(site, "check")
    said(site, "reload")
    assert elements(site, "admitted") == []
    wait_for(lambda: "is denied to" in str(messages(site.admin("GET", "/v1/status"), "set-warning")))

    (site.policies / "policy.yaml").write_text(FILLING)
    said(site, "reload")
    wait_for(lambda: elements(site, "admitted") == [HOME])


def test_it_allows_nothing_under_enforcement_always_until_an_audit(site):
    site.write(FILLING, firewall=MANAGED)
    site.amend(policy={"enforcement": "always"})
    site.start()
    wait_for(lambda: elements(site, "admitted") == [HOME])
    assert resolve(site, "video") == []
    assert not reaches(site, HOME)
    said(site, "audit", "client", "--for", "10m")
    assert resolve(site, "video") == elements(site, "routed") == [VIDEO]


def test_a_restricted_host_follows_a_name_that_it_cannot_reach(group, site):
    text = beside("allow: []").replace("app: test", '"reserved:host": ""')
    site.write(text, firewall={"host": True})
    site.start(group)
    wait_for(lambda: elements(site, "admitted") == [HOME])
    with pytest.raises((ConnectionRefusedError, PermissionError)):
        sites.open_connection(site.router, HOME)


def test_it_fills_the_sets_while_all_restrictions_are_off(site):
    switch = site.directory / "switched-off"
    site.write(beside("allow: []"), firewall=MANAGED)
    site.start(patch=f"import dnsproxy.daemon.firewall.switch as switch; switch.FILE = {str(switch)!r}")
    wait_for(lambda: elements(site, "admitted") == [HOME])
    switch.touch()
    wait_for(lambda: reaches(site, OTHER))
    assert resolve(site, "video", FOREIGN_SERVER) == elements(site, "routed") == [VIDEO]
    assert elements(site, "admitted") == [HOME]


def test_cache_clean_keeps_a_followed_address(site):
    start(site, FILLING)
    resolve(site, "video")
    listed = str(site.admin("DELETE", "/v1/lookups?matchpattern=*&dry-run=true"))
    assert (VIDEO in listed, HOME in listed) == (True, False)
    for options in [], ["--cut-connections"]:
        said(site, "cache", "clean", "--force", *options)
        site.collect()
        assert elements(site, "admitted") == [HOME]
    assert elements(site, "routed") == []
