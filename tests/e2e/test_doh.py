"""DNS over HTTPS to real servers: Unbound, dnsdist, and nginx before dnsdist with limits and faults."""

import re

import dns.message
import dns.query
import dns.rcode
import pytest
import trustme
from helpers import needs
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import numbered, site

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

PROXY, NSD, SERVER = "10.1.0.1", "192.0.2.53", "192.0.2.56"
TOKEN = "0f3secret"
POLICY = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: test}
spec:
  endpointSelector: {matchLabels: {app: test}}
  resolve: ["**.test"]
"""
UNBOUND = f"""
server:
  interface: {SERVER}@443
  http-endpoint: "/{TOKEN}"
  http-max-streams: 5
  tls-service-key: "DIRECTORY/dns.pem"
  tls-service-pem: "DIRECTORY/dns.pem"
  access-control: 0.0.0.0/0 allow
  module-config: "iterator"
  local-zone: "test." nodefault
  username: ""
  chroot: ""
  use-syslog: no
  pidfile: ""
forward-zone:
  name: "."
  forward-addr: {NSD}
"""
DNSDIST = f"""
setSecurityPollSuffix("")
setLocal("127.0.0.1:5353")
setACL({{"0.0.0.0/0"}})
newServer("{NSD}"):setUp()
addAction("dropped.dnsdist.test", DropAction())
addDOHLocal("{SERVER}:4431", "DIRECTORY/dns.pem", "DIRECTORY/dns.pem", "/{TOKEN}")
addDOHLocal("127.0.0.1:8053", nil, nil, "/{TOKEN}")
"""
# From version 1.9 on, dnsdist speaks only HTTP/2, for which nginx has `grpc_pass`.
NGINX = f"""
daemon off; master_process off; user root; pid nginx.pid; events {{ }}
http {{
  access_log off; ssl_certificate dns.pem; ssl_certificate_key dns.pem; default_type application/dns-message;
  server {{ listen 4432 ssl http2; keepalive_requests 20;
           location / {{ grpc_pass 127.0.0.1:8053; }} }}
  server {{ listen 4433 ssl http2; return 503 $request_uri; }}
  server {{ listen 4434 ssl http2; default_type text/html; return 200 "<html>Please log in"; }}
  server {{ listen 4435 ssl http2; set $x {"x" * 3000}; return 200 "{"$x" * 100}"; }}
  server {{ listen 4436 ssl http2; return 200 "this is only text"; }}
  server {{ listen 4437 ssl; }}
  limit_req_zone $server_port zone=all:1m rate=1r/m;
  server {{ listen 4438 ssl http2; limit_req zone=all; limit_req_status 429; add_header Retry-After 60 always;
           location / {{ grpc_pass 127.0.0.1:8053; }} }}
}}
"""
PLAIN_QUERIES = """
table ip plain { chain out { type filter hook output priority 0;
  th dport 53 ip daddr 192.0.2.0/24 counter; }; }
"""


def url(port, name="dns.test", path=TOKEN):
    return f"https://{SERVER}:{port}/{path}#{name}"


WORKING = {"unbound": url(443), "dnsdist": url(4431), "nginx": url(4432)}
FAULTY = {
    "certificate": (url(443, "other.test"), "its certificate is not valid for the name other.test"),
    "path": (url(4431, path=f"x{TOKEN}"), "it responds with the HTTP status 404 Not Found"),
    "error": (url(4433), "it responds with the HTTP status 503 Service Unavailable"),
    "portal": (url(4434), "it responds with a web page instead of a DNS message"),
    "large": (url(4435), "its response is larger than a DNS message can be (65,535 bytes)"),
    "text": (url(4436), "its response is not a DNS message"),
    "old": (url(4437), "it does not offer HTTP/2"),
}


@pytest.fixture(scope="module")
def place():
    needs.programs("unbound", "dnsdist", "nginx", "dnsperf")
    with site() as made, pytest.MonkeyPatch.context() as patch:
        folder, authority = made.directory, trustme.CA()
        authority.issue_cert("dns.test").private_key_and_cert_chain_pem.write_to_path(folder / "dns.pem")
        authority.cert_pem.write_to_path(folder / "ca.pem")
        patch.setenv("SSL_CERT_FILE", str(folder / "ca.pem"))
        routes = {f"{name}.test": [server] for name, server in WORKING.items()}
        routes["limited.test"] = [url(4438)]
        for name, (server, _) in FAULTY.items():
            routes |= {f"{name}.test": [server, url(443)], f"alone.{name}.test": [server]}
        many = "\n".join(f"many A 198.51.103.{number}" for number in range(200))
        made.nsd(dict.fromkeys(routes, f"{numbered(200)}\n{many}"))
        start_servers(made)
        made.router.run("nft", "-f", "-", stdin=PLAIN_QUERIES)
        upstream = {"servers": [url(443)], "routes": routes, "timeout": 20, "attempt": 10}
        made.write(POLICY, upstream=upstream, cache={"answers": 0}, log={"level": "debug", "format": "json"})
        made.start()
        yield made


def start_servers(made):
    folder, world = made.directory, made.world
    world.address("router", f"{SERVER}/24")
    for name, text in ("unbound", UNBOUND), ("dnsdist", DNSDIST), ("nginx", NGINX):
        (folder / f"{name}.conf").write_text(text.replace("DIRECTORY", str(folder)))
    world.popen("unbound", "-d", "-c", f"{folder}/unbound.conf")
    world.popen("dnsdist", "--supervised", "--disable-syslog", "-C", f"{folder}/dnsdist.conf")
    world.popen("nginx", "-p", str(folder), "-c", "nginx.conf", "-e", "stderr")
    for port in "443", "4431", "4432":
        asked = "dig", f"@{SERVER}", "-p", port, f"+https=/{TOKEN}", "+short", "n1.nginx.test"
        wait_for(lambda asked=asked: "198.51.100.1" in world.run(*asked, check=False).stdout, f"port {port}")


def ask(place, name, send=dns.query.udp):
    return place.client.call(lambda: send(dns.message.make_query(name, "A"), PROXY, timeout=PATIENCE))


def burst(place, names):
    """Ask with 100 queries in flight, and return how often each code came back."""
    (place.directory / "queries").write_text("".join(f"{name} A\n" for name in names))
    options = "-s", PROXY, "-d", str(place.directory / "queries"), "-q", "100", "-t", "30"
    report = place.client.run("dnsperf", *options, timeout=120).stdout
    return {code: int(count) for code, count in re.findall(r"([A-Z]{7,}) (\d+) \(", report)}


@pytest.mark.parametrize("server", WORKING)
def test_small_and_large_answers_arrive(place, server):
    assert ask(place, f"n7.{server}.test").answer[0][0].address == "198.51.100.7"
    assert ask(place, f"none.{server}.test").rcode() == dns.rcode.NXDOMAIN
    for _ in range(25):  # Together they exceed the window of a connection.
        assert len(ask(place, f"many.{server}.test", dns.query.tcp).answer[0]) == 200


@pytest.mark.parametrize("server", WORKING)
def test_no_query_is_lost_when_a_server_limits_its_streams_or_ends_its_connections(place, server):
    assert burst(place, [f"n{number % 200}.{server}.test" for number in range(1000)]) == {"NOERROR": 1000}


def test_an_http_error_for_one_query_fails_no_other(place):
    names = [f"n{number}.{'dropped.' * (number % 2)}dnsdist.test" for number in range(200)]
    assert burst(place, names) == {"NOERROR": 100, "SERVFAIL": 100}


@pytest.mark.parametrize("name", FAULTY)
def test_a_fault_gives_a_reason_and_the_next_server_but_no_plain_query(place, name):
    assert ask(place, f"n1.{name}.test").answer[0][0].address == "198.51.100.1"
    assert ask(place, f"n1.alone.{name}.test").rcode() == dns.rcode.SERVFAIL
    wait_for(lambda: FAULTY[name][1] in [entry.get("reason") for entry in place.events_of_log()], "a warning")
    assert FAULTY[name][1] in [row["problem"] for row in place.admin("GET", "/v1/status")["upstreams"]]
    assert "counter packets 0 " in place.router.run("nft", "list", "table", "ip", "plain").stdout


def test_status_and_the_log_say_why_lookups_fail_during_a_pause(place):
    codes = [ask(place, f"n{number}.limited.test").rcode() for number in range(2)]
    assert codes == [dns.rcode.NOERROR, dns.rcode.SERVFAIL]
    findings = place.admin("GET", "/v1/status")["findings"]
    (finding,) = (each for each in findings if ":4438" in each["subject"])
    assert (finding["severity"], "rate limit" in finding["message"]) == ("warning", True)
    assert ":4438" in place.await_log("rate limit")["server"]


def test_doctor_has_the_same_reasons_and_nothing_shows_the_path(place):
    ask(place, "n1.error.test")
    said = ""
    for command in "doctor", "status", "check":
        done = place.dnsproxy(command, "--config", place.config, check=False)
        said += done.stdout + done.stderr
    assert f"upstream https://{SERVER}:4432#dns.test answers" in said
    assert [reason for _, reason in FAULTY.values() if f".test: {reason}" not in said] == []
    metrics = place.admin("GET", "/metrics")
    for metric in "upstream_usable", "upstream_round_trip_seconds":
        assert metrics.count(f'{metric}{{server="https://{SERVER}:4431#dns.test"') == 1
    assert TOKEN not in said + metrics + place.log.read_text()


def test_why_tells_what_a_server_has_responded(place):
    done = place.dnsproxy("why", "n1.alone.path.test", "-e", "client", "--config", place.config, check=False)
    assert FAULTY["path"][1] in done.stdout
    assert TOKEN not in done.stdout
