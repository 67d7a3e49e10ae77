"""The plan: what is learned, what it opens, and what it takes to make the sets so."""

from __future__ import annotations

import gc
import sys
import tracemalloc
from dataclasses import replace
from ipaddress import ip_network
from types import SimpleNamespace

import pytest
from helpers.engine.core import Core, leases
from helpers.engine.keys import key_of
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.cache.gc import Collector
from dnsproxy.cache.zombies import Gone
from dnsproxy.namemanager import plan as plan_module
from dnsproxy.namemanager.elements import SetSpec, comment, endpoint_set, key_text, split_end
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.rules.grants import Grant
from dnsproxy.rules.groups import Group, Kind
from dnsproxy.rules.pattern import match_pattern
from dnsproxy.rules.peers import Rule
from dnsproxy.rules.policy import Grants
from dnsproxy.rules.snapshot import InForce
from dnsproxy.wire.addresses import from_text as address
from dnsproxy.wire.names import from_labels, from_text

ENDPOINTS = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: ci, labels: {app: ci}}
spec: {addresses: [192.0.2.10]}
---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: web, labels: {app: web}}
spec: {addresses: [192.0.2.20]}
---
"""
POLICY = (
    ENDPOINTS
    + """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: ci}
spec:
  endpointSelector: {matchLabels: {app: ci}}
  allow:
  - {name: www.example.com, ports: [443/TCP]}
  - {name: both.example.com, ports: [443/TCP, 53/UDP]}
  - {pattern: "*.example.com", ports: [80/TCP]}
  - {name: any.example.org}
  - {name: set.example.org, ports: [22/TCP], set: [github, "4#inet#fw4#hub", "6#inet#fw4#hub6"]}
  - {name: inside.example.org, ports: [443/TCP], cidrs: [10.0.0.0/8]}
  - {name: inside.example.org, ports: [80/TCP]}
  - {name: tail.example.net, ports: [443/TCP], cnames: true}
  - {name: plain.example.net, ports: [443/TCP]}
  resolve: ["*.lookup.test"]
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: web}
spec:
  endpointSelector: {matchLabels: {app: web}}
  allow:
  - {name: www.example.com, ports: [443/TCP]}
  - {name: set.example.org, ports: [22/TCP], set: github}
"""
)
ONE, TWO, SIX = address("93.184.216.34"), address("93.184.216.35"), address("2606:4700::6810:1")
PRIVATE = address("10.1.2.3")
OURS = ("inet", "dnsproxy")
SMALL = {"minimum_ttl": 60, "addresses_per_name": 10, "names_per_endpoint": 100}


class World(Core):
    """A plan with one step per verb."""

    def __init__(self, documents=POLICY, **settings):
        super().__init__(documents, **SMALL | settings)

    def lacking(self, *arguments, **more):
        """Observe; return what is not applied of what the answer opens."""
        return tuple(self.plan.kernel.lacking(self.observe(*arguments, **more)))

    def apply(self, elements):
        self.plan.kernel.claim(elements)
        self.plan.kernel.acknowledged((), elements)

    def changes(self, size=1000):
        """Walk; return the transactions, none of which is acknowledged."""
        return [each for each in self.plan.changes(size) if each != ([], [])]

    def write(self, size=1000):
        """Walk, and have the kernel acknowledge each transaction; return all of them."""
        written = []
        for deletes, adds in self.plan.changes(size):
            self.plan.kernel.acknowledged(deletes, adds)
            written += [(deletes, adds)] if deletes or adds else []
        return written

    def found(self, spec, content, **more):
        return finish(self.plan.kernel.found(spec, dict(content), **more))


def finish(steps):
    """Work a generator off; return what it returns."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value


def said(elements):
    """What a person would say of elements: set, key, name."""
    return {f"{each.spec.name} {key_text(each.key)} {each.name}" for each in elements}


# What a name opens


def test_a_rule_with_ports_opens_each_port_in_the_set_of_the_endpoint_that_asked():
    assert said(World().observe("both.example.com", ONE)) == {
        "ep.default.ci.port4 93.184.216.34 . tcp . 443 both.example.com.",
        "ep.default.ci.port4 93.184.216.34 . udp . 53 both.example.com.",
        "ep.default.ci.port4 93.184.216.34 . tcp . 80 both.example.com.",
    }


def test_a_rule_without_ports_opens_the_address_alone_in_its_family():
    assert said(World().observe("any.example.org", ONE, SIX)) == {
        "ep.default.ci.addr4 93.184.216.34 any.example.org.",
        "ep.default.ci.addr6 2606:4700::6810:1 any.example.org.",
    }


def test_an_answer_with_only_ipv6_addresses_fills_the_set_for_ipv6():
    assert said(World().observe("any.example.org", SIX)) == {
        "ep.default.ci.addr6 2606:4700::6810:1 any.example.org."
    }


def test_sets_that_a_rule_names_get_plain_addresses_of_their_family():
    elements = World().observe("set.example.org", ONE, SIX)
    assert {(str(each.spec), key_text(each.key), each.spec.ours) for each in elements} == {
        ("inet dnsproxy ep.default.ci.port4", "93.184.216.34 . tcp . 22", True),
        ("inet dnsproxy ep.default.ci.port6", "2606:4700::6810:1 . tcp . 22", True),
        ("inet dnsproxy github4", "93.184.216.34", True),
        ("inet dnsproxy github6", "2606:4700::6810:1", True),
        ("inet fw4 hub", "93.184.216.34", False),
        ("inet fw4 hub6", "2606:4700::6810:1", False),
    }


def test_a_set_of_the_users_form_in_our_own_table_is_ours():
    world = World(POLICY.replace("4#inet#fw4#hub", "4#inet#dnsproxy#github4"))
    assert [spec for spec in world.plan.kernel.required if spec.name == "github4"] == [
        SetSpec(*OURS, "github4", 4, ports=False, ours=True)
    ]


@pytest.mark.parametrize(("governs", "kind"), [(True, "grant-port4"), (False, "port4")])
def test_a_grant_that_ends_has_sets_of_its_own_unless_the_rules_are_the_users(governs, kind):
    world = World()
    world.plan.governs = lambda _: governs
    rule = Rule("grant 1", "", "api.example.net", "", 1, cnames=True)
    grant = Grant(rule, frozenset([(6, 443)]), (), (), until=500)
    world.policy.grant({"default/ci": ((match_pattern("api.example.net"), grant),)})
    world.enforce(replace(world.force))
    (element,) = world.opens("api.example.net", ONE)
    assert element.spec.name == f"ep.default.ci.{kind}"
    assert element.spec in world.plan.kernel.required
    assert split_end(element.key) == (key_of(ONE, 6, 443), 500 if governs else 0)
    world.observe("api.example.net", ONE)
    assert world.changes() == [([], [element])]
    world.policy.grant({})
    world.enforce(replace(world.force))
    assert world.changes() == []


def test_a_long_name_is_cut_as_the_kernel_keeps_it():
    name = from_labels([b"a" * 63, b"b" * 63, b"c" * 63, b"example", b"com"])
    world = World(POLICY.replace('"*.example.com"', '"**.example.com"'))
    view = world.view()
    [element] = world.plan.observe(view, view.grants(name), name, (ONE,), 0, 1.0)
    assert element.name == comment(element.name)
    assert len(element.name) == 127
    world.apply([element])
    world.found(element.spec, {element.key: element.name})
    assert world.changes() == []


def test_every_set_exists_before_its_first_use_and_for_endpoints_without_rules_too():
    specs = World().plan.kernel.required
    assert len(set(specs)) == len(specs)
    assert {str(spec) for spec in specs} == {
        f"inet dnsproxy ep.default.{name}.{kind}{version}"
        for name in ("ci", "web", "host")
        for kind in ("addr", "port")
        for version in (4, 6)
    } | {"inet dnsproxy github4", "inet dnsproxy github6", "inet fw4 hub", "inet fw4 hub6"}


# What is learned


def test_a_name_that_opens_nothing_is_learned_all_the_same():
    world = World()
    assert world.observe("one.lookup.test", ONE) == ()
    assert world.plan.caches.of("default/ci").addresses(from_text("one.lookup.test")) == (ONE,)
    assert world.wanted() == {}


def test_an_address_that_nothing_permits_is_not_learned_and_opens_nothing():
    world = World()
    assert world.observe("www.example.com", PRIVATE) == ()
    assert world.plan.caches.of("default/ci").addresses(from_text("www.example.com")) == ()


def test_a_non_public_address_opens_only_what_the_rules_that_permit_it_say():
    world = World()
    assert said(world.observe("inside.example.org", PRIVATE)) == {
        "ep.default.ci.port4 10.1.2.3 . tcp . 443 inside.example.org."
    }
    assert len(world.observe("inside.example.org", ONE)) == 2


def test_an_embedded_address_is_judged_by_what_it_embeds():
    world = World()
    nat64 = address("64:ff9b::10.1.2.3")
    assert world.observe("www.example.com", nat64) == ()
    assert said(world.observe("inside.example.org", nat64)) == {
        "ep.default.ci.port6 64:ff9b::a01:203 . tcp . 443 inside.example.org."
    }


def test_ranges_permitted_for_all_permit_for_all_rules():
    world = World(private=(ip_network("10.0.0.0/8"),))
    assert len(world.observe("inside.example.org", PRIVATE)) == 2
    assert world.plan.permits(world.view().grants(from_text("www.example.com")), PRIVATE)
    assert not world.plan.permits(world.view().grants(from_text("www.example.com")), address("192.168.0.1"))


def test_a_cname_target_counts_only_for_rules_that_say_so():
    world = World()
    cnames = ("plain.example.net", "tail.example.net")
    assert said(world.observe("start.lookup.test", ONE, cnames=cnames)) == {
        "ep.default.ci.port4 93.184.216.34 . tcp . 443 tail.example.net."
    }
    cache = world.plan.caches.of("default/ci")
    assert set(cache.holders(ONE)) == {from_text("start.lookup.test"), from_text("tail.example.net")}


def test_a_name_that_is_its_own_cname_target_counts_once():
    assert len(World().observe("tail.example.net", ONE, cnames=["tail.example.net"])) == 1


def test_what_is_learned_opens_nothing_for_another_endpoint():
    world = World()
    elements = world.observe("www.example.com", ONE)
    world.apply(elements)
    assert world.observe("www.example.com", ONE) == ()
    assert {each.spec.name for each in world.observe("www.example.com", ONE, who="web")} == {
        "ep.default.web.port4"
    }
    assert len(leases(world.plan.caches.of("default/web"))) == 1


def test_the_latest_addresses_that_nothing_permits_are_remembered(monkeypatch):
    monkeypatch.setattr(plan_module, "UNLEARNED", 2)
    world, name = World(), from_text("www.example.com")
    for now, last in enumerate((1, 2, 1, 3)):
        world.observe("www.example.com", ONE, bytes((10, 0, 0, last)), now=now)
    assert list(world.plan.unlearned.items()) == [
        (("default/ci", address("10.0.0.1")), (2, name)),
        (("default/ci", address("10.0.0.3")), (3, name)),
    ]


def test_a_range_that_one_rule_permits_is_permitted_for_its_name():
    world = World()
    assert world.plan.permits(world.view().grants(from_text("inside.example.org")), PRIVATE)
    assert not world.plan.permits(world.view().grants(from_text("www.example.com")), PRIVATE)


def test_only_an_own_name_opens_an_address_in_a_public_prefix_of_the_local_network():
    world = World()
    world.policy.set_own_names(frozenset({from_text("any.example.org")}))
    world.enforce(replace(world.force, inside=(ip_network("2606:4700::/64"),)))
    assert world.observe("www.example.com", SIX) == ()
    assert len(world.observe("any.example.org", SIX)) == 1


@pytest.mark.parametrize(
    ("roles", "kind", "text", "is_permitted", "is_learned", "is_opened"),
    [
        ("", Kind.ADDRESSES, "93.184.216.35", True, True, True),
        ("", Kind.ADDRESSES, "93.184.216.34", False, False, False),
        ("", Kind.ADDRESSES, "64:ff9b::93.184.216.34", False, False, False),
        ("", Kind.ADDRESSES, "64:ff9b::93.184.216.35", True, True, True),
        ("unless_translated", Kind.ADDRESSES, "93.184.216.34", True, True, True),
        ("unless_translated", Kind.ADDRESSES, "64:ff9b::93.184.216.34", False, False, False),
        ("inert", Kind.ADDRESSES, "93.184.216.34", True, False, False),
        ("inert", Kind.NETWORKS, "93.184.216.34", True, True, False),
        ("inert", Kind.NETWORKS, "10.1.2.3", False, False, False),
    ],
)
def test_an_address_in_an_excluded_group(roles, kind, text, is_permitted, is_learned, is_opened):
    world, name = World(), from_text("any.example.org")
    member = ONE if kind is Kind.ADDRESSES else (ip_network("93.184.216.34/32"), ())
    groups = (Group("empty", ""), Group("excluded", "", kind, frozenset({member})))
    grants = world.view().grants(name)
    grants.grants = (replace(grants.grants[0], never=groups, **dict.fromkeys(roles.split(), groups)),)
    grants.guarded = True
    assert world.plan.permits(grants, address(text)) == is_permitted
    assert bool(world.observe("any.example.org", address(text))) == is_opened
    assert world.plan.places["default/ci"].holds(name, address(text)) == is_learned


def test_an_evicted_name_holds_its_address_until_the_next_collection():
    world, name = World(), from_text("www.example.com")
    world.observe("www.example.com", ONE)
    world.caches.of("default/ci").force(name, 1001.0)
    assert world.plan.places["default/ci"].holds(name, ONE)
    world.collect()
    assert not world.plan.places["default/ci"].holds(name, ONE)


def test_a_zombie_in_a_range_that_is_permitted_for_all_keeps_the_grants_of_its_name():
    world = World(private=(ip_network("10.0.0.0/8"),), zombies_per_endpoint=10)
    world.observe("any.example.org", PRIVATE)
    world.collect(1100.0)
    for name in (None, from_text("any.example.org")):
        assert len(list(world.plan.grants_of("default/ci", PRIVATE, name))) == 1


def test_an_address_has_the_grants_of_the_names_that_hold_it():
    world = World()
    world.observe("any.example.org", ONE)
    world.observe("plain.example.net", ONE)

    def count(name=None):
        return len(list(world.plan.grants_of("default/ci", ONE, name and from_text(name))))

    assert (count(), count("any.example.org"), count("www.example.com")) == (2, 1, 0)


# Applied, and open


def test_an_element_counts_when_acknowledged_and_not_before():
    world = World()
    elements = world.observe("www.example.com", ONE)
    assert world.lacking("www.example.com", ONE) == elements
    world.apply(elements[:1])
    assert world.lacking("www.example.com", ONE) == elements[1:]
    world.apply(elements[1:])
    assert world.lacking("www.example.com", ONE) == ()


def test_an_answer_waits_for_all_that_it_opens_also_for_what_is_applied_already():
    world = World()
    world.apply(world.observe("start.lookup.test", ONE, cnames=["tail.example.net"]))
    world.apply(world.observe("www.example.com", ONE))
    elements = world.observe("www.example.com", ONE, TWO, cnames=["tail.example.net"])
    assert len(elements) == 6
    assert len(world.plan.kernel.lacking(elements)) == 3


def test_an_open_address_only_extends_its_lease():
    world = World()
    world.apply(world.observe("www.example.com", ONE, now=1000.0))
    world.observe("www.example.com", ONE, now=1001.0)
    grants = world.view().grants(from_text("www.example.com"))
    assert grants.open == {"default/ci": {ONE}}
    world.observe("www.example.com", ONE, now=1030.0)
    cache = world.plan.caches.of("default/ci")
    assert cache.lookup(from_text("www.example.com"), ONE).expiry == 1090.0


def known(names):
    """A plan with the views, grants and addresses of names that are open already, to observe once more."""
    world = World(names_per_endpoint=1_000)
    view, both = world.view(), (ONE, TWO)
    known = []
    for number in range(names):
        name = from_text(f"n{number}.example.com")
        grants = view.verdict(name).grants
        world.apply(world.plan.observe(view, grants, name, both, 60, 1000.0))
        world.plan.observe(view, grants, name, both, 60, 1000.0)
        known.append((view, grants, name, both))
    return world.plan, known


def test_what_is_known_and_open_takes_no_more_memory_with_each_answer():
    plan, answers = known(200)
    after = []
    gc.collect()
    for turn in range(1, 6):
        for at, answer in enumerate(answers):
            assert plan.observe(*answer, 60, 1000.0 + turn + at / 1000) == ()
        after.append(sys.getallocatedblocks())
    assert after[-1] - after[1] < 50  # a block an answer would be 600


def test_an_answer_that_is_known_and_open_needs_little_memory_in_passing():
    plan, answers = known(2)
    plan.observe(*answers[0], 60, 1001.0)
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        plan.observe(*answers[1], 60, 1002.0)
        _, most = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert most - before < 1_000  # octets; a lookup with its times is about 150


def test_one_new_address_among_known_ones_is_what_is_lacking():
    world = World()
    world.apply(world.observe("www.example.com", ONE))
    assert {each.key[:4] for each in world.lacking("www.example.com", ONE, TWO)} == {TWO}


def test_what_the_kernel_lost_is_lacking_again():
    world = World()
    elements = world.observe("www.example.com", ONE)
    world.apply(elements)
    world.observe("www.example.com", ONE)
    assert world.found(elements[0].spec, {elements[0].key: "www.example.com."}) == (1, 0)
    assert world.lacking("www.example.com", ONE) == elements[1:]


def test_a_set_that_is_gone_holds_nothing():
    world = World()
    elements = world.observe("www.example.com", ONE)
    world.apply(elements)
    world.observe("www.example.com", ONE)
    world.plan.kernel.forget(elements[0].spec)
    assert world.observe("www.example.com", ONE) == elements


def test_in_doubt_nothing_counts_until_acknowledged_or_read_back():
    world = World()
    elements = world.observe("www.example.com", ONE)
    world.apply(elements)
    world.observe("www.example.com", ONE)
    world.plan.kernel.doubt()
    assert world.lacking("www.example.com", ONE) == elements
    world.apply(elements[:1])
    assert world.lacking("www.example.com", ONE) == elements[1:]
    content = {element.key: element.name for element in elements}
    assert world.found(elements[0].spec, content) == (0, 0)
    assert world.lacking("www.example.com", ONE) == ()


def test_an_element_stops_counting_before_its_deletion_is_sent():
    world = World()
    world.apply(world.observe("www.example.com", ONE))
    world.observe("www.example.com", ONE)
    world.collect(2000.0)
    deletes, adds = next(world.plan.changes(1000))
    assert len(deletes) == 2
    assert adds == []
    assert len(world.observe("www.example.com", ONE)) == 2


def test_the_memory_of_what_grants_open_is_bounded():
    place = World().plan.places["default/ci"]
    for _ in range(2 * plan_module.TEMPLATES):
        place.slots(Grants(), 4)
    assert len(place._slots) == plan_module.TEMPLATES


def test_the_memory_of_what_wide_grants_open_is_bounded():
    world = World(POLICY.replace("443/TCP, 53/UDP", ranges(100)))
    place, grants = world.plan.places["default/ci"], world.view().grants(from_text("both.example.com"))
    assert place.slots(grants, 4) is place.slots(grants, 4)
    for _ in range(4):
        place.slots(replace(grants), 4)
    assert len(place._slots) == 1


# Wanted, and the difference


def test_a_name_in_the_caches_is_wanted_and_a_collected_one_is_not():
    world = World()
    world.observe("www.example.com", ONE, now=1000.0)
    world.observe("www.example.com", TWO, now=1030.0)
    world.collect(1061.5)
    assert {key[:4] for content in world.wanted().values() for key in content} == {TWO}
    world.collect(2000.0)
    assert world.wanted() == {}


def test_a_name_that_no_longer_contributes_gives_its_element_to_another_in_one_transaction():
    world = World()
    world.apply(world.observe("www.example.com", ONE, now=1000.0))
    world.observe("other.example.com", ONE, now=1050.0)
    assert world.changes() == []
    world.collect(1061.5)
    [(deletes, adds)] = world.write()
    assert said(deletes) == {
        "ep.default.ci.port4 93.184.216.34 . tcp . 80 www.example.com.",
        "ep.default.ci.port4 93.184.216.34 . tcp . 443 www.example.com.",
    }
    assert said(adds) == {"ep.default.ci.port4 93.184.216.34 . tcp . 80 other.example.com."}


def test_the_name_that_an_element_has_stays_while_it_contributes():
    world = World()
    names = ["www.example.com", "a.example.com", "b.example.com", "c.example.com"]
    for order in (names, names[::-1]):
        for text in order:
            world.apply(world.observe(text, ONE))
        assert world.changes() == []


def test_the_name_that_an_element_has_stays_whoever_is_first_in_the_walk():
    world = World()
    world.observe("a.example.com", ONE)
    world.apply(world.observe("b.example.com", ONE))
    assert world.changes() == []
    world.observe("c.example.com", ONE)
    assert [list(content.values()) for content in world.wanted().values()] == [["b.example.com."]]


def test_a_walk_can_be_limited_to_additions_and_to_some_endpoints():
    world = World()
    world.apply(world.observe("any.example.org", ONE))
    world.collect(2000.0)
    elements = list(world.observe("www.example.com", ONE, who="web", now=2000.0))
    assert list(world.plan.changes(1000, deletes=False)) == [([], elements)]
    assert list(world.plan.additions(["default/ci"], 1000)) == [([], [])]


def test_a_shortened_name_stays_on_its_element_while_it_contributes():
    world = World(POLICY.replace('"*.example.com"', '"**.example.com"'))
    long_name = f"{'a' * 63}.{'b' * 63}.example.com"
    world.observe("first.example.com", ONE)
    world.apply(world.observe(long_name, ONE))
    world.observe("last.example.com", ONE)
    assert world.changes() == []


def test_no_element_is_added_to_a_set_that_does_not_fit_or_waits_for_its_chain():
    world = World()
    port4, github4 = (each.spec for each in world.observe("set.example.org", ONE, who="web"))
    world.plan.kernel.failed(github4)
    world.plan.kernel.pending.add(port4)
    assert world.changes() == []


def test_changes_come_in_transactions_of_bounded_size_with_renames_whole():
    world = World(addresses_per_name=1000)
    many = tuple(bytes((93, 0, 1, number)) for number in range(20))
    world.observe("plain.example.net", *many)
    spec = SetSpec(*OURS, "ep.default.ci.port4", 4, ports=True, ours=True)
    world.found(spec, {key_of(each, 6, 443): "old.example.net." for each in many[:10]})
    transactions = world.write(size=5)
    assert sum(len(deletes) for deletes, _ in transactions) == 10
    assert sum(len(adds) for _, adds in transactions) == 20
    for deletes, adds in transactions:
        assert 0 < len(deletes) + len(adds) <= 5
        assert {each.key for each in deletes} <= {each.key for each in adds}


def test_what_is_asked_again_before_its_deletion_stays():
    world = World()
    world.apply(world.observe("any.example.org", ONE, TWO))
    world.collect(2000.0)
    transactions = world.plan.changes(2)
    [[first], _] = next(transactions)
    left = ({ONE, TWO} - {first.key}).pop()
    assert world.observe("any.example.org", left, now=2000.0) == ()
    assert [deletes for deletes, _ in transactions if deletes] == []


def test_an_address_that_an_answer_brings_during_the_search_of_its_many_names_stays():
    world = World(names_per_endpoint=1_000)
    world.apply(world.observe("any.example.org", ONE))
    for number in range(3 * plan_module.STEP):
        world.observe(f"n{number}.lookup.test", ONE, now=1999.0)
    world.collect(2000.0)
    changes = world.plan.changes(1000)
    assert [next(changes) for _ in range(3)] == [([], [])] * 3
    assert world.observe("any.example.org", ONE, now=2000.0) == ()
    assert [deletes for deletes, _ in changes if deletes] == []
    assert world.observe("any.example.org", ONE, now=2000.0) == ()
    world.collect(2061.5)
    assert [len(deletes) for deletes, _ in world.changes()] == [1]


@pytest.mark.parametrize("event", ["answer with another address", "the needing name expires"])
def test_an_element_goes_if_no_name_needs_it_at_the_end_of_a_long_search(event):
    world = World(names_per_endpoint=1_000, zombies_per_endpoint=10)
    world.apply(world.observe("www.example.com", ONE)[:1])
    world.caches.of("default/ci").force(from_text("www.example.com"), 1001.0)
    world.caches.of("default/ci").departures.take(10)
    if event == "the needing name expires":
        world.observe("other.example.com", ONE)
        world.collect(1999.0)  # As a zombie, it comes last in the search.
    for number in range(3 * plan_module.STEP):
        world.observe(f"n{number}.lookup.test", ONE, now=1999.0)
    changes = world.plan.review(list(world.plan.kernel.elements()), 1000)
    assert [next(changes) for _ in range(2)] == [([], [])] * 2
    world.observe("one.lookup.test", TWO, now=2000.0)
    list(world.caches.expire(from_text("other.example.com").__eq__, 2000.0, connections=True))
    world.collect(2000.0)
    *_, (deletes, adds) = changes
    assert (len(deletes), adds) == (1, [])


def test_a_deletion_is_written_before_a_long_search_begins():
    """Else an answer that comes during the search gets the element back, and then loses it."""
    world = World(names_per_endpoint=1_000)
    world.apply(world.observe("any.example.org", ONE, TWO))
    for number in range(plan_module.STEP):
        world.observe(f"n{number}.lookup.test", TWO, now=1999.0)
    world.collect(2000.0)
    deletes, _ = next(world.plan.changes(1000))
    assert [each.key for each in deletes] == [ONE]


def test_the_many_names_of_an_address_are_searched_in_steps():
    world = World(names_per_endpoint=1_000)
    world.apply(world.observe("www.example.com", ONE))
    for number in range(3 * plan_module.STEP):
        world.observe(f"n{number}.lookup.test", ONE, now=1999.0)
    world.observe("last.example.com", ONE, now=1999.0)
    world.collect(2000.0)
    changes = list(world.plan.review(list(world.plan.kernel.elements()), 1000))
    assert {each.name for _, adds in changes for each in adds} == {"last.example.com."}
    assert len(changes) > 3


def test_asking_for_a_name_does_not_spare_what_the_policy_took_from_it():
    world = World()
    world.apply(world.observe("both.example.com", ONE))
    world.swap(POLICY.replace("443/TCP, 53/UDP", "443/TCP"))
    world.observe("both.example.com", ONE)
    [(deletes, adds)] = world.changes()
    assert said(deletes) == {"ep.default.ci.port4 93.184.216.34 . udp . 53 both.example.com."}
    assert adds == []


def test_a_walk_is_cut_into_steps_and_survives_what_happens_between_them():
    world = World(names_per_endpoint=10_000)
    wanted = set()
    for number in range(3 * plan_module.STEP):
        elements = world.observe(f"n{number}.example.com", bytes([20, 1, *number.to_bytes(2)]))
        wanted.update(element.key for element in elements)
    found, steps = set(), 0
    for _, adds in world.plan.additions(world.plan.places, 1000):
        steps += 1
        found.update(element.key for element in adds)
        world.observe(f"m{steps}.example.com", TWO)
        world.collect(1000.0)
    assert steps >= 6  # each name counts, and what it opens
    assert found >= wanted


# Doubt


def test_what_is_in_doubt_is_deleted_all_the_same():
    world = World()
    world.apply(world.observe("any.example.org", ONE))
    world.collect(2000.0)
    world.plan.kernel.doubt()
    [(deletes, adds)] = world.changes()
    assert said(deletes) == {"ep.default.ci.addr4 93.184.216.34 any.example.org."}
    assert adds == []


def test_a_deletion_that_failed_is_tried_again_and_an_acknowledged_one_is_not():
    world = World()
    world.apply(world.observe("any.example.org", ONE))
    world.collect(2000.0)
    [(deletes, _)] = world.changes()
    assert world.changes() == [(deletes, [])]
    assert world.plan.kernel.in_doubt() == 1
    world.plan.kernel.acknowledged(deletes, (), certain=False)
    assert world.changes() == []
    assert world.plan.kernel.in_doubt() == 0


def test_what_was_read_before_a_foreign_change_counts_for_deletions_and_for_nothing_else():
    world = World()
    [element] = world.observe("any.example.org", ONE)
    world.plan.kernel.doubt()
    assert world.found(element.spec, {ONE: element.name, TWO: "foreign"}, certain=False) == (0, 2)
    assert world.lacking("any.example.org", ONE) == (element,)
    [(deletes, _), (_, adds)] = world.write()
    assert [each.key for each in deletes] == [TWO]
    assert adds == [element]
    assert world.lacking("any.example.org", ONE) == ()
    assert world.plan.kernel.in_doubt() == 0


def test_an_acknowledgement_older_than_a_foreign_change_counts_for_deletions_only():
    world = World()
    elements = world.observe("any.example.org", ONE)
    world.plan.kernel.doubt()
    world.plan.kernel.acknowledged((), elements, certain=False)
    assert world.lacking("any.example.org", ONE) == elements
    world.collect(2000.0)
    assert world.changes() == [(list(elements), [])]


def test_what_the_user_had_first_is_not_deleted_however_busy_others_are():
    world = World()
    world.apply(world.observe("set.example.org", ONE))
    world.found(HUB, {ONE: "by hand"}, certain=False)
    world.collect(2000.0)
    assert [each for deletes, _ in world.changes() for each in deletes if each.spec == HUB] == []


# One answer


def ranges(count):
    """Return a list of ports for a rule: `count` ranges of 256."""
    return ", ".join(f"{first}-{first + 255}/TCP" for first in range(1, 256 * count, 256))


WIDE = POLICY.replace("443/TCP, 53/UDP", ranges(1))


def test_one_answer_opens_no_more_elements_than_it_may():
    world = World(WIDE, addresses_per_name=100)
    many = tuple(bytes((93, 0, 0, number)) for number in range(1, 21))
    elements = world.observe("both.example.com", *many)
    kept = many[: plan_module.ANSWER_ELEMENTS // 256]
    assert {each.key[:4] for each in elements} == set(kept)
    assert set(world.plan.caches.of("default/ci").addresses(from_text("both.example.com"))) == set(kept)
    assert world.plan.cut == len(many) - len(kept)
    assert world.plan.cut_of == ("default/ci", from_text("both.example.com"))
    world.apply(elements)
    assert world.observe("both.example.com", *many) == ()


def test_one_address_is_learned_however_many_ports_are_opened():
    world = World(POLICY.replace("443/TCP, 53/UDP", ranges(17)))
    elements = world.observe("both.example.com", ONE, TWO)
    assert len(elements) > plan_module.ANSWER_ELEMENTS
    assert {each.key[:4] for each in elements} == {ONE}


def test_one_answer_teaches_no_more_addresses_than_it_may():
    world = World(addresses_per_name=0)
    many = tuple(number.to_bytes(4, "big") for number in range(0x5D000000, 0x5D000000 + 4_000))
    assert {each.key for each in world.observe("any.example.org", *many)} == set(
        many[: plan_module.ANSWER_ADDRESSES]
    )
    assert world.observe("a.lookup.test", *many) == ()
    assert world.plan.caches.of("default/ci").pairs == 2 * plan_module.ANSWER_ADDRESSES


def test_cname_targets_beyond_the_bound_are_left_out():
    policy = POLICY.replace(
        "name: tail.example.net, ports: [443/TCP]", f'pattern: "*.tail.test", ports: [{ranges(4)}]'
    )
    world = World(policy)
    targets = [f"n{number}.tail.test" for number in range(10)]
    elements = world.observe("www.example.com", ONE, TWO, cnames=targets)
    assert {each.name for each in elements} == {"www.example.com."} | {f"n{n}.tail.test." for n in range(3)}
    assert {each.key[:4] for each in elements} == {ONE}


def test_cname_targets_that_are_left_out_are_counted_with_the_addresses():
    wide = f'pattern: "*.tail.test", ports: [{ranges(4)}]'
    world = World(POLICY.replace("name: tail.example.net, ports: [443/TCP]", wide))
    targets = [f"n{number}.tail.test" for number in range(10)]
    world.observe("www.example.com", ONE, TWO, cnames=targets[:1])
    assert (world.plan.cut, world.plan.cut_of) == (0, ("", b""))
    world.observe("www.example.com", ONE, TWO, cnames=targets)
    assert world.plan.cut == 7 + 1


# Room


def test_a_full_set_lowers_the_limit_of_addresses_by_the_elements_of_each():
    world = World()
    cache = world.plan.caches.of("default/ci")
    limit = cache.max_addresses
    port4, addr4 = (endpoint_set(OURS, "default/ci", 4, ports=ports) for ports in (True, False))
    world.plan.make_room(port4)  # It is empty.
    world.apply(world.observe("both.example.com", ONE, TWO))
    world.apply(world.observe("any.example.org", ONE))
    world.plan.make_room(port4)
    world.plan.make_room(addr4)
    assert cache.max_addresses == limit // 3

    world.apply(world.observe("set.example.org", ONE))
    world.plan.make_room(HUB)  # It has no single endpoint.
    assert world.plan.caches.passes.demanded


def test_evicting_a_zombie_frees_its_elements_unless_a_lease_needs_them():
    world = World(zombies_per_endpoint=10)
    place, port4 = world.plan.places["default/ci"], endpoint_set(OURS, "default/ci", 4, ports=True)
    for name in ("both.example.com", "set.example.org"):
        world.observe(name, ONE)
    world.collect(1100.0)
    assert world.plan.elements_kept(place, port4, place.zombies.of(ONE)) == 4
    world.observe("www.example.com", ONE, now=1100.0)
    assert world.plan.elements_kept(place, port4, place.zombies.of(ONE)) == 0


def test_a_shared_set_is_used_and_wanted_only_by_the_rules_that_name_it():
    world = World()
    world.observe("set.example.org", ONE)
    world.observe("any.example.org", ONE, TWO)
    assert [place.key for place in world.plan.users_of(HUB)] == ["default/ci"]
    assert (world.plan.is_wanted(HUB, ONE), world.plan.is_wanted(HUB, TWO)) == (True, False)


# What left


def collected(world, now):
    """Collect; return the transactions for exactly what left, acknowledged."""
    collector, gone, done = Collector(world.plan.caches), {}, False
    while not done:
        step = collector.step(now)
        finish(world.plan.departed(step.removed, gone))
        done = step.done
    written = []
    for deletes, adds in world.plan.review(list(gone), 1000):
        world.plan.kernel.acknowledged(deletes, adds)
        written += [(deletes, adds)] if deletes or adds else []
    return written


def test_what_a_collection_took_leaves_the_sets_unless_another_name_or_endpoint_wants_it():
    world = World(zombies_per_endpoint=0)
    for who, text, now in [("ci", "set.example.org", 1000.0), ("web", "set.example.org", 1050.0),
                           ("ci", "any.example.org", 1000.0), ("ci", "both.example.com", 1000.0),
                           ("ci", "www.example.com", 1050.0)]:  # fmt: skip
        world.apply(world.observe(text, ONE, who=who, now=now))
    [(deletes, adds)] = collected(world, 1061.5)
    assert said(deletes) == {
        "ep.default.ci.port4 93.184.216.34 . tcp . 22 set.example.org.",
        "ep.default.ci.addr4 93.184.216.34 any.example.org.",
        "hub 93.184.216.34 set.example.org.",
        "ep.default.ci.port4 93.184.216.34 . udp . 53 both.example.com.",
        "ep.default.ci.port4 93.184.216.34 . tcp . 80 both.example.com.",
        "ep.default.ci.port4 93.184.216.34 . tcp . 443 both.example.com.",
    }
    assert said(adds) == {
        "ep.default.ci.port4 93.184.216.34 . tcp . 80 www.example.com.",
        "ep.default.ci.port4 93.184.216.34 . tcp . 443 www.example.com.",
    }
    assert world.changes() == []


def test_a_zombie_keeps_its_elements_until_it_is_given_up():
    world = World(zombies_per_endpoint=10)
    world.apply(world.observe("any.example.org", ONE))
    assert collected(world, 1061.5) == []
    assert world.changes() == []
    passes = world.plan.caches.passes
    for _ in range(2):
        passes.complete(passes.begin(), 1070.0)
    [(deletes, _)] = collected(world, 1080.0)
    assert said(deletes) == {"ep.default.ci.addr4 93.184.216.34 any.example.org."}


# The user's own sets


HUB = SetSpec("inet", "fw4", "hub", 4, ports=False, ours=False)


def test_in_a_set_of_the_users_only_what_we_added_is_ever_deleted():
    world = World()
    world.apply(world.observe("set.example.org", ONE))
    assert world.found(HUB, {ONE: "set.example.org.", TWO: "by hand", PRIVATE: ""}) == (0, 0)
    world.collect(2000.0)
    deletes = [each for change in world.changes() for each in change[0] if each.spec == HUB]
    assert [each.key for each in deletes] == [ONE]


def test_an_element_that_the_user_had_there_first_is_never_deleted():
    world = World()
    world.apply(world.observe("set.example.org", ONE))
    world.found(HUB, {ONE: "by hand"})
    assert {each.spec for each in world.lacking("set.example.org", ONE)} == {HUB}
    world.collect(2000.0)
    assert [each for change in world.changes() for each in change[0] if each.spec == HUB] == []


def test_what_was_asked_for_in_a_set_of_the_users_is_ours_whatever_became_of_the_request():
    world = World()
    lost = world.observe("set.example.org", ONE)
    world.plan.kernel.claim(lost)
    world.apply(world.observe("set.example.org", TWO))
    world.collect(2000.0)
    world.changes()  # the deletion of TWO is sent, and fails
    world.found(HUB, {ONE: "set.example.org.", TWO: "set.example.org."})
    deletes = [each for change in world.changes() for each in change[0] if each.spec == HUB]
    assert {each.key for each in deletes} == {ONE, TWO}


# Policy


def test_cached_names_are_picked_up_by_a_new_policy():
    world = World()
    world.observe("one.lookup.test", ONE)
    world.swap(POLICY + '  - {pattern: "*.lookup.test", ports: [443/TCP]}\n')
    assert world.changes() == []
    world.swap(POLICY.replace("name: plain.example.net", 'pattern: "*.lookup.test"'))
    [(_, adds)] = world.changes()
    assert said(adds) == {"ep.default.ci.port4 93.184.216.34 . tcp . 443 one.lookup.test."}


def test_a_name_that_lost_its_grant_keeps_nothing():
    world = World()
    world.apply(world.observe("any.example.org", ONE))
    world.observe("any.example.org", ONE)
    world.swap(POLICY.replace("name: any.example.org", "name: other.example.org"))
    [(deletes, adds)] = world.changes()
    assert said(deletes) == {"ep.default.ci.addr4 93.184.216.34 any.example.org."}
    assert adds == []


def test_after_a_swap_nothing_is_open_by_the_old_policy():
    world = World()
    world.apply(world.observe("www.example.com", ONE))
    view, name = world.view(), from_text("www.example.com")
    old = view.verdict(name).grants
    world.observe("www.example.com", ONE)
    assert old.open["default/ci"] == {ONE}
    world.swap(POLICY.replace("443/TCP]}", "8443/TCP]}"))
    assert old.open == {}
    assert "8443" in " ".join(said(world.observe("www.example.com", ONE)))


def test_an_endpoint_that_is_gone_takes_its_cache_and_its_elements_with_it():
    world = World()
    view, name = world.view("web"), from_text("www.example.com")
    world.apply(world.observe("www.example.com", ONE, who="web"))
    endpoints = ENDPOINTS.partition("---")[0] + "---"
    world.swap(POLICY.replace(ENDPOINTS, endpoints))
    assert list(world.plan.caches.endpoints) == ["default/host", "default/ci"]
    [(deletes, adds)] = world.changes()
    assert said(deletes) == {"ep.default.web.port4 93.184.216.34 . tcp . 443 www.example.com."}
    assert adds == []
    assert deletes[0].spec not in world.plan.kernel.required
    assert world.plan.observe(view, view.verdict(name).grants, name, (ONE,), 0, 1000.0) == ()
    world.found(deletes[0].spec, {})
    assert deletes[0].spec not in world.plan.kernel.applied


def added(world, endpoint):
    """Put an endpoint in force beside the others, under the same policy."""
    table = world.endpoints.beside([endpoint])
    world.plan.enforce(InForce(world.policy, table))
    return table


def test_an_endpoint_that_is_added_leaves_everything_as_it_was():
    world = World()
    world.apply(world.observe("www.example.com", ONE))
    world.observe("www.example.com", ONE)
    edition, place = world.plan.edition, world.plan.places["default/ci"]
    added(world, Endpoint("default", "new", {"app": "ci"}, (ip_network("192.0.2.30"),)))
    assert (world.plan.edition, world.plan.places["default/ci"]) == (edition, place)
    assert len(world.plan.opened) == 1
    assert endpoint_set(OURS, "default/new", 4, ports=True) in world.plan.kernel.required
    world.plan.enforce(InForce(world.policy, world.endpoints))
    assert world.plan.edition == edition + 1
    assert len(world.plan.opened) == 1


def test_other_permitted_ranges_are_new_rules():
    world = World()
    edition = world.plan.edition
    world.plan.enforce(InForce(world.policy, world.endpoints, private=(ip_network("10.0.0.0/8"),)))
    assert world.plan.edition == edition + 1


def test_a_walk_skips_the_names_of_an_endpoint_that_was_removed_meanwhile():
    for returns in (False, True):
        world = World(names_per_endpoint=1_000)
        for number in range(plan_module.STEP):
            world.observe(f"n{number}.example.com", bytes((93, 0, 0, number)))
        transactions = world.plan.additions(["default/ci"], 1000)
        next(transactions)
        world.swap(POLICY.replace("name: ci, labels", "name: other, labels"))
        if returns:
            world.swap(POLICY)
        assert [adds for _, adds in transactions if adds] == []


def test_an_answer_for_an_endpoint_that_is_gone_opens_nothing():
    world, name = World(), from_text("www.example.com")
    view = world.view()
    world.observe("www.example.com", TWO)
    world.swap(POLICY.replace("name: ci, labels", "name: other, labels"))
    assert world.plan.observe_for(view, [(view.grants(name), name)], (ONE,), 0, 1000.0) == ()
    assert collected(world, 2000.0) == []


# Start


def test_what_a_set_holds_at_the_start_is_learned_if_the_policy_still_grants_it():
    world = World()
    spec = SetSpec(*OURS, "ep.default.ci.port4", 4, ports=True, ours=True)
    content = {
        key_of(ONE, 6, 443): "www.example.com.",
        key_of(TWO, 6, 22): "www.example.com.",
        key_of(address("93.184.216.36"), 6, 443): "gone.example.net.",
        key_of(address("93.184.216.37"), 6, 443): "not a name",
        key_of(address("93.184.216.38"), 6, 443): "",
        key_of(PRIVATE, 6, 443): "www.example.com.",
        key_of(address("93.184.216.39"), 6, 80): r"a\.b.example.com.",
    }
    finish(world.plan.adopt(spec, content, 1000.0))
    world.found(spec, content)
    [zombie] = world.plan.caches.zombies["default/ci"]
    assert (zombie.address, list(zombie.names)) == (ONE, [from_text("www.example.com")])
    assert [*world.plan.caches.zombies["default/web"]] == []
    assert len(world.plan.caches.of("default/ci")) == 0
    [(deletes, none), (nothing, adds)] = world.changes()
    assert (none, nothing) == ([], [])
    assert {each.key for each in deletes} == content.keys() - {key_of(ONE, 6, 443)}
    assert said(adds) == {"ep.default.ci.port4 93.184.216.34 . tcp . 80 www.example.com."}


def test_what_another_instance_has_just_learned_has_a_lease():
    world = World(zombies_per_endpoint=10)
    spec = SetSpec(*OURS, "ep.default.ci.port4", 4, ports=True, ours=True)
    content = {key_of(ONE, 6, 443): "www.example.com."}
    finish(world.plan.adopt(spec, content, 1000.0, fresh=True))
    assert [*world.plan.caches.zombies["default/ci"]] == []
    [((name, found), lookup)] = leases(world.plan.caches.of("default/ci")).items()
    assert (name, found, lookup.expiry) == (from_text("www.example.com"), ONE, 1060.0)  # the least TTL here


def test_what_the_caches_know_at_the_start_becomes_no_zombie():
    world = World(zombies_per_endpoint=10)
    [element] = world.observe("any.example.org", ONE)
    finish(world.plan.adopt(element.spec, {ONE: element.name}, 1000.0))
    assert [*world.plan.caches.zombies["default/ci"]] == []


def test_what_an_earlier_process_left_in_sets_that_nothing_names_any_more_goes():
    world = World()
    old = SetSpec("inet", "fw4", "old", 4, ports=False, ours=False)
    gone = SetSpec(*OURS, "ep.default.gone.addr4", 4, ports=False, ours=True)
    world.plan.kernel.restore([(old, ONE, "www.example.com."), (HUB, TWO, "set.example.org.")], [gone, HUB])
    assert {old, gone, HUB} <= set(world.plan.kernel.sets())
    assert set(world.plan.kernel.claims()) == {(old, ONE, "www.example.com."), (HUB, TWO, "set.example.org.")}
    world.found(old, {ONE: "www.example.com.", TWO: "by hand"})
    world.found(gone, {ONE: "any.example.org."})
    [(deletes, adds)] = world.write()
    assert {(each.spec, each.key) for each in deletes} == {(old, ONE), (gone, ONE)}
    assert adds == []
    for spec in (old, gone):
        world.found(spec, {})
    assert not {old, gone} & set(world.plan.kernel.sets())


def test_long_jobs_on_many_elements_work_in_steps():
    world = World(addresses_per_name=1_000)
    many = [bytes((93, 0, *divmod(number, 256))) for number in range(3 * plan_module.STEP)]
    elements = world.observe("any.example.org", *many)
    world.apply(elements)
    name, plan = from_text("any.example.org"), world.plan
    jobs = [
        plan.adopt(elements[0].spec, dict.fromkeys(many, "any.example.org."), 1000.0),
        plan.departed({"default/ci": [Gone(name, each, "idle") for each in many]}, {}),
        plan.wanted({}),
    ]
    # `departed` also looks for each address in each shared set.
    assert [len(list(job)) for job in jobs] == [3, 3 * (1 + len(plan.shared_sets())), 3]
    assert len(list(plan.review(plan.kernel.elements(), 1000))) == 3
    assert len(list(plan.additions(plan.places, 1000))) == 4


def test_a_shared_set_teaches_nothing_by_itself():
    world = World()
    shared = SetSpec(*OURS, "github4", 4, ports=False, ours=True)
    finish(world.plan.adopt(shared, {ONE: "set.example.org."}, 1000.0))
    assert world.wanted() == {}


# Everything together


NAMES = ["www.example.com", "both.example.com", "any.example.org", "set.example.org", "one.lookup.test"]
POOL = [ONE, TWO, SIX, PRIVATE]
STEPS = st.one_of(
    st.tuples(
        st.just("observe"),
        st.sampled_from(NAMES),
        st.lists(st.sampled_from(POOL), min_size=1, max_size=3),
        st.sampled_from(["ci", "web"]),
    ),
    st.tuples(st.just("acknowledge"), st.integers(0, 5)),
    st.tuples(st.sampled_from(["write", "half", "doubt", "swap", "expire", "look"])),
    st.tuples(st.just("found"), st.integers(0, 15), st.sets(st.integers(0, 9)), st.booleans()),
    st.tuples(st.just("forget"), st.integers(0, 15)),
)


class Model(SimpleNamespace):
    """A plan beside a model of what a kernel has told it."""

    def __init__(self):
        super().__init__(
            world=World(zombies_per_endpoint=3),
            asked=[],
            now=1000.0,
            texts=[POLICY, POLICY.replace("443/TCP", "8443/TCP")],
        )

    def observe(self, text, addresses, who):
        lacking = self.world.observe(text, *addresses, who=who, now=self.now)
        every = self.world.opens(text, *addresses, who=who)
        assert set(lacking) == (set(every) if self.world.plan.kernel.lacking(every) else set())
        self.asked += lacking

    def acknowledge(self, number):
        taken, self.asked = self.asked[:number], self.asked[number:]
        self.world.plan.kernel.acknowledged((), taken)

    def write(self):
        """A whole walk: one element at a time asks the same as all together."""
        self.world.write()
        applied = {spec: content for spec, content in self.world.plan.kernel.applied.items() if content}
        assert applied == self.world.wanted()
        assert self.world.plan.kernel.in_doubt() == 0

    def half(self):
        """A walk whose first transaction is sent, and no more."""
        next(self.world.plan.changes(2), None)

    def look(self):
        """Two passes that see no connection."""
        passes = self.world.plan.caches.passes
        for _ in range(2):
            passes.complete(passes.begin(), self.now)

    def doubt(self):
        self.world.plan.kernel.doubt()

    def swap(self):
        self.asked = []
        self.texts.reverse()
        self.world.swap(self.texts[0])

    def expire(self):
        self.now += 100.0
        self.world.collect(self.now)

    def found(self, place, kept, certain):
        specs = tuple(self.world.plan.kernel.required)
        spec = specs[place % len(specs)]
        content = self.world.plan.kernel.applied.get(spec, {}) | self.world.plan.kernel.doubted.get(spec, {})
        kept = {key: name for n, (key, name) in enumerate(content.items()) if n in kept}
        self.world.found(spec, kept, certain=certain)

    def forget(self, place):
        specs = tuple(self.world.plan.kernel.required)
        self.world.plan.kernel.forget(specs[place % len(specs)])

    def check(self):
        """Whatever is open has every element applied."""
        plan = self.world.plan
        for who in ("ci", "web"):
            view = self.world.view(who)
            for text in NAMES:
                grants = view.verdict(from_text(text)).grants
                for one in grants.open.get(view.endpoint.key, ()):
                    for each in self.world.opens(text, one, who=who):
                        assert each.key in plan.kernel.applied[each.spec]
        memo = plan.opened._holders.values()
        assert len(plan.opened) == sum(len(each) if isinstance(each, list) else 1 for each in memo)
        assert not any(
            content.keys() & plan.kernel.doubted.get(s, {}).keys()
            for s, content in plan.kernel.applied.items()
        )


@given(st.lists(STEPS, max_size=30))
def test_nothing_is_open_that_is_not_applied_whatever_happens(steps):
    model = Model()
    for verb, *arguments in steps:
        getattr(model, verb)(*arguments)
        model.check()


@pytest.mark.parametrize("cnames", [(), ("tail.example.net",)])
def test_the_hot_path_leaves_the_plan_as_it_is(cnames):
    world = World()
    for _ in range(2):
        world.apply(world.observe("www.example.com", ONE, TWO, cnames=cnames))
    before = (world.plan.kernel.applied, dict(world.plan.opened._holders), world.wanted())
    assert world.observe("www.example.com", TWO, ONE, cnames=cnames, now=1001.0) == ()
    assert (world.plan.kernel.applied, dict(world.plan.opened._holders), world.wanted()) == before
