"""`firewall.host` beside systemd-resolved and another local forwarder, under a real systemd."""

import json
import sys
from contextlib import contextmanager

import pytest
import trustme
from system.box import Box, wait_for
from system.systemd import DNSPROXY, Machine

FIRST, SECOND, LINK_LOCAL = "198.51.100.53", "2001:db8::53", "fe80::53"
VPN, INTRANET = "10.8.0.53", "203.0.113.4"  # a server for the domain corp alone, and its answer
ANSWERS = {FIRST: "203.0.113.1", SECOND: "203.0.113.2", LINK_LOCAL: "203.0.113.3"}
SETTINGS = "policy: {private: [203.0.113.0/24]}\n"
POLICY = """
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: host}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: host}
spec: {endpointSelector: {}, allow: ["*.good.example:80"]}
"""
DYNDNS = """
dyndns:
  hook_url: https://hook.example/event
  hook_command: [bash, -c, "echo GET /from-program >/dev/tcp/program.example/8080"]
"""
DOMAIN = """
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: home}
spec:
  fqdn: home.example.de
  endpoint: https://provider.example/nic/update
  password: {name: home}
  sources: {ipv4: ["https://echo.example/address"]}
---
{apiVersion: v1, kind: Secret, metadata: {name: home}, stringData: {password: secret}}
"""
RENAMED_ZONE = """$ORIGIN example.
$TTL 300
@ SOA ns me 1 60 60 60 60
good DNAME new
first.new A 203.0.113.11
second.new A 203.0.113.12
two.labels.new A 203.0.113.13
"""
NSD = f"""server:
  ip-address: {FIRST}@5300
  username: ""
  database: ""
  pidfile: ""
  zonelistfile: /run/nsd.zones
  xfrdfile: ""
  xfrdir: /run
remote-control:
  control-enable: no
zone:
  name: example
  zonefile: /run/renamed.zone
"""
# A provider, an echo service and the targets of both hooks. It logs each request.
SERVICES = """
import http.server, ssl, threading
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"good 93.184.216.34" if "update" in self.path else b"93.184.216.34")
    do_POST = do_GET
plain, secure = (http.server.ThreadingHTTPServer(("", port), Handler) for port in (8080, 443))
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("/run/services.pem")
secure.socket = context.wrap_socket(secure.socket, server_side=True)
threading.Thread(target=plain.serve_forever).start()
print("listening", flush=True)
secure.serve_forever()
"""


@pytest.fixture(scope="module")
def internet(tmp_path_factory):
    with Box(tmp_path_factory.mktemp("resolved") / "box") as box:
        box.sh("ip route add local 203.0.113.0/24 dev lo")
        box.start("web", "busybox", "httpd", "-f", "-h", "/run")
        yield box


def serve(box, server):
    """Start a DNS server, or start it again: each boot brings another link."""
    if (box.directory / f"{server}.log").exists():
        box.stop(server)
    options = ("-kqRhz", "--log-facility=-", "--pid-file", "--conf-file=/dev/null", "--local-ttl=300")
    zone = ("--local=/#/", f"--address=/example/{ANSWERS[server]}")
    box.start(server, "dnsmasq", *options, f"--listen-address={server}", *zone)


@pytest.fixture(scope="module")
def booted(internet):
    def connect():
        internet.sh(f"""
            ip link set wan up
            ip address add {FIRST}/24 dev wan; ip address add {SECOND}/64 dev wan nodad
            ip address add {LINK_LOCAL}/64 dev wan nodad
            ip link set vpn up; ip address add {VPN}/24 dev vpn
        """)
        for server in ANSWERS:
            serve(internet, server)

    machine = Machine(internet, ("wan", "vpn"), connect)
    machine.network("vpn", "Address=10.8.0.2/24")
    machine.network(
        "wan", "Address=198.51.100.2/24", "Address=2001:db8::2/64", f"Gateway={FIRST}", f"DNS={FIRST}"
    )
    machine.write("/etc/dnsproxy/dnsproxy.yaml", SETTINGS + "firewall: {host: true}")
    machine.write("/etc/dnsproxy/policies.d/host.yaml", POLICY)
    machine.boot()
    return machine


@pytest.fixture
def machine(booted, internet):
    yield booted
    print(booted.journal())
    for server in ANSWERS:
        assert "denied" not in internet.log(server).lower()


def resolve(machine, name, service="resolve"):
    """The address that libc finds: by nss-resolve, or with `dns` at the server in resolv.conf."""
    return machine.program("timeout", "30", "getent", "-s", service, "ahostsv4", name).stdout.partition(" ")[
        0
    ]


def connects(machine, target):
    return machine.program("timeout", "20", "bash", "-c", f": </dev/tcp/{target}/80").returncode == 0


def assert_enforced(machine, label, answer, services=("resolve", "dns")):
    for service in services:
        assert resolve(machine, f"{label}-{service}.good.example", service) == answer
        assert not resolve(machine, "denied.example", service)
    assert connects(machine, answer)
    assert not connects(machine, "203.0.113.66")


def test_it_works_as_it_is_also_for_names_that_resolved_has_cached(machine):
    for name in ("early.good.example", "early.example"):
        wait_for(lambda name=name: resolve(machine, name), "the network")
    assert json.loads(machine.run(DNSPROXY, "check", "-o", "json").stdout)["notes"] == []
    machine.run("systemctl", "enable", "--now", "dnsproxy")
    assert connects(machine, "early.good.example")
    assert not resolve(machine, "early.example")
    assert_enforced(machine, "start", ANSWERS[FIRST])
    assert resolve(machine, "_gateway", "dns") == FIRST, "the own names of systemd-resolved stay"
    assert "FAIL" not in machine.run(DNSPROXY, "doctor").stdout


def test_it_works_after_a_reboot(machine):
    machine.run("systemctl", "enable", "dnsproxy")
    machine.reboot()
    assert_enforced(machine, "boot", ANSWERS[FIRST])


def test_the_daemons_own_lookups_work_and_open_nothing_for_other_programs(machine, internet):
    names = "provider.example", "echo.example", "hook.example", "program.example"
    authority = trustme.CA()
    internet.write(
        "/run/services.pem", authority.issue_cert(*names).private_key_and_cert_chain_pem.bytes().decode()
    )
    internet.start("services", sys.executable, "-c", SERVICES)
    wait_for(lambda: "listening" in internet.log("services"), "the services")
    machine.write("/etc/dnsproxy/authority.pem", authority.cert_pem.bytes().decode())
    machine.write(
        "/etc/systemd/system/dnsproxy.service.d/trust.conf",
        "[Service]\nEnvironment=SSL_CERT_FILE=/etc/dnsproxy/authority.pem",
    )
    machine.write("/etc/dnsproxy/dnsproxy.yaml", SETTINGS + "firewall: {host: true}" + DYNDNS)
    machine.run("systemctl", "daemon-reload")
    machine.run("systemctl", "restart", "dnsproxy")
    machine.run("systemctl", "restart", "systemd-resolved")
    machine.run(DNSPROXY, "cache", "clean", "--force", "--cut-connections")
    machine.write("/etc/dnsproxy/policies.d/domain.yaml", DOMAIN)
    for request in ("/address", "myip=93.184.216.34", "/event", "/from-program"):
        wait_for(lambda request=request: request in internet.log("services"), request, timeout=40)

    assert not connects(machine, ANSWERS[FIRST])
    assert not any(name in machine.run(DNSPROXY, "learn", "host", check=False).stdout for name in names)
    for service in ("resolve", "dns"):
        assert not resolve(machine, "provider.example", service)
    assert_enforced(machine, "beside-dyndns", ANSWERS[FIRST])


def resolve_as_daemon(machine, name):
    """The address that a hook finds on a machine without nss-resolve."""
    join = "echo 0 >/sys/fs/cgroup/system.slice/dnsproxy.service/cgroup.procs"
    done = machine.program("sh", "-ec", f"{join}; exec timeout 30 getent -s dns ahostsv4 {name}")
    return done.stdout.partition(" ")[0]


@contextmanager
def settings(machine, text):
    def restart(added):
        machine.write("/etc/dnsproxy/dnsproxy.yaml", f"{SETTINGS}firewall: {{host: true}}\n{added}")
        machine.run("sh", "-c", "systemctl reset-failed dnsproxy; systemctl restart dnsproxy")

    restart(text)
    try:
        yield
    finally:
        restart("")


def test_the_daemon_finds_the_names_of_a_vpn_that_the_host_may_look_up(machine, internet):
    zone = (f"--listen-address={VPN}", f"--address=/corp/{INTRANET}", "--local=/#/")
    internet.start("vpn", "dnsmasq", "-kRhz", "--pid-file", "--conf-file=/dev/null", *zone)
    machine.write("/etc/dnsproxy/policies.d/host.yaml", POLICY.replace('80"', '80", "hook.corp:80"'))
    machine.run("sh", "-ec", f"resolvectl dns vpn {VPN}; resolvectl domain vpn '~corp'")
    try:
        with settings(machine, f"dns: {{servers: [{VPN}]}}"):
            assert resolve_as_daemon(machine, "hook.corp") == INTRANET
            assert resolve(machine, "hook.corp") == INTRANET
            assert resolve_as_daemon(machine, "provider.example") == ANSWERS[FIRST]
            assert not resolve(machine, "provider.example")
        with settings(machine, f"dns: {{servers: [{VPN}]}}\nupstream: {{mark: 0}}"):
            assert resolve_as_daemon(machine, "hook.corp") == INTRANET
        machine.write("/etc/dnsproxy/policies.d/host.yaml", POLICY.replace("spec: {", "spec: {mode: audit, "))
        with settings(machine, f"dns: {{servers: [{VPN}]}}"):
            assert resolve_as_daemon(machine, "audited.corp") == INTRANET
    finally:
        machine.write("/etc/dnsproxy/policies.d/host.yaml", POLICY)
        machine.run("systemctl", "reload", "dnsproxy")
        machine.run("resolvectl", "revert", "vpn")


def test_the_second_name_below_a_dname_works_too(machine, internet):
    internet.write("/run/renamed.zone", RENAMED_ZONE)
    internet.write("/run/nsd.conf", NSD)
    internet.start("nsd", "nsd", "-d", "-c", "/run/nsd.conf")
    wait_for(lambda: "nsd started" in internet.log("nsd"), "the server")
    with settings(machine, f'upstream: {{servers: ["{FIRST}:5300"]}}'):
        assert connects(machine, "first.good.example")
        assert connects(machine, "second.good.example")
        assert not resolve(machine, "two.labels.new.example")
        assert not connects(machine, "203.0.113.13")
    internet.stop("nsd")


def test_the_daemons_own_lookups_work_if_resolv_conf_names_a_listener_in_the_lan(machine):
    machine.run("sh", "-ec", "cd /etc; mv resolv.conf resolv.old; echo nameserver 10.8.0.2 >resolv.conf")
    try:
        with settings(machine, f'listen: ["10.8.0.2:53"]\nupstream: {{servers: [{FIRST}]}}'):
            assert resolve_as_daemon(machine, "provider.example") == ANSWERS[FIRST]
            assert not resolve(machine, "provider.example", "dns")
            assert resolve(machine, "lan.good.example", "dns") == ANSWERS[FIRST]
            machine.run("mv", "/etc/resolv.old", "/etc/resolv.conf")
    finally:
        machine.run("mv", "/etc/resolv.old", "/etc/resolv.conf", check=False)


@pytest.mark.parametrize(("label", "server"), [("second", SECOND), ("link", LINK_LOCAL)])
def test_it_starts_without_a_server_and_follows_the_next(machine, label, server):
    machine.run("resolvectl", "dns", "wan", "")
    machine.run("systemctl", "restart", "dnsproxy")
    machine.run("resolvectl", "dns", "wan", server)
    wait_for(lambda: server in machine.run(DNSPROXY, "status", check=False).stdout, "the other server")
    assert_enforced(machine, label, ANSWERS[server])


def test_another_local_forwarder_needs_the_setting_that_check_names(machine):
    machine.run("systemctl", "stop", "systemd-resolved")
    machine.run("sh", "-c", "rm /etc/resolv.conf; echo nameserver 127.0.1.1 >/etc/resolv.conf")
    forwarder = (
        "/usr/sbin/dnsmasq",
        "-Rhz",
        "--user=nobody",
        "--listen-address=127.0.1.1",
        f"--server={SECOND}",
    )
    machine.run("systemd-run", "--service-type=forking", *forwarder)
    assert "`firewall.resolver_users`" in machine.run(DNSPROXY, "check").stdout
    machine.run("systemctl", "restart", "dnsproxy")
    assert not resolve(machine, "loop.good.example", "dns")
    assert "a DNS loop" in machine.run(DNSPROXY, "status", check=False).stdout
    assert "answers again" not in machine.journal()

    machine.write(
        "/etc/dnsproxy/dnsproxy.yaml", SETTINGS + "firewall: {host: true, resolver_users: [nobody]}"
    )
    assert json.loads(machine.run(DNSPROXY, "check", "-o", "json").stdout)["notes"] == []
    machine.run("systemctl", "restart", "dnsproxy")
    assert_enforced(machine, "forwarder", ANSWERS[SECOND], ["dns"])
