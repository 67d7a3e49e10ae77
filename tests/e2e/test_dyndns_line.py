"""DynDNS in the daemon of a router whose line comes late, and whose own lookups go to the proxy."""

from __future__ import annotations

import re
import threading
import time
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer
from urllib.parse import parse_qs, urlsplit

import pytest
from helpers.dyndns.dyndns_world import V4, V6, document
from helpers.dyndns.web_server import authority
from helpers.patience import wait_for
from helpers.router.local_programs import documents
from helpers.router.sites import site

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]


class Services(BaseHTTPRequestHandler):
    """The provider, and an echo service."""

    def do_GET(self):
        addresses = parse_qs(urlsplit(self.path).query).get("myip", [])
        self.server.updates += addresses
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"good" if addresses else V4.encode())


@pytest.fixture
def place(tmp_path, monkeypatch):
    ca = authority(tmp_path, "provider.test", "echo.test")
    monkeypatch.setenv("SSL_CERT_FILE", ca.cafile)
    monkeypatch.setenv("PASSWORD", "secret")
    with site() as made, made.world.call(lambda: TCPServer(("", 443), Services)) as server:
        made.nsd({"test": "provider A 198.51.100.1\necho A 198.51.100.2"})
        made.router.resolver("127.0.0.1")
        made.updates = server.updates = []
        server.socket = ca.context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield made
        server.shutdown()


def start(place, allow, **spec):
    place.write(documents("host", allow=allow), listen=["127.0.0.1:53"], firewall={"inside": ["client"]})
    (place.policies / "domain.yaml").write_text(document(endpoint="https://provider.test/update", **spec))
    place.start(patch="pass")  # A process of its own gets the router's resolv.conf.


def await_message(place, words):
    def message():
        text = "".join(each["status"]["message"] or "" for each in place.admin("GET", "/v1/domains"))
        return words in text and text

    return wait_for(message, words)


def test_a_late_line_with_a_later_prefix_makes_one_update(place):
    sources = "{ipv4: ['interface:ppp0'], ipv6: ['interface:ppp0']}"
    start(place, ["provider.test:443"], sources=sources, families="[ipv4, ipv6]")
    assert "None" not in await_message(place, "interface:ppp0: cannot be read")
    place.router.batch(
        ["link add ppp0 up type veth peer modem", "link set modem up", f"address add {V4} dev ppp0"]
    )
    await_message(place, "cannot detect the IPv6 address")
    place.router.batch([f"address add {V6}/64 dev ppp0"])
    began = time.monotonic()
    assert wait_for(lambda: place.updates, "the update") == [f"{V4},{V6}"]
    print(f"the update came {time.monotonic() - began:.1f} s after the prefix")


def test_the_policy_of_the_host_needs_no_entry(place):
    start(place, ["other.test:443"], sources="{ipv4: ['https://echo.test']}")
    assert wait_for(lambda: place.updates, "the update") == [V4]


def test_status_and_doctor_name_a_failing_record(place):
    start(place, ["other.test:443"], sources="{ipv4: ['https://missing.test']}")
    await_message(place, "missing.test")
    status = place.dnsproxy("status", "--config", place.config, check=False).stdout
    doctor = place.dnsproxy("doctor", "--config", place.config, check=False).stdout
    error = re.search("ERROR +(DynDNS: .*)", status)[1]
    assert re.search(f"(?i)fail +daemon +{re.escape(error)}", doctor)


OWN_POLICY = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: host}
spec:
  endpointSelector: {matchLabels: {"reserved:host": ""}}
  set: "4#inet#mine#allowed4"
  resolve: [provider.test]
  allow:
  - other.test
"""
OWN_RULES = """
table inet mine {
    set allowed4 { type ipv4_addr; }
    chain output {
        type filter hook output priority filter;
        ip daddr != @allowed4 tcp dport 443 reject with tcp reset
    }
}
"""


def test_the_proposed_rule_works_under_the_users_own_rules(place):
    place.write(OWN_POLICY, listen=["127.0.0.1:53"])
    domain = document(endpoint="https://provider.test/update", sources="{ipv4: ['https://echo.test']}")
    (place.policies / "domain.yaml").write_text(domain)
    place.router.run("nft", "-f", "-", stdin=OWN_RULES)
    place.router.route("default", "192.0.2.53")
    place.start(patch="pass")
    (rule,) = re.findall("`(meta mark .+?)`", await_message(place, "meta mark"))
    place.router.run("nft", f"insert rule inet mine output {rule}")
    assert wait_for(lambda: place.updates, "the update") == [V4]
