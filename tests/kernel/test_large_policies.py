"""Policies of any size are enforced by the kernel, or refused by `check`."""

import random
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest
from helpers.router.embedded_router import WWW, allowing, policy_text, statements, with_daemon

from dnsproxy.firewall import capacity
from dnsproxy.namemanager.elements import SET_SIZE
from dnsproxy.rules.groups import Group, Kind
from dnsproxy.rules.peers import Access, Peers
from dnsproxy.rules.ports import EVERY_PORT, MAX_RANGE, PortRange

pytestmark = pytest.mark.kernel

FIRST = {4: ip_address("20.0.0.0"), 6: ip_address("2a00::")}
# Rules in a policy, and networks and ports in a rule. Each endpoint gets three such policies.
SHAPES = [(1, 2, 120), (300, 1, 1), (20, 4, 4), (1, 1500, 40), (6, 3, 2)]
LARGEST_SHAPES = [(1, 80_000, 2), (15_000, 1, 1), (1, 2, 30_000), (300, 60, 60), (2_500, 12, 12)]


class RandomRule:
    """Networks and ports from ranges so narrow that many rules overlap."""

    def __init__(self, rng, shape):
        rules, networks, ports = shape
        self.denies = rng.random() < 0.3
        self.networks = [self.network(rng, 16 * rules * networks) for _ in range(networks)]
        starts = (1000 + rng.randrange(min(60_000, 4 * rules * ports)) for _ in range(ports))
        self.ports = [
            (rng.choice(["TCP", "UDP", "ANY"]), start, start + rng.choice([0, 0, 1, 9, 40]))
            for start in starts
        ]

    @staticmethod
    def network(rng, spread):
        address = FIRST[rng.choice([4, 6])] + rng.randrange(spread)
        return ip_network((address, address.max_prefixlen - rng.choice([0, 0, 0, 2, 5])), strict=False)

    def written(self):
        ports = [
            {"protocol": protocol, "port": str(first), "endPort": last}
            for protocol, first, last in self.ports
        ]
        lists = [{"ports": ports[at : at + 40]} for at in range(0, len(ports), 40)]
        return {"toCIDR": list(map(str, self.networks)), "toPorts": lists}

    def packet_near(self, rng):
        network, (_, first, last) = rng.choice(self.networks), rng.choice(self.ports)
        address = rng.choice([network[0], network[-1]] * 3 + [network[0] - 1, network[-1] + 1])
        return address, rng.choice([first, last] * 3 + [first - 1, last + 1]), rng.choice(["TCP", "UDP"])

    def has(self, address, port, protocol):
        has_port = any(own in (protocol, "ANY") and first <= port <= last for own, first, last in self.ports)
        return has_port and any(address in network for network in self.networks)


@pytest.mark.parametrize(
    "shape", [*SHAPES, *(pytest.param(shape, marks=pytest.mark.deep) for shape in LARGEST_SHAPES)], ids=str
)
@with_daemon
async def test_random_policies_are_enforced_or_refused_by_check(router, shape):
    rng = random.Random(str(shape))
    policies = [[RandomRule(rng, shape) for _ in range(shape[0])] for _ in range(3)]
    policies[0][0].denies = False
    texts = (
        policy_text(
            "tenant",
            f"policy{number}",
            egress=[rule.written() for rule in rules if not rule.denies],
            egressDeny=[rule.written() for rule in rules if rule.denies],
        )
        for number, rules in enumerate(policies)
    )
    await router.publish(statements(*texts))
    await router.assert_bystander_is_served()
    manager, force = router.proxy.manager, router.proxy.rules.force
    refused = bool(capacity.oversized(force.policy, [router.tenant], firewall=True))
    assert list(manager.governor.closed) == ["default/tenant"] * refused
    assert await manager.governor.firewall.check(force) == []
    rules, verdicts = [rule for rules in policies for rule in rules], set()
    for _ in range(100):
        address, port, protocol = rng.choice(rules).packet_near(rng)
        denials = {rule.denies for rule in rules if rule.has(address, port, protocol)}
        allowed = denials == {False} and not refused
        assert router.reaches(str(address), port, protocol.lower()) == allowed, (address, port, protocol)
        verdicts.add(allowed)
    if shape in SHAPES:
        assert verdicts == {True, False}
        router.assert_saved_ruleset_loads()


@pytest.mark.parametrize("is_beyond", [False, True], ids=["at the limit", "beyond it"])
@with_daemon
async def test_the_ports_of_a_name_are_enforced_or_refused_by_check(router, is_beyond):
    last = SET_SIZE // 2 + is_beyond  # each port counts for TCP and for UDP
    starts = range(1, last + 1, MAX_RANGE)
    await router.publish(
        allowing(*(f"www.test:{first}-{min(first + MAX_RANGE - 1, last)}" for first in starts))
    )
    problems = capacity.oversized(router.proxy.rules.force.policy, [router.tenant], firewall=True)
    assert len(problems) == is_beyond
    assert await router.resolve("www.test") == ("SERVFAIL" if is_beyond else WWW)
    await router.assert_bystander_is_served()
    if not is_beyond:
        assert [router.reaches(WWW, port) for port in (1, last, last + 1)] == [True, True, False]


@with_daemon
async def test_more_entries_make_no_more_rules(router):
    counts = []
    for size in (10, 700):
        services = (f"{FIRST[4] + 2 * number}:{1000 + number}" for number in range(size))
        dns_servers = (f"{FIRST[4] + 2 * number}:53" for number in range(size))
        await router.publish(allowing(*services, *dns_servers))
        counts.append(len(router.listed("rule")))
    assert counts[0] == counts[1]


@with_daemon
async def test_an_entry_of_a_long_list_counts_before_dnat_too(router):
    router.namespace.run(
        "nft",
        "table ip publish { chain prerouting { type nat hook prerouting priority dstnat;"
        " ip daddr 20.0.0.0/24 meta l4proto udp dnat to 21.0.0.1:80; }; }",
    )
    await router.publish(allowing(*(f"20.0.0.{number}:{1000 + number}" for number in range(1, 20))))
    assert router.reaches("20.0.0.7", 1007, "udp")
    assert not router.reaches("20.0.0.7", 1008, "udp")


def with_groups(opened=(), denied=()):
    """Return a policy for pairs of a group and ports, as a cluster has them."""
    (statement,) = allowing("30.0.0.0/8")
    rule = statement.opened[0].rule
    opened, denied = (
        [Access(rule, ports, Peers(groups=(group,))) for group, ports in pairs] for pairs in (opened, denied)
    )
    return [replace(statement, opened=statement.opened + opened, denials=denied)]


@with_daemon
async def test_a_chain_for_hundreds_of_groups_comes_and_goes(router):
    await router.publish(with_groups())
    chains = len(router.listed("chain"))
    groups = [
        Group(f"g{number}", "", members=frozenset([(FIRST[4] + number).packed])) for number in range(300)
    ]
    opened = [(group, EVERY_PORT) for group in groups]
    denied = [(group, (PortRange(6, 1000 + number, 1000 + number),)) for number, group in enumerate(groups)]
    await router.publish(with_groups(opened, denied), groups=groups)
    for number in (1, 150, 299):
        assert router.reaches(str(FIRST[4] + number))
        assert not router.reaches(str(FIRST[4] + number), 1000 + number)
    assert not router.reaches(str(FIRST[4] + 300))
    await router.publish(with_groups())
    assert not router.reaches("20.0.0.1")
    assert len(router.listed("chain")) == chains


@with_daemon
async def test_an_exception_in_a_group_counts_for_its_own_family(router):
    exceptions = (ip_network("20.1.0.0/16"),)
    members = frozenset((ip_network(everything), exceptions) for everything in ("0.0.0.0/0", "::/0"))
    group = Group("both", "", Kind.NETWORKS, members)
    await router.publish(with_groups([(group, EVERY_PORT)]), groups=[group])
    assert router.reaches("20.0.0.1")
    assert router.reaches("1401::1")  # it begins with the same bits as the exception
    assert not router.reaches("20.1.0.1")
    await router.assert_bystander_is_served()


@with_daemon
async def test_a_long_block_list_is_replaced_at_once(router, monkeypatch):
    def block_list(first):
        return frozenset((ip_network(ip_address(first) + 2 * number), ()) for number in range(2500))

    group = Group("blocked", "", Kind.NETWORKS, block_list("30.1.0.0"))
    policies = with_groups(denied=[(group, EVERY_PORT)])
    await router.publish(policies, groups=[group])
    sets, seen = router.proxy.manager.writer.sets, set()
    transact = sets.transact

    async def transact_and_probe(requests):
        await transact(requests)
        seen.add(tuple(map(router.reaches, ("30.1.0.2", "30.1.19.0", "30.2.0.2", "30.2.19.0"))))

    monkeypatch.setattr(sets, "transact", transact_and_probe)
    group.members = block_list("30.2.0.0")
    await router.publish(policies, groups=[group])
    assert seen == {(False, False, True, True), (True, True, False, False)}
