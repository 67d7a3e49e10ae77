"""On a host, each refusal names its unit and its user. Real programs run in real control groups."""

from __future__ import annotations

import json
import signal
import sys
from contextlib import contextmanager

import pytest
import yaml
from helpers.commands import program
from helpers.commands.answers import problems
from helpers.patience import PATIENCE, wait_for
from helpers.router.browser import chromium, log_in
from helpers.router.firewall_world import control_group
from helpers.router.sites import numbered, site
from releases.scenario import LAST_RELEASE, with_code_of

from dnsproxy import __version__

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

POLICY = """
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: host, labels: {app: host}}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: host}
spec: {endpointSelector: {matchLabels: {app: host}}, %s}
"""
ENFORCED = POLICY % 'allow: ["*.open.test:443/TLS"]'
AUDITED = POLICY % "mode: audit, allow: []"
UNKNOWN = {"unit": None, "user": None}
PING = """
import socket, sys
socket.socket(type=socket.SOCK_RAW, proto=1).sendto(bytes.fromhex("0800f7fe00000001"), (sys.argv[1], 0))
"""
UNCONNECTED = """
import socket, sys, dns.message
name, server = sys.argv[1:]
sock = socket.socket(socket.AF_INET6 if ":" in server else socket.AF_INET, socket.SOCK_DGRAM)
sock.settimeout(20)
sock.sendto(dns.message.make_query(name, "A").to_wire(), (server, 53))
sock.recv(512)
"""


class Host:
    """The router of a site as a host, whose services each get a new control group, as under systemd."""

    def __init__(self, made, tree):
        self.site, self.tree = made, tree

    @contextmanager
    def unit(self, name):
        """Yield the beginning of a command that runs in a unit. Its groups are removed afterwards."""
        group = self.tree / name
        group.mkdir(parents=True)
        self.site.admin("GET", "/v1/status")  # The daemon has had a turn, even on an overloaded machine.
        try:
            yield "sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', str(group)
        finally:
            while group != self.tree:
                group.rmdir()
                group = group.parent
                if any(child.is_dir() for child in group.iterdir()):
                    break

    def run(self, unit, *command, user="root"):
        with self.unit(unit) as joining:
            return self.site.router.run(*joining, "setpriv", f"--reuid={user}", *command, check=False)

    def curl(self, unit, url, *options, user="root"):
        return self.run(unit, "curl", "-qsk", "--noproxy", "*", "--max-time", "1", *options, url, user=user)

    def dig(self, unit, name, *options, server="192.0.2.53", user="root"):
        done = self.run(unit, "dig", "-r", "+tries=1", "+time=20", f"@{server}", name, *options, user=user)
        assert done.returncode == 0, done

    def events(self, count=1, **fields):
        def found():
            lines = (self.site.directory / "events.jsonl").read_text().splitlines(keepends=True)
            events = [json.loads(line) for line in lines if line.endswith("\n")]
            matching = [event for event in events if fields.items() <= event.items()]
            return len(matching) >= count and matching

        return wait_for(found, f"events with {fields}")

    def senders(self, count=1, **fields):
        return [event["sender"] for event in self.events(count, **fields)]

    def learn(self, *options):
        return self.site.dnsproxy("learn", "host", "--config", self.site.config, *options).stdout


@contextmanager
def running_host(directory, policy):
    with control_group(directory) as group, site() as made:
        tree = directory / f"{group.name}.slice"
        tree.mkdir()
        try:
            made.nsd({"open.test": numbered(9), "closed.test": numbered(9, 20) + "\ntwin A 198.51.100.28"})
            firewall = {"inside": ["client"], "host": True, "log_rate": 100}
            made.write(policy=policy, listen=["0.0.0.0:5353", "[::]:5353"], firewall=firewall)
            made.router.address("world", "fe80::1/64")
            made.start(group)
            with made.serve():
                host = Host(made, tree)
                host.own_group = group
                yield host
        finally:
            tree.rmdir()


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    with running_host(tmp_path_factory.mktemp("enforced"), ENFORCED) as made:
        yield made


@pytest.fixture
def audited(tmp_path):
    with running_host(tmp_path, AUDITED) as made:
        yield made


def sender(unit, user="root"):
    return {"unit": unit, "user": user}


@pytest.mark.parametrize("transport", ["+notcp", "+tcp"])
@pytest.mark.parametrize("server", ["192.0.2.53", "2001:db8:53::53", "127.0.0.1", "::1"])
def test_a_refused_query_names_its_sender(host, server, transport):
    name = f"{transport[1:]}.{server.replace(':', '-').strip('-')}.closed.test."
    port = "5353" if server in ("127.0.0.1", "::1") else "53"
    host.dig("www.service", name, transport, "-p", port, server=server, user="nobody")
    assert host.senders(type="request", name=name) == [sender("www.service", "nobody")]


@pytest.mark.parametrize(
    ("name", "server"), [("four", "192.0.2.53"), ("six", "2001:db8:53::53"), ("mapped", "::ffff:192.0.2.53")]
)
def test_the_socket_of_a_query_need_not_be_connected(host, name, server):
    host.run("job.service", sys.executable, "-c", UNCONNECTED, f"{name}.test", server)
    assert host.senders(type="request", name=f"{name}.test.") == [sender("job.service")]


@pytest.mark.parametrize(("name", "server"), [("libc4", "192.0.2.53"), ("libc6", "2001:db8:53::53")])
@pytest.mark.parametrize("options", ["edns0", "use-vc"])
def test_the_lookups_of_libc_name_their_sender(host, name, server, options):
    host.site.router.resolver(server)
    name = f"{name}.{options}.test."
    host.run("mail.service", "env", f"RES_OPTIONS={options}", "getent", "ahosts", name, user="nobody")
    assert host.senders(2, type="request", name=name) == [sender("mail.service", "nobody")] * 2


def test_a_query_for_a_link_local_server_names_its_sender(host):
    host.dig("job.service", "link.test", server="fe80::53%world")
    assert host.senders(type="request", name="link.test.") == [sender("job.service")]


def test_a_ready_denial_does_not_hide_the_next_unit(host):
    units = [f"unit{number}.service" for number in range(5)]
    for unit in units:
        host.dig(unit, "again.test", "+nocookie")
    assert host.senders(5, type="request", name="again.test.") == list(map(sender, units))


def test_allowed_queries_and_other_clients_have_no_sender(host):
    host.dig("www.service", "n1.open.test")
    host.site.client.run("dig", "-r", "@192.0.2.53", "client.test")
    assert "sender" not in host.events(type="request", name="n1.open.test.")[0]
    assert "sender" not in host.events(type="request", name="client.test.")[0]


@pytest.mark.parametrize(
    ("group", "unit", "address"),
    [
        ("backup.service", "backup.service", "198.51.100.101"),
        ("backup.service", "backup.service", "2001:db8:1::101"),
        ("a.slice/a-b.slice/task@1.service", "task@1.service", "198.51.100.102"),
        ("user@7.service/app.slice/a/b/c/d/own.service", "user@7.service", "198.51.100.103"),
        ("no-unit", None, "198.51.100.104"),
    ],
)
def test_a_refused_connection_of_a_short_program_names_its_sender(host, group, unit, address):
    host.curl(group, f"http://[{address}]" if ":" in address else f"http://{address}", user="nobody")
    assert host.senders(type="connection", address=address) == [sender(unit, "nobody")]


def test_datagrams_and_pings_name_their_sender(host):
    host.run("time.service", "bash", "-c", "echo >/dev/udp/198.51.100.105/123")
    host.run("probe.service", sys.executable, "-c", PING, "198.51.100.106")
    assert host.senders(type="connection", address="198.51.100.105") == [sender("time.service")]
    assert host.senders(type="connection", address="198.51.100.106") == [sender("probe.service")]


def test_the_same_ports_towards_another_address_blame_nobody_else(host):
    for unit, address in ("first.service", "198.51.100.107"), ("second.service", "198.51.100.108"):
        host.curl(unit, f"http://{address}", "--local-port", "4321")
    assert host.senders(type="connection", address="198.51.100.107") == [sender("first.service")]
    assert host.senders(type="connection", address="198.51.100.108")[0]["unit"] in (None, "second.service")


def test_a_unit_that_has_ended_before_its_report_is_read_is_named(host):
    try:
        with host.unit("timer.service") as joining:
            host.site.proxy.send_signal(signal.SIGSTOP)
            host.site.router.run(*joining, "bash", "-c", "echo >/dev/udp/198.51.100.110/123", check=False)
    finally:
        host.site.proxy.send_signal(signal.SIGCONT)
    assert host.senders(type="connection", address="198.51.100.110") == [sender("timer.service")]


def test_a_reset_by_a_name_check_names_its_sender(host):
    host.dig("www.service", "n2.open.test")
    host.curl("sly.service", "https://other.test", "--resolve", "other.test:443:198.51.100.2", user="nobody")
    assert host.senders(type="connection", server_name="other.test.") == [sender("sly.service", "nobody")]


def test_why_and_the_api_name_the_senders(host):
    host.dig("www.service", "wanted.test", user="nobody")
    host.dig("odd\x1b[31m.service", "wanted.test")
    told = host.site.dnsproxy("why", "host", "--config", host.site.config, check=False).stdout
    assert r"wanted.test from odd\x1b[31m.service (root), www.service (nobody)," in " ".join(told.split())
    (row,) = [row for row in host.site.admin("GET", "/v1/seen") if row.get("name") == "wanted.test."]
    assert row["senders"] == [sender("odd\x1b[31m.service"), sender("www.service", "nobody")]


def test_monitor_names_the_senders(host):
    output = host.site.directory / "monitor.txt"
    monitor = program.Program("monitor", "--config", host.site.config, error=output)

    def is_shown():
        host.dig("www.service", "watched.test", user="nobody")
        return "denied  default/host [www.service (nobody)] watched.test" in output.read_text()

    try:
        wait_for(is_shown, "the query")
        host.curl("backup.service", "http://198.51.100.111")
        wait_for(lambda: "[backup.service (root)] 198.51.100.111" in output.read_text(), "the connection")
    finally:
        monitor.terminate()
        monitor.wait(PATIENCE)


def test_the_page_names_the_senders_of_earlier_and_of_new_refusals(host):
    host.dig("www.service", "shown.test", user="nobody")
    with chromium(host.site) as browser:
        page = log_in(host.site, browser)
        line = page.locator("#refused li").filter(has_text="shown.test")
        line.filter(has_text="from www.service (nobody)").wait_for()
        host.dig("<b>x.service", "shown.test")
        line.filter(has_text="from <b>x.service (root), www.service (nobody)").wait_for()
        host.curl("backup.service", "http://198.51.100.112")
        line = page.locator("#refused li").filter(has_text="198.51.100.112")
        line.filter(has_text="from backup.service (root)").wait_for()
        assert page.context.faults == []


def test_the_last_release_takes_over_and_the_senders_are_still_there_afterwards(audited):
    made, checkout = audited.site, audited.site.directory / "release"
    checkout.mkdir()
    audited.curl("backup.service", "http://198.51.100.113")
    audited.events(type="connection")
    for patch, version in (with_code_of(LAST_RELEASE, checkout), LAST_RELEASE.version), ("pass", __version__):
        former, made.log = made.proxy, made.directory / f"{len(patch)}.log"
        made.start(audited.own_group, "--take-over", patch=patch)
        assert former.wait(PATIENCE) == 0
        status = made.admin("GET", "/v1/status")
        assert (status["version"], problems(status)) == (version, [])
    audited.curl("www.service", "http://198.51.100.113")
    audited.events(2, type="connection")
    (row,) = made.admin("GET", "/v1/seen")
    assert row["senders"] == [sender("www.service"), sender("backup.service")]


def test_nft_can_load_the_rules_that_it_has_saved(host):
    saved = host.site.router.run("nft", "--terse", "list", "table", "inet", "dnsproxy").stdout
    assert "type inet_service . inet_service : cgroupsv2" in saved
    assert "type ipv6_addr . inet_service . inet_service . uid . cgroupsv2" in saved
    ours = ("set dnsproxy/sent-packets", "map dnsproxy-sender", "chain dnsproxy/sender")
    blocks = [block for block in saved.split("\n\n") if block.strip().startswith(ours)]
    assert len(blocks) == 4
    host.site.other.run("nft", "-f", "-", stdin="table inet copy {\n" + "\n".join(blocks) + "\n}\n")


def comments(policy):
    lines = (line.partition("#") for line in policy.splitlines() if line.startswith("  - "))
    return {entry.strip(' -"'): comment.strip() for entry, _, comment in lines}


def test_learn_names_the_senders_also_after_a_restart(audited):
    for unit, user in ("www.service", "nobody"), ("backup.service", "root"):
        audited.dig(unit, "n21.closed.test", "+nocookie", user=user)
    audited.dig("www.service", "n22.closed.test", user="nobody")
    audited.dig("odd\x85- x\u2028.service", "n23.closed.test")
    audited.curl("backup.service", "http://198.51.100.21:81")
    audited.curl("backup.service", "http://198.51.100.120:82")
    audited.events(2, type="connection")
    audited.site.stop()
    audited.site.log = audited.site.directory / "again.log"
    audited.site.start(audited.own_group)

    both = "asked 2 times; by backup.service (root), www.service (nobody)"
    address = "connected once, and no name led there; by backup.service (root)"
    learned = audited.learn()
    assert len(yaml.safe_load(learned)["spec"]["allow"]) == 4
    assert list(comments(learned).values()) == [
        both,
        "asked once, never connected to; by www.service (nobody)",
        r"asked once, never connected to; by odd\x85- x\u2028.service (root)",
        address,
    ]

    of_unit = audited.learn("--unit", "backup", "--apply")
    assert comments(of_unit) == {"n21.closed.test:81/TCP": both, "198.51.100.120:82/TCP": address}
    assert "dnsproxy init unit backup.service" in of_unit
    saved = yaml.safe_load((audited.site.policies / "learned_default_backup.yaml").read_text())
    assert saved["spec"]["endpointSelector"] == {"matchLabels": {"unit": "backup"}}


def test_a_resolver_is_not_blamed_and_the_connection_tells_who_asked(audited):
    options = "-kRhz", "--conf-file=/dev/null", "--pid-file", "--listen-address=127.0.0.53", "-S192.0.2.53"
    with audited.unit("forwarder.service") as joining:
        forwarder = audited.site.router.popen(*joining, "dnsmasq", *options)
        try:
            wait_for(lambda: "127.0.0.53:53" in audited.site.router.run("ss", "-lun").stdout, "dnsmasq")
            audited.dig("www.service", "n24.closed.test", server="127.0.0.53")
        finally:
            forwarder.terminate()
            forwarder.wait()
    for name in "n25", "n26", "n28", "twin":
        audited.dig("systemd-resolved.service", f"{name}.closed.test")
    audited.curl("backup.service", "http://198.51.100.25:81")
    audited.curl("backup.service", "http://198.51.100.28:81")
    audited.events(2, type="connection")
    assert audited.senders(type="request", name="n25.closed.test.") == [UNKNOWN]

    learned = audited.learn()
    assert "resolved" not in learned
    assert comments(learned)["n25.closed.test:81/TCP"] == "asked once; by backup.service (root)"
    shared = (
        "asked once; port 81 is a guess, since another name has the same address; "
        "by an unknown sender; its shared address was used by backup.service (root)"
    )
    assert comments(learned)["twin.closed.test:81/TCP"] == shared
    of_unit = audited.learn("--unit", "backup.service")
    assert "have no known unit, and get no line: n24.closed.test, n26.closed.test\n" in of_unit
    assert "it may not need all: n28.closed.test, twin.closed.test\n" in of_unit
    assert "would be allowed now" not in of_unit
