"""What a client gets for unusual queries and answers, what that opens, and what is recorded of it."""

from dataclasses import replace

import dns.edns
import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rrset
import dns.tsig
import dns.update
import pytest
from helpers.engine.exchange_world import CI, DOCUMENTS, POD, STRANGER, WWW, World
from helpers.router.home import cilium, dns_rule, document, native, outcome

from dnsproxy.cache.answers import Answers
from dnsproxy.proxy.queries import Query
from dnsproxy.proxy.records.guards import Guard
from dnsproxy.proxy.records.senders import LOOKUPS_OF_NAME, UNKNOWN, Sender
from dnsproxy.proxy.upstream import named
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.wire import message, names
from dnsproxy.wire.addresses import from_text as packed

KEY, NAME, DENIED, PUBLIC = "default/ci", "www.example.com", "denied.example.net", "93.184.216.34"
RED = packed("203.0.113.5")
ENDPOINT = document("Endpoint", "ci", addresses=["192.0.2.10"])
EVERY_NAME = dns_rule(names="*", toEndpoints=[{"matchLabels": {"k8s-app": "kube-dns"}}])
AS_IN_CILIUM = {"pods_follow_policy": True}
TSIG = dns.tsig.Key("key.", b"secret")


def policy(name="ci", **spec):
    return document("EgressPolicy", name, endpointSelector={}, **spec)


def world_with(documents=DOCUMENTS, endpoint=None, *, options=None, **dns_settings):
    world, settings = World(1, documents, answers=Answers(100), **options or {}), DnsSettings(**dns_settings)
    world.policy.limit_queries(settings.limits)
    world.configure(dns=settings)
    world.change_endpoint(**endpoint or {})
    return world


def record(name, data, kind="A", ttl=60):
    return f"{name}.", ttl, "IN", kind, data


def adding(*records):
    """Return an edit that puts records into the additional section of an answer."""

    def edit(wire):
        response = dns.message.from_wire(wire)
        response.additional = [dns.rrset.from_text(*each) for each in records]
        return response.to_wire()

    return edit


def resolve(world, name, records, qtype="A", *, edit=lambda wire: wire, **options):
    world.ask(name, qtype, **options)
    world.answer_last(records, edit=edit)
    return world.replies()[-1]


def guards(world):
    return [case.guard for _, case in world.exchange.guards.take()]


def is_forwarded(world, name, qtype="A", now=100.2):
    before = len(world.log)
    world.ask(name, qtype, now=now)
    return len(world.log) > before


# -- messages that are no ordinary queries ----------------------------------------------------------------


def test_bytes_behind_a_query_are_ignored_and_other_faults_are_counted():
    world, wire = World(1), dns.message.make_query(DENIED, "A").to_wire()
    world.receive(wire + bytes(100))
    world.receive(wire[:-1])
    world.receive(wire[:5])
    assert [reply[3] & 15 for reply, _ in world.client] == [dns.rcode.NXDOMAIN, dns.rcode.FORMERR]
    assert world.counted() == {"queries": 3, "denied": 1, "malformed": 2}


@pytest.mark.parametrize(
    ("options", "allow", "recorded"),
    [
        ({"at": RED}, [], [(RED, 17, 53)]),
        ({"at": RED, "stream": True}, [], [(RED, 6, 53)]),
        ({"at": RED}, ["203.0.113.5:53"], []),
        ({"at": RED, "source": STRANGER}, [], []),
        ({}, [], []),
    ],
)
def test_an_update_for_a_closed_server_is_recorded_as_a_refused_connection(options, allow, recorded):
    world = world_with(ENDPOINT + native("ci", NAME, *allow))
    world.receive(dns.message.make_query(NAME, "A").to_wire()[:-1], **options)
    assert not world.exchange.seen.connections(KEY)
    world.receive(dns.update.UpdateMessage("example.com").to_wire(), **options)
    assert world.client[-1][0][3] & 15 == dns.rcode.NOTIMP
    assert [tuple(entry[:3]) for entry in world.exchange.seen.connections(KEY)] == recorded


@pytest.mark.parametrize(
    ("mode", "at", "may"), [("audit", RED, True), ("audit", b"", False), ("enforce", RED, False)]
)
def test_only_an_audited_client_with_its_own_server_may_send_more_than_queries(mode, at, may):
    world = world_with(ENDPOINT + policy(mode=mode, allow=[NAME]), servers=frozenset([RED]))
    assert world.exchange.clients.find(CI, stream=False, server=at).may_send_anything == may


ASKS_ANY_NAME = DOCUMENTS.replace('"*.lookup.test"', '"*"')  # Only then do options and signatures pass.


@pytest.mark.parametrize("qtype", ["A", "TXT"])
def test_a_signed_query_and_its_answer_pass_unchanged_and_are_not_cached(qtype):
    world = world_with(ASKS_ANY_NAME, options={"maximum_ttl": 100})
    query = dns.message.make_query("WWW.Example.com", qtype, options=[dns.edns.GenericOption(10, bytes(8))])
    query.use_tsig(TSIG)
    wire, sent = query.to_wire(), []
    for channel in world.servers[0].udp:
        channel.sink.send = lambda forwarded, _, channel=channel: sent.append((channel, forwarded))
    for _ in range(2):
        world.receive(wire)
        channel, forwarded = sent.pop()
        assert forwarded[2:] == wire[2:]
        response = dns.message.make_response(dns.message.from_wire(forwarded, keyring=TSIG))
        response.answer = [dns.rrset.from_text(*record(NAME, PUBLIC, qtype, ttl=5000))]
        answer = response.to_wire()
        world.act(world.exchange.answer(channel, answer, 100.1))
        world.acknowledge()
        assert world.client[-1][0] == wire[:2] + answer[2:]


@pytest.mark.parametrize(
    ("reply", "rcode", "has_soa"), [("nxdomain", "NOERROR", True), ("refused", "REFUSED", False)]
)
def test_a_resolver_is_not_told_that_nothing_is_below_the_parent_of_an_allowed_name(reply, rcode, has_soa):
    world = World()
    world.configure(deny=reply)
    world.ask("example.com", want_dnssec=True)
    [denial] = world.replies()
    assert (outcome(denial), bool(denial.authority)) == (rcode, has_soa)


def test_doctor_gets_a_reply_from_a_server_that_does_not_exist_during_an_audit():
    world = world_with(ENDPOINT + policy(mode="audit", allow=[NAME]))
    world.ask("probe.invalid", at=RED)
    assert ([outcome(reply) for reply in world.replies()], world.log) == (["NXDOMAIN"], [])


@pytest.mark.parametrize("wants", [True, False])
def test_only_a_server_that_should_get_a_random_case_gets_it(wants):
    world = World(2)
    world.servers[0].random_case, world.servers[1].random_case = wants, not wants
    name = "abcdefghijklmnopqrstuvwxyz.lookup.test."
    world.ask(name)
    world.tick(101.0)
    assert [query.question[0].name.to_text() != name for _, query in world.log] == [wants, not wants]


# -- what is taken out of an answer -----------------------------------------------------------------------


@pytest.mark.parametrize("code", [b"\x81\x81\0\0", b"\x81\x81\0\1"], ids=["no question", "header only"])
def test_an_error_without_the_question_reaches_the_client_with_it(code):
    world = World(1)
    world.servers[0].accept_any_case()
    query = world.ask(NAME, use_edns=0)
    padding = bytes(40) if code.endswith(b"\0") else b""
    world.answer([], edit=lambda wire: wire[:2] + code + bytes(6) + padding)
    assert (world.replies()[0].question, outcome(world.replies()[0])) == (query.question, "FORMERR")


@pytest.mark.parametrize(
    ("qtype", "data"), [("MX", f"1 {NAME}."), ("HTTPS", f'1 {NAME}. ipv4hint="{PUBLIC}"')]
)
def test_additional_records_lose_local_addresses_and_long_ttls(qtype, data):
    world = world_with(options={"maximum_ttl": 100})
    additional = adding(record(NAME, "127.0.0.1"), record(NAME, "2606:2800::1", "AAAA", ttl=5000))
    reply = resolve(world, NAME, [record(NAME, data, qtype)], qtype, edit=additional)
    assert [(rrset.ttl, rrset[0].address) for rrset in reply.additional] == [(100, "2606:2800::1")]


@pytest.mark.parametrize(("zones", "kept"), [([], {PUBLIC}), (["example.com"], {PUBLIC, "127.0.0.1"})])
def test_a_local_address_among_public_ones_stays_only_in_an_unfiltered_zone(zones, kept):
    world = world_with(unfiltered=frozenset(map(names.from_text, zones)))
    reply = resolve(world, NAME, [record(NAME, PUBLIC), record(NAME, "127.0.0.1")])
    assert {item.address for item in reply.answer[0]} == kept


def test_a_broken_additional_section_does_not_fail_a_harmless_answer():
    world = World(1)
    world.ask(NAME, "TXT")
    world.answer([record(NAME, "text", "TXT")], edit=lambda wire: wire[:11] + b"\1" + wire[12:] + b"\xff")
    assert [wire[3] & 15 for wire, _ in world.client] == [dns.rcode.NOERROR]


@pytest.mark.parametrize(
    ("endpoint", "settings", "address", "stays"),
    [
        (POD, AS_IN_CILIUM, "10.1.1.1", True),
        (POD, AS_IN_CILIUM, "127.0.0.1", False),
        (POD, AS_IN_CILIUM, "0.0.0.0", False),
        (POD, {}, "10.1.1.1", True),
        ({}, AS_IN_CILIUM, "10.1.1.1", False),
    ],
)
def test_only_a_pod_keeps_a_private_address_that_its_policy_opens_without_a_name(
    endpoint, settings, address, stays
):
    documents = ENDPOINT + cilium("ci", dns_rule(toEntities=["all"]), {"toEntities": ["all"]})
    world = world_with(documents, endpoint, **settings)
    world.configure(strip=True)
    assert bool(resolve(world, "a.good.test", [record("a.good.test", address)]).answer) == stays
    is_reported = endpoint is POD and not stays and address != "0.0.0.0"
    assert guards(world) == ([Guard.REMOVED_ADDRESS] if is_reported else [])


@pytest.mark.parametrize(
    ("mode", "entry", "checks_all", "has_key"),
    [
        ("enforce", f"{NAME}:443", False, True),
        ("enforce", f"{NAME}:443", True, False),
        ("enforce", f"{NAME}:443/TLS", False, False),
        ("audit", f"{NAME}:443/TLS", False, True),
    ],
)
def test_the_key_for_hiding_a_name_is_removed_only_where_that_name_is_checked(
    mode, entry, checks_all, has_key
):
    world = world_with(ENDPOINT + policy(mode=mode, allow=[entry]))
    world.exchange.checks_all_tls = checks_all
    for padding in ("h2", "h" * 250):  # A large answer takes another path.
        data = f'1 . alpn="{padding},{padding}x" ech="AAT+AQAA"'
        world.exchange.answers.outdate(99.0 if padding == "h2" else 100.15)
        world.ask(NAME, "HTTPS", now=100.2, use_edns=0)
        world.answer_last([record(NAME, data, "HTTPS", ttl=0)], now=100.2)
        assert ("ech=" in world.replies()[-1].answer[0].to_text()) == has_key


@pytest.mark.parametrize(
    ("options", "size", "has_additional"),
    [({}, 100, True), ({}, 255, False), ({"use_edns": 0}, 255, True), ({"stream": True}, 255, True)],
)
def test_under_strict_only_a_client_that_has_no_room_loses_the_additional_records(
    options, size, has_additional
):
    world = world_with(limits=QueryLimits(strict=True))
    filler = adding(record("filler.test", f"{'x' * size} {'x' * size}", "TXT"))
    reply = resolve(world, NAME, [record(NAME, "text", "TXT")], "TXT", edit=filler, **options)
    assert (bool(reply.answer), bool(reply.additional)) == (True, has_additional)


def test_under_strict_a_client_without_edns_gets_none_from_a_server_or_the_cache():
    world = world_with(limits=QueryLimits(strict=True))
    resolve(world, NAME, WWW)
    world.ask(NAME, now=100.2)
    world.ask(NAME, now=100.2, flags=dns.flags.RD | dns.flags.AD)
    assert [reply.edns for reply in world.replies()] == [-1] * 3
    assert len(world.log) == 1


# -- pods -------------------------------------------------------------------------------------------------


def test_a_pod_is_told_when_its_query_is_redirected_or_cannot_be_sent():
    documents = ENDPOINT + cilium("ci", dns_rule(toEntities=["world"]))
    world = world_with(documents, POD, limits=QueryLimits(strict=True))
    world.ask("a.good.test")
    world.receive(dns.message.make_query(NAME, "A").to_wire()[:-1])
    assert guards(world) == []
    world.ask("b.good.test", at=RED)
    assert guards(world) == [Guard.REDIRECTED_QUERY]
    world.receive(dns.update.UpdateMessage("good.test").to_wire())
    assert guards(world) == [Guard.UNSUPPORTED_MESSAGE]
    world.ask("c.good.test", rdclass="CH")
    assert guards(world) == [Guard.UNSUPPORTED_MESSAGE]


def test_a_pod_is_told_when_it_has_too_many_servers_and_the_operators_do_not_count(monkeypatch):
    monkeypatch.setattr(named, "PER_ENDPOINT", 1)
    documents = ENDPOINT + cilium("ci", dns_rule("203.0.113.2", "203.0.113.3"))
    world = world_with(documents, POD, servers=frozenset([RED]))
    for server in ("203.0.113.5", "203.0.113.2"):
        world.ask("a.good.test", at=packed(server))
    assert (len(world.log), guards(world)) == (2, [])
    world.ask("a.good.test", at=packed("203.0.113.3"))
    assert (len(world.log), guards(world)) == (2, [Guard.TOO_MANY_SERVERS])


@pytest.mark.parametrize(
    ("name", "qtype", "data", "is_upstream_down", "opens"),
    [
        ("a.good.test", "A", PUBLIC, False, True),
        ("a.good.test", "A", PUBLIC, True, False),
        ("a.good.test", "HTTPS", f'1 . ipv4hint="{PUBLIC}"', False, False),
        ("a.good.test", "A", None, False, False),
        ("other.test", "A", PUBLIC, False, False),
    ],
)
def test_a_pod_with_its_own_server_gets_its_answer_after_our_lookup_has_opened_the_name(
    name, qtype, data, is_upstream_down, opens
):
    world = world_with(ENDPOINT + cilium("ci", EVERY_NAME, {"toEntities": ["world"]}), POD, **AS_IN_CILIUM)
    world.servers[0].failures = 9 if is_upstream_down else 0
    world.ask(name, qtype, at=RED)
    world.answer_last([record(name, data, qtype)] if data else [])
    assert (len(world.client), len(world.log)) == ((0, 2) if opens else (1, 1))
    if opens:
        world.answer_last([record(name, "93.184.216.99")])
        assert outcome(world.replies()[0]) == PUBLIC
        assert world.exchange.audit.origins(KEY, packed(PUBLIC)) == {names.from_text(name): RED}
    assert bool(world.wanted()) == opens


# -- ready replies ----------------------------------------------------------------------------------------

ALIAS = [record("alias.example.com", "edge.example.net.", "CNAME"), record("edge.example.net", PUBLIC)]


@pytest.mark.parametrize(
    ("name", "qtype", "data", "options", "is_kept"),
    [
        (NAME, "A", PUBLIC, {}, True),
        ("edge.example.net", "A", PUBLIC, {}, False),
        ("example.com", "SOA", "ns. admin. 1 2 3 4 60", {}, False),
        ("a\\000b.lookup.test", "A", PUBLIC, {}, False),
        (NAME, "A", PUBLIC, {"options": [dns.edns.ECSOption("192.0.2.0", 24)]}, False),
    ],
    ids=["allowed", "alias", "parent zone", "zero in a label", "client subnet"],
)
def test_only_the_reply_to_a_plain_query_for_an_allowed_name_is_kept_ready(
    name, qtype, data, options, is_kept
):
    world = world_with(ASKS_ANY_NAME if "\\" in name or options else DOCUMENTS)
    resolve(world, "alias.example.com", ALIAS)
    resolve(world, name, [record(name, data, qtype)], qtype, **options)
    world.ask(name, qtype, now=100.2, **options)
    assert world.exchange.counts["hits"] == 1
    assert bool(world.ready_reply(name, qtype, **options)) == is_kept
    assert len(world.exchange.packets.of(KEY)) == is_kept


def test_an_audited_name_and_an_answer_with_the_addresses_of_targets_are_checked_each_time():
    world = world_with(ENDPOINT + policy(mode="audit", allow=[f"{NAME}:25"]))
    resolve(world, DENIED, [record(DENIED, PUBLIC)])
    resolve(world, NAME, [record(NAME, f"1 {NAME}.", "MX")], "MX", edit=adding(*WWW))
    for name, qtype in ((DENIED, "A"), (NAME, "MX")):
        world.ask(name, qtype, now=100.2)
        assert not world.ready_reply(name, qtype)
    assert world.exchange.counts["hits"] == 2


def test_a_ready_reply_is_for_one_server_and_transport_and_never_outlives_its_lease():
    world = world_with(servers=frozenset([RED]), options={"bounds": {"minimum_ttl": 1}})
    resolve(world, NAME, [record(NAME, PUBLIC, ttl=600)], at=RED)
    list(world.caches.expire(lambda _: True, 100.15))
    world.ask(NAME, now=100.2, at=RED)
    world.acknowledge()
    world.ask(NAME, now=100.2, at=RED)
    for options in ({}, {"at": RED, "stream": True}):
        world.ask(DENIED, **options)
        assert not world.ready_reply(NAME, **options)

    assert world.ready_reply(NAME, at=RED)
    assert world.ready_reply(NAME.upper(), at=RED)
    [lease] = world.caches.endpoints[KEY].records_of(names.from_text(NAME))
    assert lease.lookup.expiry >= 700.1


def test_a_ready_reply_gets_a_shorter_ttl_as_its_answer_ages():
    world = world_with(servers=frozenset([RED]))
    world.exchange.set_events(None)
    resolve(world, NAME, [record(NAME, PUBLIC, ttl=600)], at=RED)
    world.ask(NAME, now=100.2, at=RED)
    assert 270 < world.ready_reply(NAME, now=400.0, at=RED).answer[0].ttl <= 300
    assert not world.ready_reply(NAME, now=699.0, at=RED)
    world.ask(DENIED)
    assert not world.ready_reply(NAME, now=400.0)


def test_a_batch_keeps_the_peer_of_each_reply_and_passes_on_the_other_queries():
    world = world_with()
    resolve(world, NAME, WWW)
    for name in (NAME, DENIED, DENIED):
        world.ask(name, now=100.2)
    world.exchange.counts.update(dict.fromkeys(world.exchange.counts, 0))
    asked = [(NAME, STRANGER), (NAME, CI), ("new.lookup.test", CI), (DENIED, CI)]
    batch = [(dns.message.make_query(name, "A").to_wire(), source, name) for name, source in asked]
    replies, peers, others = world.exchange.ready(batch, 100.2)
    assert [outcome(dns.message.from_wire(reply)) for reply in replies] == [PUBLIC, "NXDOMAIN"]
    assert (peers, others) == ([NAME, DENIED], [batch[0], batch[2]])
    assert world.counted() == {"queries": 2, "hits": 1, "denied": 1}


@pytest.mark.parametrize(
    ("name", "qtype", "times", "is_kept"),
    [
        (DENIED, "A", 2, True),
        (DENIED, "A", 1, False),
        (DENIED, "DS", 2, False),
        ("a\\000b.test", "A", 2, False),
    ],
)
def test_a_denial_is_kept_ready_only_if_it_is_repeated_and_cannot_change(name, qtype, times, is_kept):
    world = world_with()
    for _ in range(2):
        world.swap(DOCUMENTS + policy("more", allow=[f"n{len(world.client)}.test"]))
        for _ in range(times):
            world.ask(name, qtype)
        assert bool(world.ready_reply(name, qtype)) == is_kept


def test_the_sender_of_a_repeated_denial_is_looked_for_up_to_a_limit():
    world, sender = world_with(), Sender("job.service")
    world.exchange.senders.endpoints = {KEY}
    world.exchange.senders.find = lambda *_: sender
    for _ in range(LOOKUPS_OF_NAME):
        assert not world.ready_reply(DENIED)
        world.ask(DENIED, now=100.2)
    assert world.ready_reply(DENIED)
    assert [event.sender for event in world.events[-2:]] == [sender, UNKNOWN]
    world.ask(NAME)
    assert not hasattr(world.events[-1], "sender")


# -- what an answer opens ---------------------------------------------------------------------------------


@pytest.mark.parametrize("event", ["nothing", "an hour passes", "an hour of suspend", "no DNSSEC"])
def test_an_alias_and_the_keys_of_its_zone_may_be_asked_for_a_limited_time(event):
    world = world_with()
    resolve(world, "alias.example.com", ALIAS, want_dnssec=event != "no DNSSEC")
    now = 3702.0 if event == "an hour passes" else 3000.0
    if event == "an hour of suspend":
        world.exchange.age(3600, now)
    assert is_forwarded(world, "edge.example.net", "AAAA", now) == (event in ("nothing", "no DNSSEC"))
    assert is_forwarded(world, "example.net", "DNSKEY", now) == (event == "nothing")


def test_the_keys_of_a_denied_zone_are_not_asked_for_an_alias():
    world = world_with(ENDPOINT + policy(allow=["alias.example.com"]))
    resolve(world, "alias.example.com", ALIAS, want_dnssec=True)
    world.swap(ENDPOINT + policy(allow=["alias.example.com"], deny=["example.net", "**.example.net"]))
    assert not is_forwarded(world, "example.net", "DNSKEY")
    assert is_forwarded(world, "net", "DNSKEY")


def test_additional_addresses_open_only_for_allowed_targets_and_for_their_longest_ttl():
    world = world_with(options={"bounds": {"minimum_ttl": 1}})
    targets = [record(NAME, f"1 {name}.", "MX") for name in (NAME, DENIED)]
    additional = [record(NAME, PUBLIC, ttl=50), record(NAME, "2606:2800::1", "AAAA", ttl=500)]
    resolve(world, NAME, targets, "MX", edit=adding(*additional, record(DENIED, "93.184.216.99")))
    cache = world.caches.endpoints[KEY]
    assert not list(cache.records_of(names.from_text(DENIED)))
    assert {lease.lookup.ttl for lease in cache.records_of(names.from_text(NAME))} == {500}


def test_the_server_of_a_service_record_is_remembered_for_its_host_and_its_targets():
    documents = ENDPOINT + native("ci", "example.com:80", "**.example.com:80")
    world, service = world_with(documents, servers=frozenset([RED])), "_http._tcp.example.com"
    resolve(world, "other.example.com", [record("other.example.com", PUBLIC)])
    resolve(world, service, [record(service, f"0 0 80 {NAME}.", "SRV")], "SRV", at=RED, edit=adding(*WWW))
    servers = world.exchange.servers_of(KEY)
    assert [servers.of(names.from_text(name)) for name in ("example.com", NAME)] == [(RED,), (RED,)]


@pytest.mark.parametrize(("denial", "opens"), [(None, True), ("audit", True), ("enforce", False)])
def test_an_earlier_answer_opens_its_addresses_unless_it_leads_to_a_denied_name(denial, opens):
    deny = policy("deny", mode=denial, deny=["edge.example.net"]) if denial else ""
    world, name = world_with(DOCUMENTS + deny), names.from_text("alias.example.com")
    question = dns.message.make_query("alias.example.com", "A")
    response = dns.message.make_response(question)
    response.answer = [dns.rrset.from_text(*each) for each in ALIAS]
    wire, client = question.to_wire(), world.exchange.clients.find(CI, stream=False)
    query = Query(wire, len(wire), name, name, client.view.verdict(name), client, world.client, None, 100.0)
    world.exchange.learn(query, response.to_wire(), 100.0)
    assert bool(world.wanted()) == opens


def test_a_name_that_is_no_longer_an_alias_of_a_denied_one_is_no_longer_explained_as_denied():
    world = world_with(DOCUMENTS + policy("deny", deny=["edge.example.net"]))
    name = "alias.example.com"

    def is_explained_as_denied():
        return world.exchange.denied_targets.verdict(world.view(), names.from_text(name)).by_deny

    assert outcome(resolve(world, name, ALIAS)) == "NXDOMAIN"
    assert [entry.name for entry in world.exchange.seen.names(KEY)] == [names.from_text(name)]
    assert (world.events[-1].cause, world.events[-1].addresses) == ("policy", ())
    resolve(world, name, [], "TXT")
    assert is_explained_as_denied()
    resolve(world, name, [record(name, "2606:2800::1", "AAAA")], "AAAA")
    assert not is_explained_as_denied()


@pytest.mark.parametrize(
    ("name", "change", "expected"),
    [
        ("edge.example.net", policy("deny", deny=["edge.example.net"]), "NXDOMAIN"),
        ("edge.example.net", policy("deny", deny=[DENIED]), "2606:2800::1"),
        ("edge.example.net", "", "2606:2800::1"),
    ],
)
def test_a_query_for_an_alias_survives_a_reload_unless_that_denies_it(name, change, expected):
    world = world_with()
    resolve(world, "alias.example.com", ALIAS)
    world.ask(name, "AAAA")
    world.swap(DOCUMENTS + change)
    world.answer_last([record(name, "2606:2800::1", "AAAA")])
    assert outcome(world.replies()[-1]) == expected


def test_an_audited_query_and_one_for_a_named_server_survive_a_reload():
    world = world_with(ENDPOINT + policy(mode="audit", allow=[NAME]), servers=frozenset([RED]))
    world.ask(DENIED, at=RED)
    world.enforce(replace(world.force))
    world.answer_last([record(DENIED, PUBLIC)])
    assert outcome(world.replies()[-1]) == PUBLIC


def test_a_held_reply_is_denied_if_a_reload_denies_its_cname_target():
    world = world_with()
    world.ask("alias.example.com")
    world.answer(ALIAS)
    [(_, hold)] = world.waiting
    world.swap(DOCUMENTS + policy("deny", deny=["edge.example.net"]))
    assert outcome(dns.message.from_wire(hold.judge())) == "NXDOMAIN"


@pytest.mark.parametrize(
    ("entry", "expected"), [(f"{NAME}:443", PUBLIC), ({"name": NAME, "set": "web"}, "SERVFAIL")]
)
def test_an_audited_client_needs_the_kernel_only_for_the_sets_of_the_user(entry, expected):
    world = world_with(ENDPOINT + policy(mode="audit", allow=[entry]))
    world.ask(NAME)
    world.answer(WWW)
    [(_, hold)] = world.waiting
    assert outcome(dns.message.from_wire(hold.refusal())) == expected


# -- counters ---------------------------------------------------------------------------------------------


def test_the_counters_and_the_histogram_follow_a_query():
    world = world_with()
    resolve(world, NAME, WWW)
    assert world.counted() == {"queries": 1, "misses": 1, "forwarded": 1, "answers": 1, "held": 1}
    assert world.exchange.upstream_seconds.sum == pytest.approx(0.1)
    world.servers[0].failures = 9
    world.ask(NAME, now=200.0)
    assert (world.counted()["stale"], world.events[-1].server) == (1, "stale cache")
    assert world.replies()[-1].answer[0].ttl == 30


@pytest.mark.parametrize("is_broken", [False, True])
def test_a_very_large_answer_is_counted_like_any_other_and_ends_the_cached_one(is_broken):
    steps = []
    world = world_with(options={"call_later": lambda _, step: steps.append(step)})
    resolve(world, "a.lookup.test", [record("a.lookup.test", PUBLIC, ttl=1)])
    world.ask("a.lookup.test", stream=True, now=200.0)
    many = [record("a.lookup.test", f"93.184.{number // 200}.{number % 200}") for number in range(300)]
    world.answer(many, stream=True, now=200.1, edit=lambda wire: wire[:-1] if is_broken else wire)
    assert len(world.client) == 1
    steps.pop()(200.2)
    assert world.exchange.upstream_seconds.sum == pytest.approx(0.2)
    counts = world.exchange.counts
    assert (counts["answers"], counts["broken"]) == ((1, 1) if is_broken else (2, 0))
    wire = dns.message.make_query("a.lookup.test", "A").to_wire()
    key = message.question_key(wire, len(wire), names.from_text("a.lookup.test"))
    assert (world.exchange.answers.find(key, 200.3) is not None) == is_broken
