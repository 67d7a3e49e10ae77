"""Entries that check the server name: how they are read, and which names they let pass."""

from ipaddress import ip_network

import pytest

from dnsproxy.cache.caches import Caches
from dnsproxy.errors import DocumentError
from dnsproxy.namemanager.plan import Plan
from dnsproxy.rules import checks
from dnsproxy.rules.checks import Outcome
from dnsproxy.rules.compiled import Destination, Flow, decide
from dnsproxy.rules.endpoints import Endpoint, EndpointTable, built_in_host
from dnsproxy.rules.policy import Policy
from dnsproxy.rules.ports import Check
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents import documents
from dnsproxy.sources.documents.readers import statements
from dnsproxy.util.yaml.yamldoc import Document
from dnsproxy.wire import addresses, names

CDN, OTHER = "93.184.216.34", "93.184.216.35"
TCP, UDP = 6, 17
ANNOTATED = {"dnsproxy/check-names": "true"}


def native(*allow, name="p", annotations=None, **spec):
    metadata = {"name": name, "annotations": annotations or {}}
    spec = {"endpointSelector": {}, "allow": list(allow), **spec}
    return {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "metadata": metadata, "spec": spec}


def cilium(*egress, annotations=None):
    dns = {"toPorts": [{"ports": [{"port": "53"}], "rules": {"dns": [{"matchPattern": "*"}]}}]}
    return {
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": {"name": "c", "annotations": annotations or {}},
        "spec": {"endpointSelector": {}, "egress": [*egress, dns]},
    }


def https(*server_names, protocol="TCP"):
    listed = {"serverNames": list(server_names)} if server_names else {}
    return [{"ports": [{"port": "443", "protocol": protocol}], **listed}]


def flow(address, port, protocol=TCP):
    return Flow(Destination(addresses.from_text(address), (protocol, port)))


class Client:
    """An endpoint with some policies, and the addresses that it has learned."""

    def __init__(self, *policies, server_names=True, enforcement="default"):
        self.endpoint = Endpoint("default", "a", {}, tuple(map(ip_network, ("10.0.0.5", "fd00::5"))))
        table = EndpointTable([self.endpoint], built_in_host())
        objects = [each for policy in policies for each in documents.read(Document("p.yaml", policy))]
        stated, self.notes = statements(objects, server_names=server_names)
        self.policy = Policy(stated, table, enforcement)
        caches = Caches(minimum_ttl=0, addresses_per_name=100, names_per_endpoint=100)
        self.plan = Plan(InForce(self.policy, table), caches=caches, governs=lambda _: True)
        self.view = self.policy.view(self.endpoint)

    def learns(self, name, address, cnames=()):
        """Return the names of the sets that the answer fills."""
        wire, targets = names.from_text(name), tuple(map(names.from_text, cnames))
        found = (addresses.from_text(address),)
        elements = self.plan.observe(self.view, self.view.grants(wire), wire, found, 60, 0.0, targets)
        return {element.spec.name.removeprefix("ep.default.a.") for element in elements}

    def grants_of(self, address, name=None):
        return self.plan.grants_of(self.endpoint.key, address, name)

    def packet(self, address, port, protocol=TCP):
        decision = decide(
            self.policy.connections(self.endpoint), flow(address, port, protocol), self.grants_of
        )
        return "checked" if decision.checked else "open" if decision.allowed else "closed"

    def judged(self, name, address=CDN, port=443, check=Check.TLS):
        wire = name and names.from_labels(name.encode().split(b"."))
        return checks.judge(self.policy, self.endpoint, flow(address, port), check, wire, self.grants_of)

    def passes(self, *arguments, **options):
        return self.judged(*arguments, **options).outcome is Outcome.ALLOWED


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ("a.test:443/HTTPS", "to check the server name, write 443/TLS"),
        ("a.test:443/QUIC", "or TLS or HTTP to check the server name"),
        ("a.test:TLS", "needs a port: write 443/TLS"),
        ("a.test/TLS", "needs a port: write a.test:443/TLS"),
        ("a.test:0/TLS", "1 to 65535"),
        ("a.test:53/TLS", "port 53, which is reserved for DNS"),
        ("a.test:1000-2000/TLS", "at most 256 ports"),
        ("192.0.2.1:443/TLS", "this entry has an address"),
        ({"address": "fd00::/8", "ports": [22, "80/http"]}, "this entry has an address"),
    ],
)
def test_a_wrong_entry_says_what_to_write(entry, message):
    with pytest.raises(DocumentError, match=message):
        Client(native(entry))


def test_deny_takes_no_check():
    with pytest.raises(DocumentError, match="to deny the port, write TCP"):
        Client(native(deny=["192.0.2.1:443/TLS"]))


def test_checked_ports_are_tcp_and_have_a_set_of_their_own():
    client = Client(native("a.test:443/tls", {"name": "b.test", "ports": [22, "80/HTTP"]}))
    assert client.learns("a.test", CDN) == {"checked-port4"}
    assert client.learns("b.test", "2a00::1") == {"port6", "checked-port6"}
    assert [client.packet(CDN, 443), client.packet(CDN, 443, UDP)] == ["checked", "closed"]
    assert [client.packet("2a00::1", port) for port in (22, 80, 443)] == ["open", "checked", "closed"]


def test_the_name_must_be_allowed_on_the_port_and_have_led_to_the_address():
    client = Client(native("a.test:443/TLS", "b.test:443/TLS", "c.test:8443/TLS", resolve=["d.test"]))
    for name, address in ("a.test", CDN), ("b.test", OTHER), ("c.test", CDN), ("d.test", CDN):
        client.learns(name, address)
    assert client.judged("a.test").rule.path == "spec.allow[0]"
    assert client.passes("A.Test")
    assert {name: client.judged(name).reason for name in ("b.test", "c.test", "d.test", "e.test", None)} == {
        "b.test": "no lookup of this name returned this address",
        "c.test": "no rule allows this name on this port",
        "d.test": "no rule allows this name on this port",
        "e.test": "no rule allows this name on this port",
        None: "it shows no server name",
    }


def test_each_name_of_a_pattern_needs_its_own_lookup():
    client = Client(native("*.test:443/TLS"))
    client.learns("a.test", CDN)
    assert [client.passes("a.test"), client.passes("b.test")] == [True, False]


def test_the_name_that_was_asked_for_counts_and_not_its_cname_target():
    client = Client(native("a.test:443/TLS", "edge.cdn.test:443/TLS"))
    client.learns("a.test", CDN, cnames=["edge.cdn.test"])
    assert [client.passes("a.test"), client.passes("edge.cdn.test")] == [True, False]


def test_a_name_counts_for_as_long_as_it_keeps_the_address_open():
    client = Client(native("*.test:443/TLS"))
    client.plan.places["default/a"].zombies.add(names.from_text("a.test"), addresses.from_text(CDN), 0.0)
    assert [client.passes("a.test"), client.passes("b.test")] == [True, False]


def test_a_port_can_have_both_checks():
    client = Client(native("a.test:8000/TLS", "b.test:8000/HTTP", "a.test:80/HTTP"))
    client.learns("a.test", CDN)
    needed = [checks.needed(client.policy, client.endpoint, flow(CDN, port)) for port in (8000, 80, 81)]
    assert needed == [set(Check), {Check.HTTP}, set()]
    assert [client.passes("a.test", port=8000, check=check) for check in Check] == [True, False]


@pytest.mark.parametrize("unchecked", ["b.test:443", "b.test", f"{CDN}:443/TCP"])
def test_a_rule_without_a_check_wins(unchecked):
    client = Client(native("a.test:443/TLS", unchecked, deny=["c.test"]))
    client.learns("a.test", CDN)
    client.learns("b.test", CDN)
    client.learns("a.test", OTHER)
    assert [client.packet(CDN, 443), client.packet(OTHER, 443)] == ["open", "checked"]
    assert {client.judged(name).rule.path for name in ("c.test", "d.test", None)} == {"spec.allow[1]"}
    assert client.passes("c.test")


def test_a_denied_name_is_refused_on_a_shared_address():
    by_server_name = cilium({"toPorts": https("**.test")})
    for policy in native("**.test:443/TLS", name="q"), by_server_name:
        client = Client(policy, native(deny=["ads.test"]))
        client.learns("a.test", CDN)
        client.learns("ads.test", CDN)
        assert client.passes("a.test")
        outcome, rule, _ = client.judged("ADS.test")
        assert (outcome, rule.path) == (Outcome.REFUSED, "spec.deny[0]")


def test_audit_mode_only_records():
    client = Client(native("a.test:443/TLS", mode="audit"))
    client.learns("a.test", CDN)
    assert [client.judged(name).outcome for name in ("a.test", "b.test")] == [
        Outcome.ALLOWED,
        Outcome.AUDITED,
    ]

    client = Client(native("*.test:443/TLS"), native(name="q", deny=["*.test"], mode="audit"))
    client.learns("a.test", CDN)
    assert [client.judged(name).outcome for name in ("a.test", "b.test")] == [
        Outcome.AUDITED,
        Outcome.REFUSED,
    ]


@pytest.mark.parametrize(
    ("policy", "port_22"),
    [
        (native("a.test", annotations=ANNOTATED), "open"),
        (native({"name": "a.test", "ports": [22, "80-90", 443]}, annotations=ANNOTATED), "open"),
        (native("a.test:80", "https://a.test", annotations=ANNOTATED), "closed"),
        (cilium({"toFQDNs": [{"matchName": "a.test"}]}, annotations=ANNOTATED), "open"),
    ],
)
def test_the_annotation_checks_ports_443_and_80(policy, port_22):
    client = Client(policy)
    client.learns("a.test", CDN)
    assert [client.packet(CDN, port) for port in (443, 80, 22)] == ["checked", "checked", port_22]
    assert [client.packet(CDN, port, UDP) for port in (443, 80, 22)] == ["closed", "closed", port_22]
    assert client.passes("a.test")
    assert client.passes("a.test", port=80, check=Check.HTTP)
    assert not client.passes("b.test")


def test_the_annotation_leaves_addresses_udp_entries_and_other_policies_alone():
    annotated = native(f"{OTHER}:443", "a.test:443/UDP", annotations=ANNOTATED)
    client = Client(annotated, native("a.test:443/TCP", name="q"))
    client.learns("a.test", CDN)
    assert {client.packet(CDN, 443), client.packet(CDN, 443, UDP), client.packet(OTHER, 443)} == {"open"}


def test_server_names_need_no_lookup():
    client = Client(cilium({"toCIDR": [f"{CDN}/32"], "toPorts": https("a.test", "*.b.test", protocol="ANY")}))
    assert not client.notes
    assert [client.packet(CDN, 443), client.packet(CDN, 443, UDP)] == ["checked", "closed"]
    shown = "a.test", "x.b.test", "b.test", "x.y.b.test", None
    assert [client.passes(name) for name in shown] == [True, True, False, False, False]
    assert not client.passes("a.test", OTHER)
    assert checks.needed(client.policy, client.endpoint, flow(CDN, 443)) == {Check.TLS}


def test_server_names_count_for_the_peers_of_their_own_rule():
    client = Client(
        cilium(
            {"toFQDNs": [{"matchName": "a.test"}], "toPorts": https("b.test")},
            {"toCIDR": [f"{OTHER}/32"], "toPorts": https("c.test")},
        )
    )
    assert not client.passes("b.test")
    client.learns("a.test", CDN)
    assert [client.passes(name) for name in ("a.test", "b.test", "c.test")] == [False, True, False]
    assert [client.passes(name, OTHER) for name in ("b.test", "c.test")] == [False, True]


def test_server_names_stay_closed_without_the_setting():
    client = Client(cilium({"toPorts": https("a.test")}), server_names=False)
    assert client.packet(CDN, 443) == "closed"
    assert "set `policy.server_names: check`" in client.notes[0].message


@pytest.mark.parametrize(
    ("ports", "note"),
    [
        (https(7, "a b"), "ignored: expected a name"),
        (https("a.test", protocol="UDP"), "only TCP can be checked"),
        ([https("a.test")[0] | {"rules": {"http": [{"path": "/"}]}}], "this field is not supported"),
    ],
)
def test_server_names_that_cannot_work_open_nothing(ports, note):
    client = Client(cilium({"toPorts": ports}))
    assert {client.packet(CDN, 443), client.packet(CDN, 443, UDP)} == {"closed"}
    assert note in client.notes[0].message


def test_the_verdict_of_a_lookup_tells_whether_tls_has_to_show_the_name():
    def checked(policy):
        view = Client(policy).view
        return [view.verdict(names.from_text(f"{name}.test")).grants.checks_tls for name in "abc"]

    assert checked(native("a.test:443/TLS", "b.test:80/HTTP", "c.test:443")) == [True, False, False]
    assert checked(cilium({"toPorts": https("a.test")}))[0]
