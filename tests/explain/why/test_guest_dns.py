"""A guest's query that reaches the proxy through dnsmasq and then systemd-resolved."""

from types import SimpleNamespace

import pytest

from dnsproxy.explain.why import guest_dns
from dnsproxy.explain.why.causes import Explanation
from dnsproxy.proxy.records.senders import Forwarder, Sender

STUB, BRIDGE = bytes([127, 0, 0, 53]), bytes([192, 168, 122, 1])


@pytest.mark.parametrize(
    ("link", "servers", "has_hint"),
    [("virbr0", [STUB, BRIDGE], True), ("virbr0", [STUB], False), ("eth0", [STUB, BRIDGE], False)],
)
def test_a_query_of_resolved_gets_a_hint_only_beside_guests(monkeypatch, link, servers, has_hint):
    monkeypatch.setattr(guest_dns.socket, "if_nameindex", lambda: [(2, link)])
    monkeypatch.setattr(guest_dns.sockets, "bound_to", lambda _port: servers)
    senders = SimpleNamespace(forwarders={b"name": Forwarder("systemd-resolved.service", "systemd-resolve")})
    state = SimpleNamespace(exchange=SimpleNamespace(senders=senders), settings=SimpleNamespace(listen=[]))
    denied = Explanation("denied to the host", "an entry")
    explanation, evidence = guest_dns.explain(state, b"name", denied, [])
    assert explanation == denied
    assert any("192.168.122.1" in line and "resolver_users" in line for _, line in evidence) == has_hint


@pytest.mark.parametrize(
    ("exempt", "sender", "lines"),
    [("root", "root", 1), (0, "root", 1), ("root", "0", 1), (61999, "61999", 1), (61999, "root", 0)],
)
async def test_an_exempt_user_is_recognised_by_name_or_id(exempt, sender, lines):
    assert len(await guest_dns.exempt_senders([exempt], [Sender("", sender)])) == lines
