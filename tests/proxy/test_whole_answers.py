"""A client that may resolve and reach everything but its denials gets the server's whole answers."""

import random

import dns.message
import dns.rcode
import pytest
from helpers.engine.exchange_world import World
from helpers.engine.odd_server import OddServer, lines_of
from helpers.router.home import document

from dnsproxy.cache.answers import Answers
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire.addresses import from_text as address

ROUTER = "10.0.0.1", "fd00::1"
CLIENTS = {
    "free": ("10.0.0.10", "fd00::10"),
    "blocked": ("10.0.0.20", "fd00::20"),
    "restricted": ("10.0.0.30", "fd00::30"),
}
ENDPOINTS = "".join(document("Endpoint", name, addresses=list(both)) for name, both in CLIENTS.items())
NAMES = [f"{label}.example.com" for label in "abcdef"]
LEADING_BACK = [*ROUTER, "127.0.0.2", "::1", "0.0.0.0", "::", "169.254.7.7", "fe80::7"]
OTHERS = ["93.184.216.34", "2606:2800::7", "10.9.0.7", "fd09::7"]
ECH = 'ech="AAT+DQAA"'


def policy(who, name="", **spec):
    return document("EgressPolicy", name or who, endpointSelector={"matchLabels": {"app": who}}, **spec)


def router(policies, enforcement="default", **settings):
    world = World(documents=ENDPOINTS, answers=Answers(100))
    endpoints, compiled = load([("policies.yaml", ENDPOINTS + policies)], enforcement=enforcement)
    world.enforce(InForce(compiled, endpoints.with_host_addresses(map(address, ROUTER)), **settings))
    return world


def reply_to(world, source, name, qtype, server):
    """Ask as a listener does: first for a ready reply. With DO, the cache keeps the optional sections too."""
    reply = world.ready_reply(name, qtype, address(source), want_dnssec=True)
    if reply is None:
        world.ask(name, qtype, address(source), now=100.2, want_dnssec=True)
        world.serve(server, now=100.2)
        world.acknowledge()
        reply = world.replies()[-1]
    return reply


def content(reply):
    sections = reply.answer, reply.authority, reply.additional
    return reply.rcode(), *(sorted(lines_of(section)) for section in sections)


def records(name, qtype, addresses):
    both = {kind: [each for each in addresses if (":" in each) == (kind == "AAAA")] for kind in ("A", "AAAA")}
    if qtype != "HTTPS":
        return [f"{name}. {qtype} {each}" for each in both[qtype]]
    hints = (
        f"ipv{version}hint={','.join(both[kind])}" for version, kind in ((4, "A"), (6, "AAAA")) if both[kind]
    )
    return [f"{name}. HTTPS 1 . {' '.join(hints)} {ECH}"]


def random_policies(chance):
    """Return the documents, and the names that `blocked` is denied."""
    denied = chance.sample(NAMES, chance.randint(0, 2))
    networks = chance.sample(["10.9.0.0/24", "fd09::/64", "93.184.216.0/24:22/TCP"], chance.randint(1, 2))
    texts = [policy("blocked", deny=denied + networks), policy("restricted", allow=["*.example.com:443/TLS"])]
    for who in "free", "blocked":  # Neither of these further policies refuses anything.
        if chance.random() < 0.4:
            texts.append(policy(who, f"{who}-audit", mode="audit", allow=[f"{chance.choice(NAMES)}:443/TLS"]))
        if chance.random() < 0.4:
            texts.append(policy(who, f"{who}-sets", mode="sets", allow=[{"name": NAMES[0], "set": "routed"}]))
    return "".join(texts), set(denied)


@pytest.mark.parametrize("seed", range(12))
def test_a_direct_a_free_and_a_blocked_client_get_equal_answers_apart_from_denials(seed):
    chance = random.Random(seed)
    policies, denied = random_policies(chance)
    world = router(policies)
    for name in NAMES:
        qtype, target = chance.choice(["A", "AAAA", "HTTPS"]), chance.choice([name, name, *NAMES])
        alias = [f"{name}. CNAME {target}."] if target != name else []
        found = records(target, qtype, chance.sample(LEADING_BACK + OTHERS, 5))
        server = OddServer(
            alias + found, additional=records("ns.example.com", "A", chance.sample(LEADING_BACK, 2))
        )
        direct = dns.message.from_wire(server.reply(dns.message.make_query(name, qtype, want_dnssec=True)))

        # Each client asks three times, and so gets forwarded, cached and ready replies in any order.
        askers = [(who, source) for who, both in CLIENTS.items() for source in both] * 3
        for who, source in chance.sample(askers, len(askers)):
            reply = reply_to(world, source, name, qtype, server)
            if who == "restricted":
                words = reply.to_text().replace('"', " ").replace(",", " ").split()
                assert not {"ech=", *LEADING_BACK}.intersection(words), (name, qtype)
            elif who == "blocked" and not denied.isdisjoint((name, target)):
                assert (reply.rcode(), reply.answer) == (dns.rcode.NXDOMAIN, []), (name, qtype)
            else:
                assert content(reply) == content(direct), (who, name, qtype)


BLOCK_LIST = policy("blocked", deny=["ads.example.com"])
PROTECTED = {
    "allow": lambda: router(BLOCK_LIST + policy("blocked", "more", allow=["*"])),
    "only resolve": lambda: router(policy("blocked", resolve=["*"])),
    "always": lambda: router(BLOCK_LIST + policy("blocked", "more", resolve=["*"]), "always"),
    "strip_private": lambda: router(BLOCK_LIST, strip=True),
    "strip_private without a policy": lambda: router("", strip=True),
}


@pytest.mark.parametrize("case", PROTECTED)
@pytest.mark.parametrize(("qtype", "source"), [("A", "10.0.0.20"), ("AAAA", "fd00::20")])
def test_other_clients_keep_their_protection_against_rebinding(case, qtype, source):
    server = OddServer(records(NAMES[0], qtype, LEADING_BACK))
    assert content(reply_to(PROTECTED[case](), source, NAMES[0], qtype, server)) == (0, [], [], [])


def test_a_client_that_gets_restricted_loses_its_ready_replies():
    world, server = router(BLOCK_LIST), OddServer(records(NAMES[0], "A", ROUTER))
    for _ in range(3):
        assert reply_to(world, "10.0.0.20", NAMES[0], "A", server).answer
    world.enforce(router(policy("blocked", allow=["*"])).force)
    assert not reply_to(world, "10.0.0.20", NAMES[0], "A", server).answer


@pytest.mark.parametrize(("qtype", "public"), [("A", OTHERS[0]), ("AAAA", OTHERS[1])])
def test_only_the_permitted_addresses_of_a_whole_answer_enter_a_set(qtype, public):
    world = router(policy("free", mode="sets", allow=[{"name": NAMES[0], "set": "routed"}]))
    server = OddServer(records(NAMES[0], qtype, LEADING_BACK + OTHERS))
    assert len(reply_to(world, "10.0.0.10", NAMES[0], qtype, server).answer[0]) == 6
    routed = [key for spec, keys in world.wanted().items() if "routed" in spec.name for key in keys]
    assert routed == [address(public)]
