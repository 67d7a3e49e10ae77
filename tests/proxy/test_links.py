"""Clients that follow an alias themselves: what they may ask, and for which names the addresses count."""

import pytest
from helpers.engine.exchange_world import STRICT
from helpers.engine.resolver_world import (
    AUDITED_DENIAL,
    DAY,
    DOCUMENTS,
    FIRST,
    HOUR,
    SECOND,
    THIRD,
    WWW,
    Resolver,
)

from dnsproxy.proxy.links import OWNERS
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.wire import addresses, names


def chain(spec="  allow: [www.example.com:443]", **options):
    resolver = Resolver(spec, **options)
    resolver.zone = {
        "www.example.com": "CNAME edge.cdn.test.",
        "edge.cdn.test": "CNAME node.cdn.test.",
        "node.cdn.test": f"A {FIRST}",
    }
    return resolver


def rotate(resolver, name, address):
    resolver.zone[name] = f"A {address}"
    resolver.now += 61


@pytest.mark.parametrize("first_type", ["A", "AAAA", "HTTPS"])
@pytest.mark.parametrize("link", ["edge.cdn.test", "node.cdn.test"])
def test_each_link_can_be_asked_alone_and_opens_the_ports_of_the_allowed_name(first_type, link):
    resolver = chain()
    resolver.look_up("www.example.com", first_type)
    rotate(resolver, "node.cdn.test", SECOND)
    assert resolver.look_up(link) == ("NOERROR", [SECOND])
    assert resolver.ports(SECOND) == {443}
    assert resolver.accepts("www.example.com", SECOND)
    assert not resolver.accepts(link, SECOND)
    assert resolver.refused() == []


def test_a_link_that_was_denied_before_works_at_once():
    resolver = chain()
    for _ in range(3):
        assert resolver.look_up("node.cdn.test") == ("NXDOMAIN", [])
    resolver.look_up("www.example.com", "AAAA")
    assert resolver.look_up("node.cdn.test") == ("NOERROR", [FIRST])


def test_other_endpoints_and_siblings_of_the_target_gain_nothing():
    resolver = chain("  allow: [www.example.com:443, ssh.example.com:22]")
    resolver.zone |= {"ssh.example.com": "CNAME edge.cdn.test.", "customer.test": "CNAME edge.cdn.test."}
    resolver.look_up("www.example.com")
    resolver.look_up("edge.cdn.test")
    assert resolver.look_up("edge.cdn.test", source=STRICT) == ("NXDOMAIN", [])
    for name in ("other.cdn.test", "below.edge.cdn.test", "customer.test"):
        assert resolver.look_up(name) == ("NXDOMAIN", [])
    assert (resolver.ports(FIRST), resolver.ports(FIRST, "other")) == ({443}, set())


def test_a_link_ends_with_its_lease_and_with_the_entry():
    resolver = chain()
    resolver.look_up("www.example.com")
    resolver.now += 3601
    assert resolver.look_up("edge.cdn.test") == ("NXDOMAIN", [])
    resolver.look_up("www.example.com")
    resolver.swap(DOCUMENTS + "  allow: [other.example.com:443]")
    assert resolver.look_up("edge.cdn.test") == ("NXDOMAIN", [])


def test_a_later_answer_does_not_shorten_a_link():
    resolver = chain()
    resolver.ttls["www.example.com"] = DAY
    resolver.look_up("www.example.com")
    resolver.look_up("www.example.com")  # The cache gives all records the shortest TTL.
    resolver.now += DAY - 1
    assert resolver.look_up("edge.cdn.test") == ("NOERROR", [FIRST])


def test_a_former_target_cannot_prolong_its_link_by_further_aliases():
    resolver = chain()
    resolver.look_up("www.example.com")
    resolver.now += HOUR - 1
    resolver.zone |= {"node.cdn.test": "CNAME next.cdn.test.", "next.cdn.test": f"A {SECOND}"}
    resolver.look_up("node.cdn.test")
    assert resolver.look_up("next.cdn.test") == ("NOERROR", [SECOND])
    resolver.now += 2
    assert resolver.look_up("next.cdn.test") == ("NXDOMAIN", [])


@pytest.mark.parametrize(
    ("spec", "follow"),
    [
        ("  allow: [www.example.com:443]", False),
        ("  allow: [{name: www.example.com, ports: [443], cnames: false}]", True),
        ("  allow: ['*.example.com:80', {name: www.example.com, ports: [443], cnames: false}]", True),
    ],
)
def test_links_are_denied_without_the_setting_and_with_cnames_false(spec, follow):
    resolver = chain(spec, follow=follow)
    assert resolver.look_up("www.example.com") == ("NOERROR", [FIRST])
    assert resolver.look_up("edge.cdn.test") == ("NXDOMAIN", [])


def test_the_annotation_can_say_cnames_false():
    resolver = chain()
    resolver.swap(
        DOCUMENTS.rpartition("---")[0]
        + """---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: ci, annotations: {dnsproxy/cname-targets: "false"}}
spec:
  endpointSelector: {}
  egress:
  - toPorts: [{ports: [{port: "53", protocol: ANY}], rules: {dns: [{matchName: www.example.com}]}}]
"""
    )
    assert resolver.look_up("www.example.com") == ("NOERROR", [FIRST])
    assert resolver.look_up("edge.cdn.test") == ("NXDOMAIN", [])


@pytest.mark.parametrize("denied", ["www.example.com", "edge.cdn.test", "node.cdn.test"])
def test_a_deny_entry_wins_over_an_existing_link(denied):
    resolver = chain()
    resolver.look_up("www.example.com")
    resolver.swap(DOCUMENTS + f"{WWW}\n  deny: [{denied}]")
    for name in ("edge.cdn.test", "node.cdn.test"):
        assert resolver.look_up(name) == ("NXDOMAIN", [])


def test_an_allowed_target_does_not_count_for_an_alias_that_leads_there_through_a_denied_name():
    spec = "  allow: [www.example.com:443, node.cdn.test:22]"
    resolver = chain(spec)
    resolver.look_up("www.example.com")
    resolver.swap(DOCUMENTS + spec + "\n  deny: [edge.cdn.test]")
    rotate(resolver, "node.cdn.test", SECOND)
    resolver.look_up("node.cdn.test")
    assert resolver.ports(SECOND) == {22}


def test_a_deny_entry_in_audit_mode_takes_no_link_away():
    resolver = chain(WWW + AUDITED_DENIAL)
    resolver.look_up("www.example.com")
    rotate(resolver, "node.cdn.test", SECOND)
    assert resolver.look_up("node.cdn.test") == ("NOERROR", [SECOND])
    assert resolver.ports(SECOND) == {443}


@pytest.mark.parametrize("strip", [False, True])
@pytest.mark.parametrize("resolve", ["", "\n  resolve: ['*.cdn.test']"])
def test_a_link_has_the_private_ranges_of_its_owner(strip, resolve):
    spec = "  allow: [{name: www.example.com, ports: [443], cidrs: [10.1.0.0/16]}]" + resolve
    resolver = chain(spec, strip=strip)
    resolver.look_up("www.example.com")
    rotate(resolver, "node.cdn.test", "10.1.0.7")
    assert resolver.look_up("node.cdn.test") == ("NOERROR", ["10.1.0.7"])
    rotate(resolver, "node.cdn.test", "10.2.0.7")
    resolver.look_up("node.cdn.test")
    assert (resolver.ports("10.1.0.7"), resolver.ports("10.2.0.7")) == ({443}, set())


@pytest.mark.parametrize("follow", [False, True])
def test_an_alias_inside_a_wildcard_keeps_its_server_name(follow):
    resolver = Resolver("  allow: ['**.example.com:443/TLS']", follow=follow)
    resolver.zone = {"www.example.com": "CNAME lb.example.com.", "lb.example.com": f"A {FIRST}"}
    resolver.look_up("www.example.com")
    rotate(resolver, "lb.example.com", SECOND)
    resolver.look_up("lb.example.com")
    assert resolver.accepts("www.example.com", SECOND)
    assert not resolver.accepts("shop.example.com", SECOND)


@pytest.mark.parametrize("follow", [False, True])
def test_a_target_with_its_own_entry_has_the_addresses_that_the_resolver_has_cached_for_it(follow):
    resolver = chain("  allow: [www.example.com:443, edge.cdn.test:80, node.cdn.test:22]", follow=follow)
    resolver.look_up("www.example.com")
    assert resolver.ports(FIRST) == ({443, 80, 22} if follow else {443, 80})


def test_cnames_false_keeps_the_addresses_of_an_allowed_target_from_its_alias():
    spec = "  allow: [{name: www.example.com, ports: [22], cnames: false}, '*.cdn.test:443']"
    resolver = chain(spec)
    resolver.look_up("www.example.com")
    rotate(resolver, "node.cdn.test", SECOND)
    resolver.look_up("node.cdn.test")
    assert resolver.ports(SECOND) == {443}


def two_owners():
    resolver = chain("  allow: [www.example.com:443, api.example.com:8443]")
    resolver.zone["api.example.com"] = "CNAME edge.cdn.test."
    return resolver


@pytest.mark.parametrize("asked", ["edge.cdn.test", "node.cdn.test", "api.example.com"])
def test_a_shared_target_counts_for_all_its_owners(asked):
    resolver = two_owners()
    resolver.look_up("www.example.com")
    resolver.look_up("api.example.com")
    rotate(resolver, "node.cdn.test", SECOND)
    resolver.look_up(asked)
    assert resolver.ports(SECOND) == {443, 8443}
    assert resolver.accepts("www.example.com", SECOND)


def test_a_new_owner_gets_the_addresses_that_the_client_has_cached_for_the_target():
    resolver = two_owners()
    resolver.look_up("api.example.com")
    rotate(resolver, "node.cdn.test", SECOND)
    resolver.look_up("www.example.com")
    assert resolver.accepts("www.example.com", FIRST)


def test_a_new_owner_gets_the_addresses_of_a_target_that_is_allowed_itself():
    resolver = chain("  allow: [www.example.com:22, '*.cdn.test:443']", follow=False)
    resolver.look_up("node.cdn.test")
    rotate(resolver, "node.cdn.test", SECOND)
    resolver.look_up("www.example.com")
    assert resolver.ports(FIRST) == {22, 443}


def test_a_new_owner_does_not_get_what_another_owner_had_before_it_was_an_alias():
    resolver = two_owners()
    resolver.zone["www.example.com"] = f"A {THIRD}"
    resolver.look_up("www.example.com")
    resolver.zone["www.example.com"] = "CNAME edge.cdn.test."
    resolver.now += 61
    resolver.look_up("www.example.com")
    resolver.look_up("api.example.com")
    assert resolver.ports(THIRD) == {443}


def test_a_chain_that_has_changed_behind_a_shared_link_counts_for_all_owners():
    resolver = two_owners()
    resolver.look_up("www.example.com")
    resolver.zone |= {"edge.cdn.test": "CNAME west.cdn.test.", "west.cdn.test": f"A {SECOND}"}
    resolver.look_up("api.example.com")
    rotate(resolver, "west.cdn.test", THIRD)
    resolver.look_up("west.cdn.test")
    assert resolver.accepts("www.example.com", THIRD)


def test_many_names_of_one_wildcard_do_not_multiply_the_addresses_of_their_target():
    resolver = Resolver("  allow: ['*.buckets.test:443']")
    for number in range(2 * OWNERS):
        resolver.zone |= {
            f"b{number}.buckets.test": "CNAME store.test.",
            "store.test": f"A 93.184.0.{number}",
        }
        resolver.look_up(f"b{number}.buckets.test")
    assert resolver.caches.endpoints["default/ci"].pairs == 2 * OWNERS
    assert len(list(resolver.exchange.aliases)) == OWNERS


@pytest.mark.exhaustive
@pytest.mark.parametrize("has_middle_name", [False, True])
def test_hundreds_of_checked_names_can_share_a_target(has_middle_name):
    resolver = Resolver("  allow: ['*.apps.test:443/TLS']")
    apps = [f"app{number}.apps.test" for number in range(300)]
    resolver.zone = dict.fromkeys(apps, "CNAME ingress.test.") | {"ingress.test": f"A {FIRST}"}
    for name in apps:
        if has_middle_name:
            resolver.zone |= {name: f"CNAME {name}.cdn.test.", f"{name}.cdn.test": "CNAME ingress.test."}
        resolver.look_up(name)
    rotate(resolver, "ingress.test", SECOND)
    resolver.look_up("ingress.test")
    assert [name for name in apps if not resolver.accepts(name, SECOND)] == []


def test_in_audit_mode_a_link_is_recorded_as_its_owner():
    resolver = chain("  mode: audit\n  allow: []")
    resolver.look_up("www.example.com", "AAAA")
    assert resolver.look_up("node.cdn.test") == ("NOERROR", [FIRST])
    assert resolver.refused() == ["www.example.com."]
    holders = resolver.plan.places["default/ci"].names(addresses.from_text(FIRST))
    assert holders == [names.from_text("www.example.com")]


def test_a_link_is_paid_for_although_its_owner_is_free():
    resolver = chain(dns=DnsSettings(limits=QueryLimits(budget=4096)))
    resolver.look_up("www.example.com")
    assert resolver.exchange.clients.budgets.paid == 0
    assert resolver.look_up("edge.cdn.test") == ("NOERROR", [FIRST])
    assert resolver.exchange.clients.budgets.paid > len("edge.cdn.test")


def test_a_server_that_the_client_chose_creates_no_link():
    resolver = chain(dns=DnsSettings(any_server=True))
    own_server = addresses.from_text("203.0.113.53")
    assert resolver.look_up("www.example.com", server=own_server) == ("NOERROR", [FIRST])
    assert str(resolver.log[-1][0].server.address) == "203.0.113.53"
    assert resolver.look_up("edge.cdn.test") == ("NXDOMAIN", [])


TENANTS_SERVER = addresses.from_text("203.0.113.53")
WITH_SHARED_SET = """  allow:
  - {name: www.example.com, ports: [443], set: common}
  - edge.cdn.test:80
  - _http._tcp.www.example.com:80
  - tenant.test:80
  - 203.0.113.53:53
"""


@pytest.mark.parametrize("shared_name_first", [True, False])
@pytest.mark.parametrize(
    ("name", "kind", "data"),
    [
        ("edge.cdn.test", "CNAME", "tenant.test."),
        ("_http._tcp.www.example.com", "SRV", "0 0 80 tenant.test."),
    ],
)
def test_a_server_that_only_a_policy_has_named_leads_no_address_into_a_shared_set(
    name, kind, data, shared_name_first
):
    resolver = chain(WITH_SHARED_SET)
    true_zone = resolver.zone | {"tenant.test": f"A {THIRD}"}
    lookups = [
        (true_zone, "www.example.com", "A", b""),
        ({name: f"{kind} {data}"}, name, kind, TENANTS_SERVER),
    ]
    for resolver.zone, asked, qtype, server in lookups if shared_name_first else reversed(lookups):
        resolver.look_up(asked, qtype, server=server)
    resolver.zone = true_zone
    resolver.look_up("tenant.test")
    (shared,) = [content for spec, content in resolver.wanted().items() if spec.name == "common4"]
    assert list(map(addresses.to_text, shared)) == [FIRST]


SERVICES = [
    ("_http._tcp.deb.example.com", "SRV", "10 1 80 mirror.cdn.test."),
    ("deb.example.com", "HTTPS", "1 mirror.cdn.test."),
    ("_8080._https.deb.example.com", "HTTPS", "0 mirror.cdn.test."),
]


def with_service(name, kind, data, allowed="mirror.cdn.test", *, follow=False):
    resolver = Resolver(f"  allow: ['**.example.com:80/HTTP', {allowed}:80/HTTP]", follow=follow)
    resolver.zone = {name: f"{kind} {data}", "mirror.cdn.test": f"A {FIRST}"}
    return resolver


@pytest.mark.parametrize("service", SERVICES)
@pytest.mark.parametrize("order", ["target last", "target first", "target in the answer"])
def test_the_allowed_target_of_a_service_counts_for_its_host(service, order):
    resolver = with_service(*service)
    if order == "target first":
        resolver.look_up("mirror.cdn.test")
    if order == "target in the answer":
        resolver.additional = [("mirror.cdn.test.", 60, "IN", "A", FIRST)]
    resolver.look_up(*service[:2])
    if order == "target last":
        resolver.look_up("mirror.cdn.test")
    assert resolver.accepts("deb.example.com", FIRST)
    assert not resolver.accepts("www.example.com", FIRST)


def test_a_service_does_not_allow_its_target():
    resolver = with_service(*SERVICES[0], allowed="other.test", follow=True)
    resolver.look_up(*SERVICES[0][:2])
    assert resolver.look_up("mirror.cdn.test") == ("NXDOMAIN", [])


@pytest.mark.parametrize("service", SERVICES)
def test_the_target_of_a_service_is_denied_as_soon_as_its_entry_is_gone(service):
    resolver = with_service(*service, follow=True)
    resolver.look_up(*service[:2])
    resolver.swap(DOCUMENTS + "  allow: ['**.example.com:80/HTTP']")
    assert resolver.look_up("mirror.cdn.test") == ("NXDOMAIN", [])


def test_the_end_of_a_chain_behind_a_service_counts_for_its_host():
    resolver = with_service(*SERVICES[0], follow=True)
    resolver.zone |= {"mirror.cdn.test": "CNAME node.cdn.test.", "node.cdn.test": f"A {FIRST}"}
    resolver.look_up(*SERVICES[0][:2])
    resolver.look_up("mirror.cdn.test", "AAAA")
    resolver.look_up("node.cdn.test")
    assert resolver.accepts("deb.example.com", FIRST)


def test_a_mail_server_does_not_count_for_its_domain():
    resolver = with_service("deb.example.com", "MX", "10 mirror.cdn.test.")
    resolver.look_up("deb.example.com", "MX")
    resolver.look_up("mirror.cdn.test")
    assert not resolver.accepts("deb.example.com", FIRST)


def test_a_link_outlasts_a_cache_that_counts_in_whole_seconds():
    """Unbound uses a record until the end of the second in which its TTL runs out."""
    world = Resolver("  allow: [www.example.com:443]", alias_ttl=5)
    world.zone = {"www.example.com": "CNAME edge.cdn.example.", "edge.cdn.example": f"A {FIRST}"}
    world.look_up("www.example.com")
    world.now += 60.9
    assert world.look_up("edge.cdn.example") == ("NOERROR", [FIRST])
    world.now += 5
    assert world.look_up("edge.cdn.example") == ("NXDOMAIN", [])
