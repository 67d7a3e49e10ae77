"""Which connections a change of the policies makes suspect, and what is kept of them."""

import random
import socket
from ipaddress import ip_address
from itertools import product

import pytest
import yaml
from helpers.engine.core import Core

from dnsproxy.daemon.ending import ended, stored
from dnsproxy.daemon.ending.losses import Losses
from dnsproxy.daemon.ending.withdrawals import Withdrawals
from dnsproxy.firewall.guard import key_of
from dnsproxy.linux.flows import Direction, Tracked

CLIENTS = {"one": "10.0.0.1", "two": "10.0.0.2", "stranger": "10.0.0.3"}
NAMES = [f"n{number}.test" for number in range(4)]
SERVERS = ["93.184.216.1", "93.184.216.2", "93.184.216.3", "2606:2800::1"]
PORTS = 22, 80, 443


def flow(client, server, port, protocol=socket.IPPROTO_TCP):
    original = Direction(protocol, ip_address(client).packed, 40_000, ip_address(server).packed, port)
    return Tracked(original, original.reversed(), mark=0, zone=b"")


def finish(steps):
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value


def random_policies(chance):
    """Return the ports of each name for some clients. None stands for all, and () for a denial."""
    choices = None, None, (80,), (80, 443), (443,), ()
    listed = [client for client in ("one", "two") if chance.random() < 0.85] or ["one"]
    return {client: {name: chance.choice(choices) for name in chance.sample(NAMES, 3)} for client in listed}


def as_text(policies):
    documents = []
    for client, names in policies.items():
        allow = ["always.test", *(name for name, ports in names.items() if ports is None)]
        allow += [f"{name}:{port}/TCP" for name, ports in names.items() for port in ports or ()]
        deny = [name for name, ports in names.items() if ports == ()]
        head = {"apiVersion": "dnsproxy/v1", "metadata": {"name": client, "labels": {"app": client}}}
        spec = {"endpointSelector": {"matchLabels": {"app": client}}, "allow": allow + deny, "deny": deny}
        documents.append(head | {"kind": "Endpoint", "spec": {"addresses": [CLIENTS[client]]}})
        documents.append(head | {"kind": "EgressPolicy", "spec": spec})
    return yaml.safe_dump_all(documents)


def ports_of(policies, client, name):
    ports = policies.get(client, {}).get(name, ())
    return set(PORTS if ports is None else ports)


@pytest.mark.parametrize("seed", range(40))
def test_a_connection_is_suspect_if_an_edit_has_closed_its_address_and_nothing_permits_it(seed):
    chance = random.Random(seed)
    policies = random_policies(chance)
    core = Core(as_text(policies))
    withdrawals, losses = Withdrawals(core.plan), Losses()
    learned, lost = set(), set()  # (client, name, server), and (client, server)

    def permits(client, server, port):
        names = (name for who, name, address in learned if (who, address) == (client, server))
        return any(port in ports_of(policies, client, name) for name in names)

    for _ in range(4):
        for client, name in product(policies, NAMES):
            if ports_of(policies, client, name) and chance.random() < 0.5:
                server = chance.choice(SERVERS)
                core.observe(name, ip_address(server).packed, who=client)
                learned.add((client, name, server))

        former, policies = policies, random_policies(chance)
        core.swap(as_text(policies))
        withdrawals.follow_rules()
        core.collect()  # This empties the cache of a removed endpoint.
        finish(losses.add(withdrawals.take()))
        for client, name, server in learned:
            if ports_of(former, client, name) - ports_of(policies, client, name):
                lost.add((client, server))
        learned = {row for row in learned if row[0] in policies}

        flows = {flow(CLIENTS[row[0]], *row[1:]): row for row in product(CLIENTS, SERVERS, PORTS)}
        suspects = {flows[each.flow] for each in finish(losses.suspects(core.plan, flows))}
        assert suspects == {
            (client, server, port)
            for client, server, port in flows.values()
            if not permits(client, server, port)
            and any(address == server and not permits(loser, server, port) for loser, address in lost)
        }


def test_losses_and_ended_connections_are_the_same_after_a_restart():
    core = Core(as_text({"one": {"n0.test": None}}))
    withdrawals, losses, flows = Withdrawals(core.plan), Losses(), ended.EndedFlows()
    fillers = list(withdrawals.fillers().values())
    for server in SERVERS[-2:]:
        core.observe("n0.test", ip_address(server).packed, who="one")
    core.swap(as_text({"one": {}}))
    withdrawals.follow_rules()
    finish(losses.add(withdrawals.take()))
    flows.note([flow("10.0.0.1", SERVERS[-2], 443), flow("fd00::1", SERVERS[-1], 443)], now=1000.0)

    assert (len(losses), len(flows)) == (2, 2)
    assert stored.unpack_withdrawn(stored.pack_withdrawn(losses, flows)) == (losses, flows)
    assert stored.unpack_fillers(stored.pack_fillers(fillers)) == fillers


def test_an_ended_connection_is_forgotten_once_it_is_silent_but_idle_tcp_stays_for_days():
    stream, quiet = (flow("10.0.0.1", SERVERS[0], port, socket.IPPROTO_UDP) for port in (1, 2))
    reset, idle = (flow("10.0.0.1", SERVERS[0], port) for port in (3, 4))
    flows = ended.EndedFlows()
    flows.note([stream, quiet, reset, idle], now=0.0)
    flows.renew({key_of(reset.original)}, now=1.0)
    for now in range(300, 4 * 86_400, 300):
        flows.renew({key_of(stream.reply)}, now)
        flows.forget_silent(now)
    assert list(flows) == [stream, idle]
    flows.forget_silent(now=7 * 86_400)
    assert not flows
