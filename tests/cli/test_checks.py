"""The doctor's checks, each with a case that is well and one that is not."""

from __future__ import annotations

import errno
import os
import subprocess
from functools import partial

import pytest
from helpers.netns import network_namespace

from dnsproxy.cli import client
from dnsproxy.config import DockerSection, KubernetesSection
from dnsproxy.explain.status.findings import FIREWALL
from dnsproxy.install.doctor import checks, probes
from dnsproxy.install.doctor.checks import Case
from dnsproxy.install.doctor.results import passed
from dnsproxy.sources import inputs

OK, WARN, FAIL = "note", "warning", "error"
STATUS = {
    "pid": 7, "state": "enforcing", "problem": None, "rules": None, "findings": [],
    "conntrack": {"observing": True},
}  # fmt: skip


@pytest.fixture
def case(folder, tmp_path):
    """A case whose settings and policies are read."""
    # An entry with ports and a set without a twin would get a warning of its own.
    policy = folder / "policies.d/ci.yaml"
    policy.write_text(policy.read_text().replace(', "4#inet#fw4#py"', ""))
    made = Case(folder / "dnsproxy.yaml", partial(client.connect, tmp_path / "admin.sock", folder))
    assert [found.severity for found in checks.settings(made)] == [OK]
    return made


def finding(severity, subject):
    return {"code": "any", "severity": severity, "subject": subject, "message": "it is so", "fix": "mend it"}


def results(found):
    return [each.severity for each in found]


def test_every_fault_of_the_files_is_a_failure(folder, write):
    write(folder, "dnsproxy.yaml", "listen: [x]\nsets: {hold: -1}\n")
    case = Case(folder / "dnsproxy.yaml", lambda: None)
    assert results(checks.settings(case)) == [FAIL, FAIL]
    assert case.settings is None
    for name, check in checks.CHECKS.items():
        if name in ("ports", "resolver", "upstream", "bypass"):
            assert list(check(case)) == []


def test_the_daemon_answers_and_names_its_problems(case, daemon):
    daemon.says("GET /v1/status", STATUS)
    assert results(checks.daemon(case)) == [OK]
    daemon.says("GET /v1/status", STATUS | {"findings": [finding("error", "policies")]})
    assert results(checks.daemon(case)) == [OK, FAIL]


@pytest.mark.parametrize(
    ("state", "severities", "result"),
    [
        ("enforcing", [], OK),
        ("sets only", [], OK),
        ("sets only", ["error"], FAIL),
        ("not enforcing", [], FAIL),
        ("shown, not enforced", ["warning"], WARN),
    ],
)
def test_the_firewall_is_told_in_the_words_of_the_daemon(case, state, severities, result):
    assert results(checks.firewall(case)) == []
    headline = {"word": state, "meaning": "in its own words", "tone": "calm"}
    findings = [finding(severity, FIREWALL) for severity in severities]
    case.status = STATUS | {"state": state, "headline": headline, "findings": findings}
    (found,) = checks.firewall(case)
    assert (found.severity, found.message) == (result, f"{state}: in its own words")


def test_a_misspelt_interface_is_found_without_a_daemon(case):
    with_firewall(case, inside=["br-lan0"])
    (found,) = checks.firewall(case)
    assert found.severity == FAIL
    assert "there is no interface br-lan0" in found.message


def test_nobody_at_the_socket_is_a_failure(case):
    (found,) = checks.daemon(case)
    assert found.severity == FAIL
    assert found.message.startswith("no daemon is listening")


@pytest.mark.parametrize(
    ("has", "status", "expected"),
    [(set(probes.CAPABILITIES), None, [OK]), (set(), None, [WARN, WARN]), (set(), STATUS, [FAIL, FAIL]),
     (None, STATUS, [WARN])],
)  # fmt: skip
def test_rights_that_are_missing(case, monkeypatch, has, status, expected):
    monkeypatch.setattr(probes, "capabilities", lambda pid: has)
    monkeypatch.setattr(probes, "first_free_port", lambda: 1024)
    case.status = status
    assert results(checks.rights(case)) == expected


@pytest.mark.parametrize(
    ("error", "held", "status", "expected"),
    [
        (None, {}, None, OK),
        (None, {}, STATUS, FAIL),
        (errno.EADDRINUSE, {9: "dnsmasq"}, None, FAIL),
        (errno.EADDRINUSE, {7: "dnsproxy"}, STATUS, OK),
        (errno.EADDRINUSE, {}, None, WARN),
        (errno.EACCES, {}, None, WARN),
        (errno.EADDRNOTAVAIL, {}, None, FAIL),
    ],
)
def test_ports(case, monkeypatch, error, held, status, expected):
    monkeypatch.setattr(probes, "bind_error", lambda *_, **__: error and OSError(error, "text"))
    monkeypatch.setattr(probes, "holders", lambda *_, **__: held)
    case.status = status
    assert set(results(checks.ports(case))) == {expected}


def test_ports_of_the_administration_are_looked_at_too(folder, write, monkeypatch):
    (folder / "token").write_text("x" * 64)
    (folder / "token").chmod(0o600)
    write(
        folder,
        "dnsproxy.yaml",
        """
        listen: [127.0.0.1:5300]
        upstream: {servers: [192.0.2.53]}
        admin: {listen: 127.0.0.1:5301, token_file: token}
        metrics: {listen: 127.0.0.1:5302}
        """,
    )
    case = Case(folder / "dnsproxy.yaml", lambda: None)
    list(checks.settings(case))
    taken = {5301, 5302}
    monkeypatch.setattr(
        probes, "bind_error", lambda _, port, **__: OSError(errno.EADDRINUSE, "x") if port in taken else None
    )
    monkeypatch.setattr(probes, "holders", lambda port, **_: {9: "other"})
    assert [(found.severity, found.message) for found in checks.ports(case)] == [
        (OK, "UDP 127.0.0.1:5300 is free"),
        (OK, "TCP 127.0.0.1:5300 is free"),
        (FAIL, "TCP 127.0.0.1:5301 (admin.listen) is in use by other (9)"),
        (FAIL, "TCP 127.0.0.1:5302 (metrics.listen) is in use by other (9)"),
    ]


def test_a_resolv_conf_names_us_or_the_firewall_redirects(case, tmp_path, monkeypatch):
    monkeypatch.setattr(probes, "ask", lambda *_, **__: "no answer")
    path = tmp_path / "resolv.conf"
    case.client = probes.ClientNetwork("namespace ci", tmp_path, path)
    assert results(checks.resolver(case)) == [WARN]
    path.write_text("nameserver 192.0.2.1\nnameserver 127.0.0.11\nnameserver 127.0.0.1\n")
    assert results(checks.resolver(case)) == [FAIL, FAIL, FAIL]  # loopback of another namespace is not ours
    monkeypatch.setattr(probes, "ask", lambda *_, **__: probes.DnsReply("NXDOMAIN", True, 0.1))
    assert results(checks.resolver(case)) == [OK, OK, OK]
    case.client = None
    assert checks._is_us(case, "127.0.0.1")
    assert not checks._is_us(case, "127.0.0.2")


def test_a_host_without_a_policy_may_ask_another_server(case, tmp_path, monkeypatch):
    monkeypatch.setattr(probes, "ask", lambda *_, **__: "no answer")
    monkeypatch.setattr(probes, "RESOLV_CONF", tmp_path / "resolv.conf")
    (tmp_path / "resolv.conf").write_text("nameserver 192.0.2.1\n")
    assert results(checks.resolver(case)) == [OK]
    monkeypatch.setattr(case.policy, "restricts", lambda _: True)
    assert results(checks.resolver(case)) == [WARN]
    case.policy = None  # A policy has an error.
    assert results(checks.resolver(case)) == [OK]


@pytest.mark.parametrize(("counted", "expected"), [(8, OK), (7, FAIL)])
def test_an_answer_in_place_of_any_server_is_ours_only_if_the_daemon_has_counted_the_query(
    case, daemon, tmp_path, monkeypatch, counted, expected
):
    def ask(*_, **__):
        daemon.says("GET /v1/status", STATUS | {"queries": {"queries": counted}})
        return probes.DnsReply("NOERROR", False, 0.1)

    monkeypatch.setattr(probes, "ask", ask)
    (tmp_path / "resolv.conf").write_text("nameserver 192.0.2.1\n")
    case.client = probes.ClientNetwork("namespace ci", tmp_path, tmp_path / "resolv.conf")
    case.status = STATUS
    daemon.says("GET /v1/status", STATUS | {"queries": {"queries": 7}})
    assert results(checks.resolver(case)) == [expected]


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        ("no answer", FAIL),
        (probes.DnsReply("NOERROR", False, 0.1), OK),
        (probes.DnsReply("REFUSED", False, 0.1), WARN),
        (probes.DnsReply("REFUSED", True, 0.1), FAIL),
    ],
)
def test_upstreams(case, monkeypatch, reply, expected):
    monkeypatch.setattr(probes, "ask", lambda *_, **__: reply)
    assert results(checks.upstream(case)) == [expected, expected]


@pytest.mark.kernel
@pytest.mark.parametrize("is_policy_broken", [False, True])
def test_no_fix_opens_a_table_that_checks_a_set_of_the_policies(folder, is_policy_broken):
    if is_policy_broken:
        (folder / "policies.d/broken.yaml").write_text("{")
    case = Case(folder / "dnsproxy.yaml", lambda: None)
    assert (FAIL in results(checks.settings(case))) == is_policy_broken
    with_firewall(case, inside=["lan"])
    router = """
        ip link add lan type veth peer name wan; ip link set lan up; ip link set wan up
        ip route add default dev wan; sysctl -q net.ipv4.ip_forward=1
        nft 'table inet fw4 {
            set py { type ipv4_addr; }
            chain forward {
                type filter hook forward priority 0; policy drop
                ip daddr @py tcp dport 80-82 accept
            }
        }'
    """
    with network_namespace():
        subprocess.run(["sh", "-ec", router], check=True)
        (fix,) = [found.fix for found in checks.routing(case) if "inet fw4 forward" in found.message]
    assert fix.startswith("nft list table inet fw4 ")


def with_firewall(case, **settings):
    changed = case.settings.firewall.model_copy(update=settings)
    case.settings = case.settings.model_copy(update={"firewall": changed})


def test_upstreams_are_judged_by_the_daemon_where_the_firewall_takes_our_own_questions(
    case, daemon, monkeypatch
):
    monkeypatch.setattr(probes, "ask", lambda *_, **__: pytest.fail("the proxy itself would be asked"))
    with_firewall(case, host=True)
    assert results(checks.upstream(case)) == [WARN]
    probed = {"server": "192.0.2.53:53", "problem": "", "clock-suspected": False}
    servers = [probed | {"result": result} for result in ("answer", "silence")]
    daemon.says("POST /v1/upstreams/probe", {"servers": servers})
    case.status = STATUS
    assert results(checks.upstream(case)) == [OK, FAIL]


def test_a_server_that_fails_for_the_clock_gets_a_hint_about_it(case, daemon):
    with_firewall(case, host=True)
    probed = {"server": "one", "result": "silence", "problem": "reworded", "clock-suspected": True}
    daemon.says("POST /v1/upstreams/probe", {"servers": [probed]})
    case.status = STATUS
    (found,) = checks.upstream(case)
    assert found.fix == checks._SET_CLOCK


def test_a_process_in_the_network_of_the_host_needs_the_firewall_of_the_host(case):
    case.client = probes.client(None, os.getpid())
    assert checks._advice(case) == "set `firewall.host: true`"


@pytest.mark.parametrize("source", [{"docker": DockerSection()}, {"kubernetes": KubernetesSection()}])
def test_a_container_that_bypasses_the_proxy_needs_a_policy(case, monkeypatch, tmp_path, source):
    monkeypatch.setattr(probes, "ask", lambda *_, **__: probes.DnsReply("NXDOMAIN", False, 0.1))
    case.settings = case.settings.model_copy(update=source)
    case.client = probes.ClientNetwork("process 7", tmp_path, tmp_path)
    assert {finding.fix for finding in checks.bypass(case)} == {
        (
            "give the container or pod a policy, so that `dnsproxy endpoints list` shows it as restricted; "
            "for any other client, set `firewall.inside`"
        )
    }

    case.client = probes.client(None, os.getpid())
    assert {finding.fix for finding in checks.bypass(case)} == {"set `firewall.host: true`"}


def test_restrictions_that_are_switched_off_are_named_as_the_cause(case, monkeypatch):
    monkeypatch.setattr(probes, "ask", lambda *_, **__: probes.DnsReply("NXDOMAIN", False, 0.1))
    monkeypatch.setattr(checks.switch, "is_off", lambda: True)
    case.status, case.client = None, probes.client(None, os.getpid())
    assert [finding.message for finding in checks.firewall(case)] == ["all restrictions are switched off"]
    assert {finding.fix for finding in checks.bypass(case)} == {"run `dnsproxy firewall on`"}


@pytest.mark.parametrize(("is_off", "expected"), [(False, [WARN]), (True, [])])
def test_avahi_is_blocked_only_while_the_restrictions_are_on(case, monkeypatch, is_off, expected):
    monkeypatch.setattr(checks.avahi, "is_running", lambda: True)
    monkeypatch.setattr(checks.multicast_dns, "opening_command", lambda *_: "dnsproxy allow")
    monkeypatch.setattr(checks.switch, "is_off", lambda: is_off)
    assert results(checks.multicast(case)) == expected


def test_nobody_is_told_to_set_what_is_set(case, tmp_path):
    assert checks._advice(case) == "set `firewall.host: true`"
    with_firewall(case, host=True)
    assert "which is set" in checks._advice(case)
    case.client = probes.ClientNetwork("namespace ci", tmp_path, tmp_path)
    assert checks._advice(case) == "set `firewall.inside`"
    with_firewall(case, inside=["br0"])
    assert "which is set" in checks._advice(case)


@pytest.mark.parametrize(
    ("reply", "from_nobody", "expected"),
    [
        ("refused", "no answer", OK),
        (probes.DnsReply("NXDOMAIN", True, 0.1), "no answer", OK),
        (probes.DnsReply("NXDOMAIN", False, 0.1), "no answer", FAIL),
        (probes.DnsReply("NXDOMAIN", False, 0.1), probes.DnsReply("NXDOMAIN", True, 0.1), OK),
        (probes.DnsReply("NXDOMAIN", False, 0.1), probes.DnsReply("NOERROR", False, 0.1), FAIL),
    ],
)
def test_a_way_around_the_proxy(case, monkeypatch, tmp_path, reply, from_nobody, expected):
    monkeypatch.setattr(
        probes, "ask", lambda server, *_, **__: from_nobody if server[0] == checks.NOBODY else reply
    )
    assert results(checks.bypass(case)) == [OK]  # the host is not restricted
    case.client = probes.ClientNetwork("namespace ci", tmp_path, tmp_path)
    assert results(checks.bypass(case)) == [expected, expected]


def test_the_kernel_is_tried_without_a_change(case, monkeypatch):
    asked = []
    monkeypatch.setattr(probes, "nft", lambda *arguments, **_: asked.append(arguments) or "")
    assert results(checks.kernel(case)) == [OK]
    assert asked == [("--check", "--file", "-")]


def test_connections_that_the_daemon_reads_can_be_read(case):
    case.status = STATUS
    assert results(checks.conntrack(case)) == [OK]


def test_all_checks_are_made_and_an_error_is_a_failure(case, monkeypatch):
    def fails(_):
        raise checks.DnsproxyError("broken")
        yield

    monkeypatch.setattr(checks, "CHECKS", {"a": fails, "b": lambda _: iter([passed("x")])})
    assert [(name, found.severity) for name, found in checks.examine(case)] == [("a", FAIL), ("b", OK)]
    assert inputs.local_addresses(case.settings) == frozenset()


def test_a_new_address_of_the_metrics_needs_only_a_restart(folder, write, monkeypatch):
    write(folder, "dnsproxy.yaml", "upstream: {servers: [192.0.2.53]}\nmetrics: {listen: 127.0.0.1:5302}")
    case = Case(folder / "dnsproxy.yaml", lambda: None)
    list(checks.settings(case))
    case.status = STATUS
    monkeypatch.setattr(probes, "bind_error", lambda *_, **__: None)
    first, *_, last = checks.ports(case)
    assert "dnsproxy.socket" in first.fix
    assert last.fix == "restart dnsproxy after a change of `metrics.listen`"
