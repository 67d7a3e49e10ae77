"""DynDNS and the hooks of a daemon whose host is restricted: they need no entry, and open nothing."""

import http.server
import threading

import pytest
from helpers.dyndns.web_server import authority
from helpers.patience import wait_for
from helpers.router import sites
from helpers.router.firewall_world import control_group
from helpers.router.home import connects
from helpers.router.host_with_sets import AUDIT, ENFORCED, RULES, SETS, load, run

pytestmark = pytest.mark.kernel

SERVICES, PUBLIC = "198.51.100.7", "93.184.216.34"
ONLY_PORT_53 = RULES.replace("meta mark 53 accept", "meta mark 53 th dport 53 accept")
DOMAIN = """
---
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: home}
spec:
  fqdn: home.example.com
  endpoint: https://provider.example.com/nic/update
  password: {env: PASSWORD}
  sources: {ipv4: ["https://echo.example.com/ip"]}
  checkDns: false
"""
NAMES = [f"{name}.example.com" for name in ("provider", "echo", "hook", "notices")]


class Services(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.paths.add(self.path.partition("?")[0])
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.end_headers()
        self.wfile.write((PUBLIC if self.path == "/ip" else f"good {PUBLIC}").encode())

    do_POST = do_GET  # noqa: N815


@pytest.fixture
def group(tmp_path):
    with control_group(tmp_path) as made:
        yield made


@pytest.fixture
def host(monkeypatch):
    with sites.site() as site:
        site.nsd({"example.com": f"* A {SERVICES}"})
        site.router.route("default", "192.0.2.53")
        (site.directory / "resolv.conf").write_text("nameserver 127.0.0.1\n")
        site.router.run("mount", "--bind", str(site.directory / "resolv.conf"), "/etc/resolv.conf")
        ca = authority(site.directory, *NAMES)
        monkeypatch.setenv("SSL_CERT_FILE", ca.cafile)
        monkeypatch.setenv("PASSWORD", "secret")
        with site.world.call(lambda: http.server.ThreadingHTTPServer((SERVICES, 443), Services)) as server:
            server.socket = ca.context.wrap_socket(server.socket, server_side=True)
            server.paths = site.paths = set()
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            yield site
            server.shutdown()


def start(host, policy, rules, group=None, **settings):
    dyndns = {"hook_url": "https://hook.example.com/hook", "heartbeat_url": "https://hook.example.com/beat"}
    notices = {"hook_url": "https://notices.example.com/notice"}
    host.write(policy + DOMAIN, listen=["127.0.0.1:53"], dyndns=dyndns, notices=notices, **settings)
    load(host, rules)
    host.start(group)


def await_requests(host):
    wait_for(lambda: {"/ip", "/nic/update", "/hook", "/beat"} <= host.paths, "the requests of DynDNS")


def assert_only_the_daemon_passes(host):
    await_requests(host)
    assert not host.admin("GET", "/v1/seen?endpoint=host")
    assert not connects(host.router, SERVICES)
    assert not host.router.run("dig", "@127.0.0.1", "+short", "provider.example.com").stdout
    wait_for(lambda: "/notice" in host.paths, "the notice of that refusal")


def test_under_the_rules_of_init_sets(host):
    start(host, ENFORCED, RULES)
    assert_only_the_daemon_passes(host)


def test_under_our_firewall(group, host):
    start(host, ENFORCED, SETS, group, firewall={"host": True})
    assert_only_the_daemon_passes(host)


def test_an_audit_learns_none_of_these_names(host):
    start(host, AUDIT, SETS)
    await_requests(host)
    host.router.run("dig", "@127.0.0.1", "www.example.com")
    learned = run(host, "learn", "host")
    assert "www.example.com" in learned
    assert not any(word in learned for word in (*NAMES, SERVICES))


def test_an_audit_learns_none_of_these_names_while_the_upstream_server_fails(host):
    """That is usual at a boot, since the daemon starts before the network."""
    failing = (
        "table inet down { chain out { type filter hook output priority 0; ip daddr 192.0.2.53 reject; }; }"
    )
    start(host, AUDIT, f"{SETS}\n{failing}")
    wait_for(lambda: "cannot resolve" in run(host, "domains", "show", "home.example.com"), "the failure")
    assert not host.admin("GET", "/v1/seen?endpoint=host")


def test_listed_names_pass_rules_that_accept_the_mark_only_on_port_53(host):
    start(host, ENFORCED.replace("www.example.com", ", ".join(NAMES)), ONLY_PORT_53)
    await_requests(host)


def test_such_rules_get_advice_and_learn_adds_the_names(host):
    start(host, AUDIT, ONLY_PORT_53)
    learned = run(host, "learn", "host")
    assert all(name in learned for name in NAMES)

    def explains():
        run(host, "status")
        run(host, "reload")  # DynDNS then tries again.
        return "`meta mark 53 accept`" in run(host, "domains", "show", "home.example.com")

    wait_for(explains, "the advice")


@pytest.mark.parametrize("has_policy", [True, False], ids=["under our firewall", "enforcement always"])
def test_a_host_that_asks_another_server_keeps_its_inner_names(group, host, has_policy):
    """The upstream server has other addresses for them, as a public one has for fritz.box."""
    (host.directory / "resolv.conf").write_text("nameserver 192.0.2.53\n")
    zone = host.directory / "outside.zone"
    records = "".join(f"{name}. 60 A 203.0.113.99\n" for name in NAMES)
    zone.write_text(f"$ORIGIN example.com.\n@ 60 SOA ns hostmaster 1 60 60 60 60\n{records}")
    host.write(
        (ENFORCED if has_policy else "") + DOMAIN,
        listen=["127.0.0.1:53"],
        upstream={"servers": [], "zone": str(zone)},
        firewall={"host": has_policy},
    )
    host.amend(policy={"enforcement": "default" if has_policy else "always"})
    load(host, SETS)
    host.start(group)
    wait_for(lambda: {"/ip", "/nic/update"} <= host.paths, "the requests of DynDNS")
