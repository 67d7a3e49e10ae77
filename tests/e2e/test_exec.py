"""`dnsproxy exec` as root. The files beside it have the ordinary user, and tests/system real clients."""

import json
import os
from pathlib import Path

import pytest
from helpers import needs
from helpers.policies.editor import errors_in
from helpers.sandbox.exec_host import BEHIND, Host
from helpers.sandbox.exec_peers import OTHER, SIX, WWW

from dnsproxy.demo.lab import Lab

pytestmark = pytest.mark.kernel
REFUSED, RESET = "ConnectionRefusedError", "ConnectionResetError"

EVERY_SITE = "(that opens every site there)"


@pytest.fixture(scope="module")
def host():
    with Lab() as lab:
        yield Host(lab)


def test_the_first_example_of_the_guide_prints_what_it_shows(host):
    needs.programs("curl")
    guide = (Path(__file__).parents[2] / "docs/exec.md").read_text()
    shown = guide.partition("```text\n")[2].partition("```")[0]
    script = f'dnsproxy() {{ {host.quoted_python} -m dnsproxy "$@" 2>&1; }}; export CURL_CA_BUNDLE=ca.pem; '
    printed = ""
    for line in shown.splitlines():
        if line.startswith("$ "):
            printed += f"{line}\n" + host.run("sh", "-c", script + line.removeprefix("$ ")).stdout
    assert "https://example.org" in shown
    assert printed == shown


def test_allowed_names_work_in_both_families_and_nothing_is_said(host):
    probes = {}
    for name in "www.example.test", "six.example.test":
        probes |= {
            f"tcp {name} 7000": "hello",
            f"udp {name} 7000": "hello",
            f"tls {name} {name}": "TLSv1.3",
            f"tcp {name} 7999": REFUSED,
            f"udp {name} 7999": REFUSED,
            f"tcp {name} 7002": RESET,
            f"echo {name}": "True",
        }
    assert host.probe("--allow *.example.test", probes) == []


def test_a_name_does_not_lead_into_the_public_ipv6_network_behind_the_host(host):
    host.near.run("ip", "link", "add", "lan", "up", "type", "veth", "peer", "other")
    host.near.run("ip", "address", "add", f"{BEHIND}/64", "dev", "lan", "nodad")
    host.serve(host.near, "ready", host.python, "exec_peers.py", "serve", BEHIND)
    probe, allowed = "tcp behind.example.test 7000", "--allow behind.example.test"

    _, advice = host.probe(allowed, {probe: REFUSED})
    assert "a private address, see --private" in advice
    assert not host.probe(f"{allowed} --private {BEHIND}", {probe: "hello"})
    host.probe("--learn behind.yaml", {probe: "hello"})
    assert not host.probe("--policy behind.yaml", {probe: "hello"})


def test_each_refusal_is_reported_once_and_its_advice_works(host):
    allowed = "--allow www.example.test:443"
    probes = {  # without the advice, and with it
        "tcp other.test 7000": ("gaierror", "hello"),
        "udp other.test 7000": ("gaierror", "hello"),
        "tcp www.example.test 7000": (REFUSED, "hello"),
        f"tcp {SIX} 7000": (REFUSED, "hello"),
        f"udp {OTHER} 67": ("OSError", "hello"),
        "tls www.example.test neighbour.example.test": (RESET, "TLSv1.3"),
        "tls www.example.test": (RESET, "TLSv1.3"),
        "udp www.example.test 443": (REFUSED, "hello"),
        "tls www.example.test www.example.test": ("TLSv1.3", "TLSv1.3"),
    }
    before = len(host.queries.read_text())
    lines = host.probe(
        f"{allowed} --report report.json", {probe: result for probe, (result, _) in probes.items()}
    )
    assert lines == [
        "dnsproxy: refused:",
        "name other.test --allow other.test",
        "connection www.example.test:7000/tcp --allow www.example.test:7000/tcp",
        f"connection [{SIX}]:7000/tcp --allow '[{SIX}]:7000/tcp'",
        f"connection {OTHER}:67/udp --allow {OTHER}:67/udp",
        "TLS name neighbour.example.test:443/tcp --allow neighbour.example.test:443/tcp",
        f"no TLS name www.example.test:443/tcp --allow {WWW}:443/tcp {EVERY_SITE} or --no-tls-check",
        f"QUIC www.example.test:443/udp --allow {WWW}:443/udp {EVERY_SITE} or --no-tls-check",
    ]
    upstream = host.queries.read_text()[before:].lower()
    assert "www.example.test" in upstream
    assert "other.test" not in upstream
    report = json.loads((host.home / "report.json").read_text())
    assert report["reached"][-1] == {
        "type": "connection", "address": WWW, "protocol": "tcp", "port": 443, "names": ["www.example.test"],
        "count": 1,
    }  # fmt: skip
    incidental = {row["name"]: row["incidental"] for row in report["refused"] if row["type"] == "name"}
    assert incidental == {"other.test": False, "other.test.lan.test": True}
    (host.home / "advice").write_text("\n".join(row["allow"] for row in report["refused"]))
    assert not host.probe(
        f"{allowed} --allow-file advice", {probe: result for probe, (_, result) in probes.items()}
    )


def test_a_learned_policy_grows_with_each_run_and_replays_no_more_than_was_used(host):
    first = {"tls www.example.test www.example.test": "TLSv1.3", "tcp none.test 1": "gaierror"}
    second = {"udp six.example.test 7000": "hello", f"tcp {OTHER} 7999": REFUSED}
    assert host.probe("--learn learned.yaml", first) == ["dnsproxy: learned.yaml: 1 new entry"]
    assert host.probe("--learn learned.yaml", first | second) == ["dnsproxy: learned.yaml: 2 new entries"]
    assert errors_in((host.home / "learned.yaml").read_text(), "documents.json") == []
    others = {"tcp six.example.test 7000": REFUSED, "tcp other.test 7000": "gaierror"}
    lines = host.probe("--policy learned.yaml", first | second | others)
    assert [line.split()[1] for line in lines[1:]] == ["none.test", "other.test", "six.example.test:7000/tcp"]


def test_deny_wins_over_allow_and_the_report_names_it(host):
    options = f"--allow *.example.test --allow {OTHER} --deny git.example.test --deny {OTHER}:7000"
    probes = {
        "tls www.example.test www.example.test": "TLSv1.3",
        "tcp git.example.test 7000": "gaierror",
        "tcp alias.example.test 7000": "gaierror",
        "tls www.example.test git.example.test": RESET,
        f"tcp {OTHER} 7000": REFUSED,
        f"udp {OTHER} 67": "hello",
    }
    assert host.probe(f"{options} --report denied.json", probes)[1:] == [
        "name git.example.test (denied by --deny git.example.test)",
        (
            "name alias.example.test (denied by --deny git.example.test: "
            "it is an alias of git.example.test, which a deny entry matches)"
        ),
        "TLS name git.example.test:443/tcp (denied by --deny git.example.test)",
        f"connection {OTHER}:7000/tcp (denied by --deny {OTHER}/32)",
    ]
    rows = [
        row for row in json.loads((host.home / "denied.json").read_text())["refused"] if "denied-by" in row
    ]
    assert [row["allow"] for row in rows] == [None] * 4


def test_the_target_of_an_allowed_alias_can_be_looked_up_but_is_no_tls_name(host):
    probes = {
        "udp git.example.test 7000": "gaierror",
        "tls alias.example.test alias.example.test": "TLSv1.3",
        "tls git.example.test alias.example.test": "TLSv1.3",
        "tls git.example.test git.example.test": RESET,
        "tcp git.example.test 7000": REFUSED,
    }
    host.probe("--allow alias.example.test:443", probes)


def test_the_lookup_of_such_a_target_is_no_refusal(host):
    probes = {"tcp alias.example.test 7000": "hello", "tcp git.example.test 7000": "hello"}
    assert host.probe("--allow alias.example.test --fail-on-refusal", probes) == []


def test_a_policy_can_refuse_the_lookup_of_such_a_target(host):
    (host.home / "no-targets.yaml").write_text(
        "apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {name: build}\n"
        "spec: {endpointSelector: {}, allow: [{name: alias.example.test, cnames: false}]}\n"
    )
    probes = {"tcp alias.example.test 7000": "hello", "tcp git.example.test 7000": "gaierror"}
    host.probe("--policy no-targets.yaml", probes)


def test_entries_with_a_check_hold_on_any_port_and_without_the_usual_check(host):
    options = "--no-tls-check --allow www.example.test:443/TLS --allow www.example.test:7003/HTTP"
    probes = {
        "tls www.example.test www.example.test": "TLSv1.3",
        "tls www.example.test neighbour.example.test": RESET,
        "tls www.example.test": RESET,
        "http www.example.test www.example.test WWW.example.test:7003": "echoed",
        "http www.example.test www.example.test neighbour.example.test": RESET,
        f"http www.example.test {WWW}": RESET,
        "http www.example.test ?": RESET,
    }
    assert host.probe(options, probes)[1:] == [
        "TLS name neighbour.example.test:443/tcp --allow neighbour.example.test:443/tls",
        f"no TLS name www.example.test:443/tcp --allow {WWW}:443/tcp {EVERY_SITE}",
        "HTTP host neighbour.example.test:7003/tcp --allow neighbour.example.test:7003/http",
        f"HTTP host {WWW}:7003/tcp --allow {WWW}:7003/tcp {EVERY_SITE}",
        f"no HTTP host www.example.test:7003/tcp --allow www.example.test:7003/tcp {EVERY_SITE}",
    ]


def test_port_80_leads_only_to_the_allowed_sites_of_an_address(host):
    allowed = "--allow www.example.test --allow wiki.lan.test"
    passing = dict.fromkeys(("web www.example.test WWW.example.test:80", "web wiki wiki"), "echoed")
    passing["udp www.example.test 80"] = "hello"
    others = "web www.example.test www.example.test neighbour.example.test", f"web www.example.test {WWW}"
    assert host.probe(allowed, passing | dict.fromkeys(others, RESET))[1:] == [
        "HTTP host neighbour.example.test:80/tcp --allow neighbour.example.test:80/tcp",
        f"no HTTP host wiki.lan.test:80/tcp --allow {WWW}:80/tcp {EVERY_SITE} or --no-tls-check",
    ]
    everything = passing | dict.fromkeys(others, "echoed")
    for option in "--no-tls-check", f"--allow {WWW}:80/tcp":
        assert host.probe(f"{allowed} {option}", everything) == []
    host.probe("--learn web.yaml", everything)
    assert host.probe("--policy web.yaml", everything) == []


def test_curl_fetches_a_url_with_an_umlaut(host):
    """It escapes the path, but sends the query as it was typed."""
    needs.programs("curl")
    (host.home / "bücher").write_text("hello")
    server = host.python, "-um", "http.server", "-b", WWW, "8081"
    host.serve(host.far, "Serving", *server)
    url = "http://www.example.test:8081/bücher?autor=müller"
    done = host.exec("--allow", "www.example.test:8081/HTTP", "env", "LC_ALL=C.UTF-8", "curl", "-sS", url)
    assert (done.returncode, done.stdout, done.stderr) == (0, "hello", "")


def test_the_verdict_of_a_block_list_passes_and_is_not_reported_as_removed(host):
    (host.home / "mail.yaml").write_text("clients: [host]\nresolve: [listed.example.com]")
    done = host.exec("--policy", "mail.yaml", "getent", "ahostsv4", "listed.example.com.")
    assert (done.stdout.split()[:1], done.stderr) == (["127.0.0.2"], "")


def test_the_report_names_the_option_that_keeps_a_loopback_address(host):
    allowed = "--allow *.example.com --host-port 7000"
    probe, blocked = "tcp dev.example.com 7000", {"tcp blocked.example.com 7000": "gaierror"}
    _, line = host.probe(allowed, {probe: "gaierror"} | blocked)
    what, _, option = line.partition(": add ")
    assert what == "dev.example.com its loopback address was removed"
    assert host.probe(f"{allowed} {option}", {probe: "hello"} | blocked) == []


@pytest.mark.parametrize(("option", "has_key"), [("", "False"), ("--no-tls-check", "True")])
def test_the_command_gets_no_key_with_which_it_would_hide_the_tls_name(host, option, has_key):
    # The query goes over TCP, and the end of the run must not wait for the daemon's own connection.
    assert host.probe(f"--allow www.example.test {option}", {"ech www.example.test": has_key}) == []


def test_server_names_of_a_cilium_policy_need_their_option(host):
    (host.home / "sni.yaml").write_text("""{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy,
        metadata: {name: sni}, spec: {endpointSelector: {},
        egress: [{toPorts: [{ports: [{port: "443"}], serverNames: [www.example.test]}]}]}}""")
    probes = {f"tls {WWW} www.example.test": "TLSv1.3", f"tls {WWW} neighbour.example.test": RESET}
    host.probe("--policy sni.yaml --server-names", probes)
    assert any(
        "--server-names" in line for line in host.probe("--policy sni.yaml", {f"tcp {WWW} 443": REFUSED})
    )


def test_what_is_denied_is_not_learned(host):
    hosts = "www.example.test", "git.example.test", "alias.example.test", OTHER
    options = f"--learn without.yaml --deny git.example.test --deny {OTHER}"
    lines = host.probe(options, {f"tcp {name} 7000": "hello" for name in hosts})
    assert "git.example.test and 1 more: --deny git.example.test denies it" in lines[0]
    assert lines[-1] == "dnsproxy: without.yaml: 1 new entry"
    assert '"www.example.test"' in (host.home / "without.yaml").read_text()


def test_root_keeps_its_files_but_cannot_change_the_sandbox(host):
    secret = host.home / "of-another-user"
    secret.touch(0o600)
    os.chown(secret, 4321, 4321)
    script = f"""
        id -u; cat {secret} && stat -c %u {secret}
        for change in 'nft add table t' 'ip link del eth0' 'umount -l /run' 'unshare -m umount -l /run'; do
            $change 2>/dev/null && echo $change
        done
        exit 7
    """
    done = host.exec("sh", "-c", script)
    assert (done.returncode, done.stdout, done.stderr) == (7, "0\n4321\n", "")
