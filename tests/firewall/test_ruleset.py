from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address, ip_network
from itertools import product

import pytest
from helpers.router.firewall_world import endpoint, force
from hypothesis import example, given
from hypothesis import strategies as st

from dnsproxy.firewall import ruleset
from dnsproxy.firewall.assembly import wanted
from dnsproxy.firewall.chains import DROP, Chain, Hook, Lookup, Verdict
from dnsproxy.firewall.common import STRANGER
from dnsproxy.firewall.maps import CLIENTS, DNS_MAPS, MACS, disjoint, key_text, network_sets, owned
from dnsproxy.firewall.ruleset import Firewall
from dnsproxy.firewall.settings import Settings
from dnsproxy.firewall.transactions import changes, differences, stages
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.rules.peers import Access, Peers
from dnsproxy.rules.ports import EVERY_PORT
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.grants import TimedGrant

INSIDE = Settings(inside=("br0", "veth*"), port=5353)
NOTHING = Firewall(INSIDE.table)
TV = endpoint("tv", "10.0.0.10", macs=["02:00:00:00:00:10"])
CI = endpoint("ci", "10.0.1.0/24", "fd00:1::/64")
REST = endpoint("rest", "0.0.0.0/0", "::/0")


def leading(found):
    """Return the elements of the maps to endpoints as text -> chain."""
    return {
        key_text(name, key): chain
        for name, elements in found.maps.items()
        if name not in DNS_MAPS.values()
        for key, chain in elements.items()
    }


def to(*networks, without=(), ports=EVERY_PORT):
    """Return access to networks, each without the exceptions that are inside."""
    known = [ip_network(each) for each in networks]
    excepted = [ip_network(each) for each in without]
    inside = {each: tuple(one for one in excepted if one.version == each.version) for each in known}
    return Access(None, ports, Peers(networks=tuple(inside.items())))


# --- What is wanted ---


def test_without_settings_there_is_no_firewall():
    assert wanted(force(TV), Settings()) == NOTHING


def test_addresses_and_macs_lead_to_the_chain_of_their_endpoint():
    assert leading(wanted(force(TV, CI), INSIDE)) == {
        "02:00:00:00:00:10": "ep.default/tv",
        "10.0.0.10": "ep.default/tv",
        "10.0.1.0/24": "ep.default/ci",
        "fd00:1::/64": "ep.default/ci",
    }


def test_the_rest_of_the_network_is_what_no_longer_prefix_has():
    assert leading(wanted(force(TV, REST), INSIDE)) == {
        "02:00:00:00:00:10": "ep.default/tv",
        "0.0.0.0-10.0.0.9": "ep.default/rest",
        "10.0.0.10": "ep.default/tv",
        "10.0.0.11-255.255.255.255": "ep.default/rest",
        "::/0": "ep.default/rest",
    }


networks = st.integers(0, 8).flatmap(
    lambda bits: st.integers(0, (1 << bits) - 1).map(lambda n: ip_network((n << 32 - bits, bits)))
)


@given(st.sets(networks, min_size=1, max_size=12))
def test_each_address_belongs_to_the_longest_prefix_that_has_it(prefixes):
    found = disjoint(owned(prefix, str(prefix)) for prefix in prefixes)
    for first_octet in range(256):
        address = ip_address(first_octet << 24)
        owners = [chain for (first, after), chain in found.items()
                  if first <= address.packed and (not after or address.packed < after)]  # fmt: skip
        around = [prefix for prefix in prefixes if address in prefix]
        assert owners == ([str(max(around, key=lambda prefix: prefix.prefixlen))] if around else [])


@pytest.mark.parametrize(
    ("networks", "without", "ranges"),
    [
        (["10.0.0.0/8"], [], ["10.0.0.0/8"]),
        (["10.0.0.0/8"], ["10.1.0.0/16"], ["10.0.0.0/16", "10.2.0.0-10.255.255.255"]),
        (["0.0.0.0/0"], ["0.0.0.0/1"], ["128.0.0.0/1"]),
        (["0.0.0.0/1", "128.0.0.0/1", "10.0.0.0/8"], [], ["0.0.0.0/0"]),
        (["192.0.2.1", "192.0.2.2", "192.0.2.7"], [], ["192.0.2.1-192.0.2.2", "192.0.2.7"]),
        (["10.0.0.0/8"], ["10.0.0.0/8"], []),
        (["fd00::/8", "::/0"], [], ["::/0"]),
    ],
)
def test_networks_become_ranges_that_do_not_touch(networks, without, ranges):
    found = network_sets(to(*networks, without=without).peers)
    assert [key_text(name, key) for name, keys in found.items() for key in keys] == ranges


def test_endpoints_with_the_same_networks_share_one_set():
    found = wanted(force(TV, CI, restricted=["tv"], denied=(to("10.0.0.0/8", "fd00::/8"),)), INSIDE)
    assert len(found.maps.keys() - wanted(force(TV, CI), INSIDE).maps.keys()) == 2


def test_only_restricted_endpoints_have_sets():
    found = wanted(force(TV, CI, restricted=["ci"]), INSIDE)
    names = {name: ruleset.sets_of(found.table, name, chain) for name, chain in found.chains.items()}
    assert {name: [spec.name for spec in specs] for name, specs in names.items() if specs} == {
        "ep.default/ci": [
            "ep.default.ci.addr4", "ep.default.ci.port4", "ep.default.ci.addr6", "ep.default.ci.port6",
        ]
    }  # fmt: skip


def test_the_proxy_passes_before_the_host_is_looked_up():
    found = wanted(force(), Settings(host=True, cgroup="/system.slice/dnsproxy.service"))
    text = ruleset.text(found)
    ours = 'socket cgroupv2 level 2 "system.slice/dnsproxy.service"'
    assert text.index(f"{ours} accept") < text.index("goto ep.default/host")
    assert text.rindex(f"{ours} accept") < text.index("udp dport 53 redirect")
    assert "dnsproxy/forward" not in text


def test_a_router_needs_no_control_groups_which_linux_5_10_cannot_match():
    assert "cgroup" not in ruleset.text(wanted(force(TV, CI, restricted=["ci"]), INSIDE))


def test_the_text_shows_who_leads_where():
    text = ruleset.text(wanted(force(TV, CI, restricted=["ci"]), INSIDE))
    assert "elements = { 02:00:00:00:00:10 : goto ep.default/tv }" in text
    assert '\t\tiifname "veth*" goto dnsproxy/clients\n' in text
    assert "\tset ep.default.ci.port6 {\n\t\ttype ipv6_addr . inet_proto . inet_service\n\t}\n" in text


# --- One firewall after the other ---

POLICIES = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: a}
spec: {endpointSelector: {matchLabels: {app: a}}, allow: ["*.example.com:443/TCP", {address: 10.0.0.0/8}]}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: b}
spec: {endpointSelector: {matchLabels: {app: b}}, allow: [{address: 10.0.0.0/8}, {address: "fd00::/8"}]}
"""
PREFIXES = [("10.0.0.1",), ("10.0.0.0/24", "fd00::1"), ("10.0.0.7", "10.0.0.4/30"), ("::/0",), ()]
clients = st.builds(
    lambda name, app, prefixes, macs: Endpoint(
        "default", name, {"app": app}, tuple(map(ip_network, prefixes)), macs=macs
    ),
    st.sampled_from(["one", "two", "three"]),
    st.sampled_from("abc"),
    st.sampled_from(PREFIXES),
    st.sampled_from([(), (bytes(6),)]),
)
STEPS = st.one_of(
    st.tuples(st.just("add"), clients),
    st.tuples(st.just("remove"), st.integers(0, 3)),
    st.tuples(st.just("grant"), st.sampled_from([None, "default/one", "default/two"])),
    st.tuples(st.just("reload"), st.sampled_from([POLICIES, POLICIES.replace("app: b", "app: c"), ""])),
)


@given(st.lists(STEPS, max_size=12))
def test_a_firewall_made_from_the_last_one_is_the_one_made_from_nothing(steps):
    declared, policy = load([("a.yaml", POLICIES)])
    added, last = [], None
    for number, (step, value) in enumerate(steps):
        if step == "add":
            added = [each for each in added if each.name != value.name] + [value]
        elif step == "remove":
            added = added[:value] + added[value + 1 :]
        elif step == "grant":
            timed = TimedGrant(number, value, "api.test", None, "", 1000 + number, 0.0, 0.0).for_policy()
            policy.grant({value: (timed,)} if number % 3 else {})
        else:
            declared, policy = load([("a.yaml", value)])
        rules = InForce(policy, declared.beside(added))
        last = wanted(rules, INSIDE, last)
        assert last == wanted(rules, INSIDE)


def test_an_endpoint_that_stays_is_not_worked_out_again():
    rules = force(TV, CI, restricted=["tv"])
    before = wanted(rules, INSIDE)
    after = wanted(replace(rules, endpoints=rules.endpoints.beside([REST])), INSIDE, before)
    assert after.shares[TV] is before.shares[TV]
    assert after.chains.keys() - before.chains.keys() == {"ep.default/rest"}


# --- From what is there to what is wanted ---


def named(chain):
    """Return the chains that the rules of a chain lead to, and the maps that they look into."""
    statements = [each for rule in chain.rules for each in rule]
    maps = {each.name for each in statements if isinstance(each, Lookup) and not each.name.startswith("ep.")}
    return maps | {
        each.chain.format(chain.endpoint) for each in statements if isinstance(each, Verdict) and each.chain
    }


def applied(there, goal, change):
    """Return what is there after a change, and check that the kernel would take its parts in their order."""
    chains = {name: chain for name, chain in there.chains.items() if name not in change.unhooked}
    assert len(change.unhooked) + len(chains) == len(there.chains)
    maps = {name: dict(elements) for name, elements in there.maps.items()}
    maps.update((name, {}) for name in change.made)
    for name, key in change.unmapped:
        del maps[name][key]
    chains.update((name, goal.chains[name]) for name in change.filled)
    assert all(named(chain) <= chains.keys() | maps.keys() for chain in chains.values()), (
        "the kernel refuses a rule"
    )
    for name, key in change.mapped:
        assert key not in maps[name], "the kernel refuses a key twice"
        assert goal.maps[name][key] in {"", *chains}, "the kernel refuses an element that leads to nothing"
        assert goal.maps[name][key] in {"", *there.chains}, "a packet on its way finds the new chain empty"
        maps[name][key] = goal.maps[name][key]
    for name in change.removed:
        assert not any(name in elements.values() for elements in maps.values()), "the kernel says: busy"
        was_in_use = any(name in elements.values() for elements in there.maps.values())
        assert not was_in_use, "a packet on its way finds the old chain empty"
        del chains[name]
    for name in change.unmade:
        del maps[name]
    assert all(named(chain) <= chains.keys() | maps.keys() for chain in chains.values()), (
        "the kernel says: busy"
    )
    return Firewall(there.table, chains, maps)


some = st.lists(
    st.sampled_from([TV, CI, REST, endpoint("one", "10.0.1.7"), endpoint("two", "10.0.1.7/32")]), unique=True
)
walls = st.builds(
    lambda found, restricted, inside, opened: wanted(
        force(*{each.prefixes: each for each in found}.values(), restricted=restricted, opened=tuple(opened)),
        Settings(inside=inside),
    ),
    some,
    st.sets(st.sampled_from(["tv", "ci", "rest", "host"])),
    st.sampled_from([(), ("br0",), ("br0", "br1")]),
    st.sets(st.sampled_from([to("10.0.0.0/8"), to("192.0.2.0/24"), to("fd00::/8")])),
)


@given(walls, walls, st.integers(1, 3))
def test_changes_lead_from_any_firewall_to_any_other(there, goal, size):
    for change in changes(there, goal, size):
        assert any(change)
        there = applied(there, goal, change)
    assert there == goal
    assert differences(there, goal) == []


@given(walls, walls, st.integers(1, 3))
@example(wanted(force(endpoint("ci", "10.9.0.1")), INSIDE), wanted(force(CI, restricted=["ci"]), INSIDE), 3)
def test_with_the_detour_no_chain_changes_while_it_has_a_client_that_comes_or_goes(there, goal, size):
    for step in stages(there, goal):
        for change in changes(there, step, size):
            before, there = there, applied(there, step, change)
            for chain, name in product(change.filled, CLIENTS.values()):
                clients = [
                    {key for key, to in wall.maps[name].items() if to == chain}
                    for wall in (before, there, step)
                ]
                assert not (clients[0] or clients[1]) or clients[0] == clients[1] == clients[2]
    assert there == goal


@pytest.mark.parametrize("is_retry", [False, True])
@pytest.mark.parametrize(
    ("address", "mac"), [("10.0.0.11", "02:00:00:00:00:10"), ("10.0.0.10", "02:00:00:00:00:11")]
)
def test_strangers_get_no_reset_while_a_map_of_ranges_changes(address, mac, is_retry):
    def drops_silently(wall):
        return any(DROP in rule for rule in wall.chains[STRANGER].rules)

    there = wanted(force(TV), INSIDE)
    goal = wanted(force(endpoint("tv", address, macs=[mac]), restricted=["tv"]), INSIDE)
    if is_retry:  # What an interrupted edit has left is read back as a chain without rules.
        there = replace(there, chains={**there.chains, STRANGER: Chain(())})
    around_changes = set()
    for stage in stages(there, goal):
        for change in changes(there, stage):
            before, there = there, applied(there, stage, change)
            if before.maps[CLIENTS[4]] != there.maps[CLIENTS[4]]:
                around_changes.add((drops_silently(before), drops_silently(there)))
    assert around_changes == {(True, True)}
    assert not drops_silently(there)


def test_no_change_is_no_transaction():
    found = wanted(force(TV), INSIDE)
    assert list(changes(found, wanted(force(TV), INSIDE))) == []


def test_one_more_endpoint_gets_its_chain_and_then_its_addresses():
    before, after = wanted(force(TV), INSIDE), wanted(force(TV, CI), INSIDE)
    preparation, switch = changes(before, after)
    assert preparation.filled == ["ep.default/ci"]
    assert [name for name, _ in switch.mapped] == [*CLIENTS.values(), *map(DNS_MAPS.get, CLIENTS.values())]
    assert not any((switch.unhooked, switch.unmapped, switch.filled, switch.removed))


def test_many_endpoints_are_made_before_anything_leads_to_them():
    many = [endpoint(f"n{n}", f"10.0.0.{n}") for n in range(10)]
    first, *_, last = changes(NOTHING, wanted(force(*many), INSIDE), 4)
    assert not first.mapped
    assert len(last.mapped) == 2 * 10
    assert "dnsproxy/forward" in last.filled


def test_a_hook_that_changes_means_another_chain():
    goal = wanted(force(), INSIDE)
    old = goal.chains["dnsproxy/forward"]._replace(hook=Hook("filter", "forward", -7))
    (change,) = changes(Firewall(goal.table, {**goal.chains, "dnsproxy/forward": old}, goal.maps), goal)
    assert change.unhooked == change.filled == ["dnsproxy/forward"]


def test_differences_are_told_in_words():
    goal = wanted(force(TV), INSIDE)
    chains = {name: chain for name, chain in goal.chains.items() if name != "dnsproxy/forward"}
    chains["ep.default/tv"] = chains["dnsproxy/forged"]
    maps = {**goal.maps, MACS: {}, CLIENTS[6]: {(bytes(16), b""): "ep.default/tv"}}
    assert differences(Firewall(goal.table, chains, maps), goal) == [
        "clients reach every address outside: chain dnsproxy/forward is missing",
        "default/tv may not be restricted as its policy says: chain ep.default/tv has unexpected rules",
        "02:00:00:00:00:10 is not assigned to default/tv",
        "::/0 is wrongly assigned to default/tv",
    ]


def test_a_half_filled_set_is_completed_before_a_rule_names_it():
    denial = to("192.0.2.1", "192.0.2.9")
    before, goal = wanted(force(TV, CI), INSIDE), wanted(force(TV, CI, denied=(denial,)), INSIDE)
    (name,) = goal.maps.keys() - before.maps.keys()
    there = replace(before, maps={**before.maps, name: {}})
    for change in changes(there, goal, 1):
        there = applied(there, goal, change)
        assert not change.filled or there.maps[name] == goal.maps[name]
