"""`dns.strict` and `dns.budget`, judged by what the upstream server gets and by what the client gets."""

import random
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

import dns.edns
import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import dns.tsigkeyring
import pytest
import yaml
from helpers.engine.exchange_world import World
from helpers.router.home import ENDPOINTS, RED, cilium, dns_rule, document, native, outcome
from helpers.variants import exhaustive_after

from dnsproxy.cache.answers import Answers
from dnsproxy.errors import DocumentError
from dnsproxy.proxy.events import RequestEvent, ResponseEvent
from dnsproxy.rules.policy import Policy
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.sources.documents import documents
from dnsproxy.sources.documents.readers import statements
from dnsproxy.wire.addresses import from_text as packed
from dnsproxy.wire.names import from_text as wire_name

APP, GUEST = packed("10.10.0.11"), packed("10.10.0.12")
PUBLIC = "93.184.216.34"
EVERY_NAME = dns_rule(names="*", toEndpoints=[{"matchLabels": {"k8s-app": "kube-dns"}}])
EXACT = {"toFQDNs": [{"matchName": "exact.test"}]}
USUAL = cilium("app", EVERY_NAME, EXACT) + cilium("guest", EVERY_NAME)  # both may connect to *.good.test
DOMAINS = frozenset([wire_name("cluster.local")]), frozenset([wire_name("corp.test")])


def annotated(policy, **annotations):
    (value,) = filter(None, yaml.safe_load_all(policy))
    value["metadata"]["annotations"] = {
        f"dnsproxy/{key.replace('_', '-')}": text for key, text in annotations.items()
    }
    return "---\n" + yaml.safe_dump(value)


class Limited(World):
    """An exchange with a cache, whose upstream server answers every question at once."""

    def __init__(self, policy=USUAL, *, strict=False, budget=None, answers=10_000, **settings):
        super().__init__(1, ENDPOINTS + policy, answers=Answers(answers))
        self.now, self.ttl, self.settings = 100.0, 60, settings
        self.flights.named.connect = self.connect
        self.reload(policy, strict=strict, budget=budget)

    def connect(self, server):
        server.udp = [self.channel(server, stream=False)]

    def reload(self, policy=USUAL, *, strict=False, budget=None, endpoints=ENDPOINTS):
        force, limits = self.rules(endpoints + policy), QueryLimits(strict, budget, *DOMAINS)
        force.policy.limit_queries(limits)
        self.enforce(replace(force, dns=DnsSettings(limits=limits, **self.settings)))

    def send(self, query, source=APP, *, stream=False, server=None):
        """Hand in a query as a listener does: a reply may be ready for it."""
        wire, asked = query.to_wire(), packed(server) if server else b""
        ready, _, _ = self.exchange.ready([(wire, source + asked, "peer")], self.now, stream=stream)
        self.client.extend((reply, "peer") for reply in ready)
        if not ready:
            query_now = self.exchange.query
            self.act(query_now(wire, source, self.client, "peer", self.now, stream=stream, server=asked))

    def answer_all(self, since):
        for channel, query in self.log[since:]:
            response = dns.message.make_response(query)
            response.flags |= query.flags & dns.flags.AD
            name, kind = query.question[0].name, query.question[0].rdtype
            record = ("A", PUBLIC) if kind == 1 else ("TXT", "text") if kind == 16 else None
            response.answer = [dns.rrset.from_text(name, self.ttl, "IN", *record)] if record else []
            self.act(self.exchange.answer(channel, response.to_wire(), self.now))
        self.acknowledge()

    def reply_to(self, query, source=APP, **options):
        before = len(self.log)
        self.client.clear()
        self.send(query, source, **options)
        self.answer_all(before)
        (reply,) = self.replies()
        assert reply.id == query.id
        return reply

    def code(self, name, qtype="A", source=APP, **options):
        return dns.rcode.to_text(
            self.reply_to(dns.message.make_query(name, qtype), source, **options).rcode()
        )

    def leaves(self, name, qtype="A", source=APP, **options):
        before = len(self.log)
        self.code(name, qtype, source, **options)
        return len(self.log) > before

    def cost(self, name, qtype="A", **options):
        before = self.exchange.clients.budgets.paid
        assert self.code(name, qtype, **options) != "SERVFAIL"
        return self.exchange.clients.budgets.paid - before

    def use_up(self, source=APP):
        """Ask for new names, long ones first, until the shortest is refused."""
        for length in (50, 1):
            names = (f"{number:0{length}}.t" for number in range(10_000))
            assert any(self.code(name, source=source) == "SERVFAIL" for name in names)


# -- dns.strict


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("name", "leaves"),
    [
        ("www.good.test", True),
        ("exact.test", True),
        ("db.shop.svc.cluster.local", True),
        ("wiki.corp.test", True),
        ("secret.tunnel.test", False),
        ("secret.www.good.test", False),
        ("secret.exact.test", False),
        ("cluster.local.tunnel.test", False),
        ("xcorp.test", False),
        (r"secret\007cluster.local", False),
    ],
)
def test_strict_narrows_a_rule_for_every_name(name, leaves, stream):
    assert Limited().leaves(name, stream=stream)
    world = Limited(strict=True)
    assert world.leaves(name, stream=stream) == leaves
    assert world.code(name, stream=stream) == ("NOERROR" if leaves else "NXDOMAIN")


@pytest.mark.parametrize(
    ("rule", "keeps_all"),
    [
        ({"toEntities": ["world"]}, True),
        ({"toEntities": ["all"]}, True),
        ({"toPorts": [{"ports": [{"port": "443"}]}]}, True),
        ({"toCIDRSet": [{"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}]}, True),
        ({"toFQDNs": [{"matchPattern": "*"}]}, True),
        (dns_rule(names="*.tunnel.test", toEntities=["world"]), True),  # the name is listed
        (dns_rule(names=None, toEntities=["world"]), False),
        ({"toEntities": ["host"]}, False),
        ({"toCIDR": ["93.184.216.0/24"]}, False),
    ],
)
def test_strict_keeps_the_names_that_an_endpoint_may_reach(rule, keeps_all):
    assert Limited(cilium("app", EVERY_NAME, rule), strict=True).leaves("a.tunnel.test") == keeps_all


def test_strict_keeps_the_server_names_of_a_rule_for_the_world():
    rule = {"toEntities": ["world"], "toPorts": [{"ports": [{"port": "443"}], "serverNames": ["tls.test"]}]}
    objects = documents.read_all([("policy.yaml", cilium("app", EVERY_NAME, rule))], [], [])
    world = Limited()
    policy = Policy(statements(objects, server_names=True)[0], world.endpoints, "default")
    policy.limit_queries(QueryLimits(strict=True))
    view = policy.view(world.endpoint("app"))
    assert [view.verdict(wire_name(name)).allowed for name in ("tls.test", "a.tunnel.test")] == [True, False]


def test_strict_allows_no_name_that_was_denied_and_leaves_unrestricted_endpoints_alone():
    world = Limited(native("app", "exact.test"), strict=True, budget=512)
    assert not world.leaves("db.shop.svc.cluster.local")
    assert not world.leaves("wiki.corp.test")
    assert all(world.leaves(f"{number:050}.tunnel.test", source=GUEST) for number in range(30))
    assert world.log[-1][1].edns == -1


def test_strict_lets_a_validating_client_ask_for_the_keys_above_its_names_only():
    world = Limited(strict=True)
    assert all(world.leaves(zone, "DNSKEY") for zone in (".", "test", "good.test", "local"))
    assert not any(world.leaves("secret.tunnel.test", kind) for kind in ("SOA", "DS", "DNSKEY"))


def test_a_reload_that_turns_strict_on_ends_ready_replies_and_answers_in_flight():
    world = Limited()
    assert [world.code("a.tunnel.test") for _ in range(3)] == ["NOERROR"] * 3
    before = len(world.log)
    world.send(dns.message.make_query("b.tunnel.test", "A"))
    limits = QueryLimits(strict=True)
    world.policy.limit_queries(limits)  # the same policy, as when only the settings have changed
    world.enforce(replace(world.force, dns=DnsSettings(limits=limits)))
    world.answer_all(before)
    assert outcome(world.replies()[-1]) == "NXDOMAIN"
    assert world.code("a.tunnel.test") == "NXDOMAIN"
    assert not world.view("app").verdict(wire_name("a.tunnel.test")).allowed
    assert not world.plan.places["default/app"].view.verdict(wire_name("a.tunnel.test")).allowed


def test_a_named_server_is_limited_and_an_opened_one_is_not():
    named = Limited(cilium("app", dns_rule(RED, names="*")), strict=True)
    assert not named.leaves("a.tunnel.test", server=RED)
    assert named.leaves("wiki.corp.test", server=RED)
    opened = Limited(cilium("app", dns_rule(RED, names=None)), strict=True, budget=512)
    assert opened.cost("a.tunnel.test", server=RED) == 0
    assert (opened.log[-1][0].server.address, opened.log[-1][1].edns) == (RED, -1)
    assert not opened.leaves("a.tunnel.test")


def test_a_server_of_the_clients_choice_gets_no_internal_name_for_free():
    policy = cilium("app", dns_rule(names="*", toEntities=["world"]))
    assert not Limited(policy, strict=True, any_server=True).leaves("secret.cluster.local", server=RED)
    assert Limited(policy, budget=512, any_server=True).cost("secret.cluster.local", server=RED) > 0


# -- annotations


def test_the_strictest_value_of_settings_and_annotations_counts():
    first = annotated(cilium("app", EVERY_NAME), dns_strict="false", dns_budget="1000")
    second = document("EgressPolicy", "second", endpointSelector={"matchLabels": {"app": "app"}}, allow=[])
    policy = first + annotated(second, dns_strict="true", dns_budget="2000") + cilium("guest", EVERY_NAME)

    def limits(who, **settings):
        found = Limited(policy, **settings).view(who).limits
        return found and (found.strict, found.budget)

    assert limits("app") == limits("app", budget=3000) == (True, 1000)
    assert limits("app", budget=600) == (True, 600)
    assert limits("guest") is None
    assert not Limited(first, strict=True).leaves("a.tunnel.test")


def test_the_annotations_of_an_audit_policy_refuse_nothing_beside_an_enforced_one():
    trial = document("EgressPolicy", "trial", endpointSelector={"matchLabels": {"app": "app"}}, allow=[])
    assert Limited(USUAL + annotated(trial, dns_strict="true", mode="audit")).leaves("a.tunnel.test")


@pytest.mark.parametrize("text", ["0", "511", "-1", "64k", "", "1e6", "9" * 5000, "٦٥٥٣٦"])
def test_an_invalid_budget_is_an_error_at_the_annotation(text):
    with pytest.raises(DocumentError, match=r"dns-budget.*invalid budget .* must be 512 to"):
        Limited(annotated(cilium("app", EVERY_NAME), dns_budget=text))


# -- the rebuilt query

BOTH = [{"strict": True}, {"budget": 65_536}]


def loaded_query(name, qtype="A"):
    """A query with data in every place that has room for it."""
    options = [dns.edns.GenericOption(65_001, b"secret" * 50), dns.edns.ECSOption("192.0.2.0", 24)]
    return dns.message.make_query(
        name, qtype, flags=0x0100 | 0x0600 | 0x00CF, ednsflags=0x7FFF, payload=777, options=options
    )


@pytest.mark.parametrize("answers", [0, 100])
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("limits", BOTH)
def test_the_server_cannot_tell_queries_with_the_same_question_apart(limits, stream, answers):
    world = Limited(**limits, answers=answers)
    world.ttl = 0
    queries = [
        loaded_query("ExAcT.test"),
        dns.message.make_query("exact.test", "A"),
        dns.message.make_query("exact.test", "A", use_edns=0, flags=dns.flags.RD | dns.flags.AD),
    ]
    for query in queries:
        reply = world.reply_to(query, stream=stream)
        assert (outcome(reply), str(reply.question[0].name)) == (PUBLIC, str(query.question[0].name))
    expected = dns.message.make_query("exact.test", "A", payload=1232, flags=dns.flags.RD | dns.flags.AD)
    assert [sent.to_wire()[2:].lower() for _, sent in world.log] == [expected.to_wire()[2:]] * 3


def test_the_flags_that_change_an_answer_reach_the_server():
    world = Limited(strict=True)
    world.reply_to(dns.message.make_query("exact.test", "A", want_dnssec=True, flags=dns.flags.CD))
    ((_, sent),) = world.log
    assert (sent.flags, sent.ednsflags) == (dns.flags.CD | dns.flags.AD, dns.flags.DO)


@pytest.mark.parametrize("ttl", [0, 60])
def test_each_client_gets_edns_and_ad_only_if_it_asked_for_them(ttl):
    world = Limited(strict=True)
    world.ttl = ttl
    kinds = [({}, -1, False), ({"use_edns": 0}, 0, False), ({"flags": 0x0120}, -1, True)]
    for options, edns, authentic in [*kinds, ({"want_dnssec": True}, 0, True)] * 3:  # also cached and ready
        reply = world.reply_to(dns.message.make_query("exact.test", "A", **options))
        assert (outcome(reply), reply.edns, bool(reply.flags & dns.flags.AD)) == (PUBLIC, edns, authentic)
    assert len(world.log) == (2 if ttl else 12)


@pytest.mark.parametrize(("addresses", "truncated"), [(1, False), (40, True)])
def test_a_client_without_edns_loses_the_optional_records_of_a_long_answer_first(addresses, truncated):
    world = Limited(strict=True)
    world.send(dns.message.make_query("exact.test", "A"))
    ((channel, sent),) = world.log
    response, servers = dns.message.make_response(sent), [f"{letter * 40}.test." for letter in "abcdefghij"]
    found = [f"93.184.216.{number}" for number in range(addresses)]
    response.answer = [dns.rrset.from_text(sent.question[0].name, 60, "IN", "A", *found)]
    response.authority = [dns.rrset.from_text("test.", 60, "IN", "NS", *servers)]
    world.act(world.exchange.answer(channel, response.to_wire(max_size=2_000), world.now))
    world.acknowledge()
    (reply,) = world.replies()
    assert len(world.client[0][0]) <= 512
    assert (bool(reply.flags & dns.flags.TC), len(reply.answer[0])) == (truncated, min(addresses, 30))


def test_a_limited_query_and_another_share_a_flight_only_if_the_server_gets_the_same():
    world = Limited(cilium("app", EVERY_NAME), strict=True)
    like_ours = dns.message.make_query("a.good.test", "A", payload=1232, flags=0x0120)
    world.send(dns.message.make_query("a.good.test", "A"))
    world.send(like_ours, GUEST)
    world.send(loaded_query("b.good.test"), GUEST)
    world.send(loaded_query("b.good.test"))
    assert [len(sent.options) for _, sent in world.log] == [0, 2, 0]
    world.answer_all(0)
    replies = {reply.id: reply for reply in world.replies()}
    assert (replies[like_ours.id].edns, bool(replies[like_ours.id].flags & dns.flags.AD)) == (0, True)
    assert sorted(reply.edns for reply in world.replies()) == [-1, 0, 0, 0]


def signed_query():
    query = dns.message.make_query("exact.test", "A")
    query.use_tsig(dns.tsigkeyring.from_text({"key.": "c2VjcmV0"}))
    return query


def query_with_record():
    query = dns.message.make_query("exact.test", "A", use_edns=0)
    query.additional = [dns.rrset.from_text("x.", 0, "IN", "TXT", "secret")]
    return query


ONE_NAME = native("app", "exact.test")
RECORD = b"\0secret!!\0\0"  # Its name is the root, and it is as long as an empty OPT record.


def shortest_record_query():
    query = dns.message.make_query("exact.test", "A").to_wire()
    wire = query[:11] + b"\1" + query[12:] + RECORD
    return SimpleNamespace(id=int.from_bytes(wire[:2]), to_wire=lambda: wire)


@pytest.mark.parametrize("answers", [0, 100])
@pytest.mark.parametrize("stream", [False, True])
def test_by_default_the_options_and_records_of_a_restricted_client_carry_nothing(stream, answers):
    world = Limited(ONE_NAME, answers=answers)
    for query in signed_query(), query_with_record(), shortest_record_query():
        assert outcome(world.reply_to(query, stream=stream)) == "REFUSED"
    assert world.log == []
    options = [dns.edns.GenericOption(65_001, b"secret" * 50), dns.edns.ECSOption("192.0.2.0", 24)]
    reply = world.reply_to(dns.message.make_query("exact.test", "A", options=options), stream=stream)
    assert (outcome(reply), [sent.options for _, sent in world.log]) == (PUBLIC, [()])


@pytest.mark.parametrize(
    ("policy", "server"),
    [
        (ONE_NAME.replace("spec:", "spec:\n  mode: audit"), None),
        (native("app", "exact.test", f"{RED}:53"), RED),
        (USUAL, None),
        ("", None),
    ],
    ids=["audited", "opened server", "every name", "no policy"],
)
def test_other_clients_keep_their_options_and_records(policy, server):
    world = Limited(policy)
    for query in loaded_query("exact.test"), query_with_record():
        assert outcome(world.reply_to(query, server=server)) != "REFUSED"
    assert [(len(sent.options), len(sent.additional)) for _, sent in world.log] == [(2, 0), (0, 1)]


@pytest.mark.parametrize(("edns", "records"), [(False, 30), (0, 0)])
def test_a_client_without_edns_gets_the_records_that_a_truncated_answer_left_out(edns, records):
    world = Limited(strict=True)
    world.send(dns.message.make_query("exact.test", "A", use_edns=edns))
    found = [f"93.184.216.{number}" for number in range(100)]
    for channel, sent in world.log:  # The log grows if the proxy asks again.
        response = dns.message.make_response(sent)
        if channel.stream:
            response.answer = [dns.rrset.from_text(sent.question[0].name, 60, "IN", "A", *found)]
        else:
            response.flags |= dns.flags.TC
        world.act(world.exchange.answer(channel, response.to_wire(max_size=9_000), world.now))
    world.acknowledge()
    (reply,) = world.replies()
    assert (bool(reply.flags & dns.flags.TC), sum(map(len, reply.answer))) == (True, records)


@pytest.mark.parametrize("limits", BOTH)
@pytest.mark.parametrize(
    ("query", "code"),
    [
        (signed_query(), "REFUSED"),
        (query_with_record(), "REFUSED"),
        (dns.message.make_query("exact.test", "A", "CH"), "REFUSED"),
        (dns.message.make_query("exact.test", "A", use_edns=7), "BADVERS"),
    ],
    ids=["TSIG", "a record", "class", "EDNS version"],
)
def test_a_query_that_cannot_be_rebuilt_is_refused(limits, query, code):
    world = Limited(**limits)
    assert outcome(world.reply_to(query)) == code
    assert (world.log, world.events[-1].cause, world.exchange.counts["unsupported"]) == ([], "unsupported", 1)


# -- dns.budget


@pytest.mark.parametrize("stream", [False, True])
def test_the_price_of_each_kind_of_query(stream):
    world = Limited(budget=65_536)

    def cost(name, qtype="A"):
        return world.cost(name, qtype, stream=stream)

    assert [cost("exact.test", kind) for kind in ("A", "AAAA", "HTTPS")] == [0, 0, 0]
    assert cost("db.shop.svc.cluster.local", "SRV") == 0
    assert cost("exact.test", "TXT") == 4 + len(wire_name("exact.test"))
    assert cost("wiki.corp.test") == 4 + len(wire_name("wiki.corp.test"))
    assert cost("*.good.test") == 4 + len(wire_name("x.good.test"))
    assert cost("www.good.test") == 4 + len(wire_name("www.good.test"))
    assert cost("WWW.good.test") == 0  # it is cached
    assert cost("www.good.test", "TXT") == 4
    world.now += 55
    assert (cost("www.good.test"), world.exchange.counts["refreshes"]) == (4, 1)


def test_denied_names_are_free_and_the_keys_above_allowed_names_are_not():
    world = Limited(native("app", "www.exact.test"), budget=512)
    assert world.cost("a.tunnel.test") == 0
    assert world.cost("exact.test", "DNSKEY") == 4 + len(wire_name("exact.test"))


@pytest.mark.exhaustive
def test_a_name_is_new_again_after_4096_others():
    world = Limited(budget=1_000_000)
    world.ttl = 0
    for number in range(4_097):
        world.cost(f"{number}.t")
    assert (world.cost("1.t"), world.cost("0.t")) == (4, 4 + len(wire_name("0.t")))


def test_a_used_up_budget_fails_new_names_until_it_has_refilled():
    world = Limited(budget=3_600)
    world.code("known.good.test")
    world.use_up()
    reply = world.reply_to(dns.message.make_query("new.good.test", "A", use_edns=0))
    assert (outcome(reply), reply.options[0].text) == ("SERVFAIL", "the endpoint has used up its DNS budget")
    assert (world.events[-1].cause, world.exchange.counts["over_budget"]) == ("budget", 3)
    assert {world.code(name) for name in ("exact.test", "known.good.test", "db.cluster.local")} == {"NOERROR"}
    world.now += 4 + len(wire_name("new.good.test"))  # a byte each second
    assert (world.code("new.good.test"), world.code("two.good.test")) == ("NOERROR", "SERVFAIL")


def test_a_reload_refills_nothing_and_a_larger_budget_adds_the_difference():
    world = Limited(budget=1_000)
    world.use_up()
    without_app = ENDPOINTS.replace("name: app", "name: other")
    for change in ({"budget": 1_000}, {}, {"budget": 512}, {"budget": 1_000, "endpoints": without_app}):
        world.reload(**change)
        world.code("exact.test")
        world.reload(budget=1_000)
        assert world.code("new.good.test") == "SERVFAIL"
    world.reload(budget=1_020)
    assert (world.code("new.good.test"), world.code("two.good.test")) == ("NOERROR", "SERVFAIL")


def test_below_half_a_stale_answer_saves_the_rest_for_new_names():
    world = Limited(budget=3_600)
    world.ttl = 2
    world.code("short.good.test")
    for number in range(40):
        world.cost(f"{number:050}.t")
    world.now += 3
    assert not world.leaves("short.good.test")
    assert (outcome(world.replies()[-1]), world.events[-1].server) == (PUBLIC, "stale cache")
    assert world.leaves("new.good.test")
    world.now += 1_000
    assert world.leaves("short.good.test")


@pytest.mark.parametrize("age", [55, 70], ids=["due for a refresh", "stale"])
def test_one_endpoints_budget_changes_nothing_for_another(age):
    world = Limited(budget=512)
    world.code("shared.good.test")
    world.now += age
    world.use_up()
    assert not world.leaves("shared.good.test")
    assert world.leaves("shared.good.test", source=GUEST)
    assert world.exchange.counts["stale"] == (age > 60)
    assert (world.code("new.good.test"), world.code("new.good.test", source=GUEST)) == ("SERVFAIL", "NOERROR")


def test_only_the_query_that_starts_a_flight_pays_for_it():
    world = Limited(budget=512)
    for source in (APP, GUEST, APP):
        world.send(dns.message.make_query("a.good.test", "A"), source)
    assert (len(world.log), world.exchange.clients.budgets.paid) == (1, 4 + len(wire_name("a.good.test")))


def test_audit_mode_changes_no_query_and_records_what_would_be_refused():
    world = Limited(annotated(cilium("app", EVERY_NAME), mode="audit", dns_strict="true", dns_budget="512"))
    names = ["a.tunnel.test", *(f"{number:050}.good.test" for number in range(10))]
    assert all(map(world.leaves, names))
    assert outcome(world.reply_to(dns.message.make_query("x.cluster.local", "MX", "CH"))) == "NOERROR"
    world.reply_to(loaded_query("b.good.test"))
    assert len(world.log[-1][1].options) == 2
    audited = [
        e.verdict.reason for e in world.events if isinstance(e, RequestEvent) and e.outcome == "audited"
    ]
    assert audited[0].startswith("dns.strict allows only the names")
    assert audited[-1].endswith("only unsigned queries of class IN")
    assert audited.count("the endpoint has used up its DNS budget") == 3
    assert world.exchange.counts["over_budget_audited"] == 3
    assert not any(event.cause for event in world.events if isinstance(event, ResponseEvent))


def test_an_audited_deny_entry_does_not_make_its_names_free():
    selector = {"matchLabels": {"app": "app"}}
    trial = document("EgressPolicy", "trial", endpointSelector=selector, mode="audit", deny=["*.tunnel.test"])
    assert Limited(USUAL + trial, budget=512).cost("a.tunnel.test") == 4 + len(wire_name("a.tunnel.test"))


@pytest.mark.parametrize("seed", exhaustive_after(2, range(12)))
def test_the_server_never_gets_more_than_the_budget_describes(seed):
    """Whatever a client does, the queries that arrive upstream can be written down in the budget's bytes."""
    chance = random.Random(seed)
    budget = chance.choice([512, 1_000])
    world = Limited(budget=budget, answers=chance.choice([0, 20, 10_000]))
    names, known, written, read = ["exact.test", "x.cluster.local"], set(), [(world.now, 0)], 0
    for _ in range(400):
        world.now += chance.choice([0, 0, 0, 0.5, 3, 50]) if chance.random() < 0.995 else 5_000
        world.ttl = chance.choice([0, 2, 8, 60])
        if chance.random() < 0.02:
            world.reload(budget=budget)
        if chance.random() < 0.4:
            names.append(f"{chance.randbytes(chance.randint(1, 31)).hex()}.tunnel.test")
        name, qtype = chance.choice(names[:2] + names[-8:]), chance.choice(["A", "A", "TXT", "TYPE4711"])
        plain = dns.message.make_query(name, qtype, want_dnssec=chance.random() < 0.3)
        source = chance.choice([APP, packed("fd10::11")])
        world.reply_to(
            chance.choice([plain, loaded_query(name, qtype)]), source, stream=chance.random() < 0.2
        )

        total = written[-1][1]
        for _, sent in world.log[read:]:
            assert (sent.flags & ~0x0110, sent.ednsflags & ~0x8000) == (dns.flags.AD, 0)
            assert (sent.payload, list(sent.options), sent.additional) == (1232, [], [])
            asked = sent.question[0].name.canonicalize()
            if str(asked) != "x.cluster.local." and (str(asked), sent.question[0].rdtype) != (
                "exact.test.",
                1,
            ):
                total += 4 + (0 if asked in known else len(asked.to_wire()))
                known.add(asked)
        read = len(world.log)
        written.append((world.now, total))

    assert world.exchange.counts["over_budget"], "the client has reached the limit"
    assert world.exchange.clients.budgets.paid == written[-1][1]
    # The bound holds for every span of time, and not only since the start.
    lowest = 0.0
    for (_, before), (at, after) in pairwise(written):
        refill = budget * (at - written[0][0]) / 3_600
        lowest = min(lowest, before - refill)
        assert after - refill - lowest <= budget + 1e-6
