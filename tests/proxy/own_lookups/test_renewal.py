"""An idle address stays while its name still has it: the caches, the collector and the renewer together."""

import dns.flags
import dns.message
import dns.rcode
import pytest
from helpers.engine.resolver_world import (
    AUDITED_DENIAL,
    DAY,
    DOCUMENTS,
    FIRST,
    HOUR,
    SECOND,
    WWW,
    Idle,
    restarted,
)

from dnsproxy.cache.renewals import LIFE, PATIENCE
from dnsproxy.proxy.own_lookups.renewer import PER_ENDPOINT
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.wire import addresses

OFFICE = addresses.from_text("198.51.100.99")


def resolved_once(spec=WWW, **options):
    idle = Idle(spec, **options)
    idle.look_up("www.example.com")
    idle.log.clear()
    return idle


def test_without_the_setting_an_idle_address_closes_and_nothing_is_asked():
    idle = resolved_once(renew=False)
    idle.wait(4 * HOUR)
    assert (idle.ports(FIRST), idle.questions()) == (set(), [])


def test_an_address_that_was_never_used_stays_for_a_week_and_then_closes():
    idle = resolved_once()
    idle.wait(LIFE)
    assert idle.ports(FIRST) == {443}
    idle.wait(4 * HOUR)
    assert idle.ports(FIRST) == set()
    assert set(idle.questions()) == {"www.example.com. in a"}
    assert idle.events[2:] == []


def test_the_week_runs_from_the_last_use():
    idle = resolved_once()
    idle.wait(6 * DAY)
    idle.caches.zombies["default/ci"].note_use(addresses.from_text(FIRST), idle.now)
    idle.wait(LIFE - HOUR)
    assert idle.ports(FIRST) == {443}


def test_an_address_that_the_name_has_lost_closes_and_the_new_one_stays_closed():
    idle = resolved_once()
    idle.wait(DAY)
    idle.zone["www.example.com"] = f"A {SECOND}"
    idle.wait(DAY + HOUR)
    assert (idle.ports(FIRST), idle.ports(SECOND)) == (set(), set())
    idle.log.clear()
    idle.wait(DAY)
    assert idle.questions() == []


def test_a_connection_that_begins_while_its_address_is_asked_for_is_not_cut():
    idle = resolved_once()
    idle.zone["www.example.com"] = f"A {SECOND}"
    idle.serve = lambda *_: None
    while not idle.log:
        idle.wait(600)
    idle.now += 1
    idle.answer_from_zone(*idle.log[-1])
    idle.connected = {FIRST}
    idle.collect()
    idle.wait(HOUR)
    assert idle.ports(FIRST) == {443}


def test_an_address_in_use_stays_although_its_name_has_lost_it():
    idle = resolved_once()
    idle.zone["www.example.com"] = f"A {SECOND}"
    idle.connected = {FIRST}
    idle.wait(DAY)
    assert (idle.ports(FIRST), idle.questions()) == ({443}, [])


def test_each_name_of_a_shared_address_keeps_only_its_own_ports():
    idle = resolved_once("  allow: [www.example.com:443, ssh.example.com:22]")
    idle.zone["ssh.example.com"] = f"A {FIRST}"
    idle.look_up("ssh.example.com")
    del idle.zone["ssh.example.com"]
    idle.wait(4 * HOUR)
    assert idle.ports(FIRST) == {443}


def test_an_address_from_a_link_is_renewed_by_the_allowed_name():
    idle = Idle()
    idle.zone = {"www.example.com": "CNAME cdn.test.", "cdn.test": f"A {FIRST}"}
    idle.look_up("www.example.com", "AAAA")
    idle.look_up("cdn.test")
    idle.log.clear()
    idle.wait(DAY)
    assert (idle.ports(FIRST), set(idle.questions())) == ({443}, {"www.example.com. in a"})


@pytest.mark.parametrize(
    "spec",
    ["  allow: [other.example.com:443]", WWW + "\n  deny: [www.example.com]", "  resolve: [www.example.com]"],
)
def test_a_name_that_opens_nothing_any_longer_is_not_asked_for(spec):
    idle = resolved_once()
    idle.wait(DAY)
    idle.swap(DOCUMENTS + spec)
    idle.log.clear()
    assert idle.ports(FIRST) == set()
    idle.wait(DAY + HOUR)
    idle.swap(DOCUMENTS + WWW)
    assert (idle.ports(FIRST), idle.questions()) == (set(), [])


def test_a_name_that_has_become_the_alias_of_a_denied_one_loses_its_address():
    idle = resolved_once(WWW + "\n  deny: [tracker.test]")
    idle.zone = {"www.example.com": "CNAME tracker.test.", "tracker.test": f"A {FIRST}"}
    idle.wait(4 * HOUR)
    assert idle.ports(FIRST) == set()


@pytest.mark.parametrize("age", [0, HOUR + 1200, DAY])
def test_a_lookup_that_is_denied_for_its_target_ends_the_address_without_grace(age):
    idle = resolved_once(WWW + "\n  deny: [tracker.test]")
    idle.wait(age)
    idle.zone = {"www.example.com": "CNAME tracker.test.", "tracker.test": f"A {FIRST}"}
    idle.now += 61
    assert idle.look_up("www.example.com") == ("NXDOMAIN", [])
    idle.wait(180, step=60)
    assert idle.ports(FIRST) == set()


def test_an_audited_name_is_renewed_so_that_enforcing_cuts_nothing_off():
    idle = resolved_once("  mode: audit\n  allow: []")
    idle.wait(DAY)
    idle.swap(DOCUMENTS + WWW)
    assert idle.ports(FIRST) == {443}


def test_a_deny_entry_in_audit_mode_ends_no_renewal():
    idle = resolved_once(WWW + AUDITED_DENIAL)
    idle.wait(DAY)
    assert idle.ports(FIRST) == {443}


@pytest.mark.parametrize("age", [0, HOUR + 1200, DAY])
def test_cache_clean_ends_grace_and_renewal_until_the_next_lookup(age):
    idle = resolved_once()
    idle.wait(age)
    idle.clean("www.example.com")
    idle.wait(180, step=60)
    assert idle.ports(FIRST) == set()
    idle.now += 61
    idle.look_up("www.example.com")
    idle.wait(DAY)
    assert idle.ports(FIRST) == {443}


def test_after_cache_clean_an_address_lasts_only_as_long_as_its_connection():
    idle = resolved_once()
    idle.connected = {FIRST}
    idle.wait(DAY)
    idle.clean("www.example.com")
    idle.wait(HOUR)
    assert idle.ports(FIRST) == {443}
    idle.connected = set()
    idle.wait(180, step=60)
    assert idle.ports(FIRST) == set()


def respond_with(idle, code):
    def serve(channel, query):
        response = dns.message.make_response(query)
        response.set_rcode(code)
        idle.act(idle.exchange.answer(channel, response.to_wire(), idle.now))

    return serve


@pytest.mark.parametrize("failure", ["silence", dns.rcode.SERVFAIL, dns.rcode.NOERROR])
def test_an_outage_closes_nothing_for_a_day(failure):
    idle = resolved_once()
    idle.wait(DAY)
    idle.serve = (lambda *_: idle.tick(idle.now + 5)) if failure == "silence" else respond_with(idle, failure)
    idle.wait(PATIENCE)
    assert idle.ports(FIRST) == {443}
    idle.wait(DAY + HOUR)  # The outage counts from the first question that it hits, and these are rare.
    assert idle.ports(FIRST) == set()


def test_a_truncated_answer_is_asked_for_again_over_tcp():
    idle = resolved_once()

    def serve(channel, query):
        if channel.stream:
            idle.answer_from_zone(channel, query)
            return
        response = dns.message.make_response(query)
        response.flags |= dns.flags.TC
        idle.act(idle.exchange.answer(channel, response.to_wire(), idle.now))

    idle.serve = serve
    idle.wait(2 * DAY)
    assert idle.ports(FIRST) == {443}


@pytest.mark.parametrize("age", [0, 3 * DAY])
def test_a_restart_neither_ends_nor_prolongs_the_week(age):
    before = resolved_once()
    before.wait(age)
    idle = restarted(before)
    idle.wait(LIFE - DAY - age)
    assert idle.ports(FIRST) == {443}
    idle.wait(DAY + HOUR if age == 0 else 3 * HOUR)
    assert idle.ports(FIRST) == set()


@pytest.mark.parametrize("age", [0, HOUR + 600])
def test_a_restart_does_not_undo_cache_clean(age):
    before = resolved_once()
    before.wait(age)
    before.clean("www.example.com")
    before.collect()
    idle = restarted(before)
    assert idle.ports(FIRST) == {443}
    idle.wait(180, step=60)
    assert idle.ports(FIRST) == set()


def test_a_name_is_renewed_at_the_server_that_the_client_uses_also_after_a_restart():
    settings = DnsSettings(servers=frozenset({OFFICE}))
    before = Idle(dns=settings)
    before.look_up("www.example.com", server=OFFICE)
    idle = restarted(before, dns=settings)
    idle.wait(DAY)
    assert {channel.server.address for channel, _ in idle.log} == {"198.51.100.99"}
    assert idle.ports(FIRST) == {443}


def test_an_address_stays_if_one_of_the_servers_in_use_has_it():
    idle = resolved_once(dns=DnsSettings(servers=frozenset({OFFICE})))
    idle.look_up("www.example.com", "AAAA", server=OFFICE)
    nothing_there = respond_with(idle, dns.rcode.NXDOMAIN)

    def serve(channel, query):
        is_office = channel.server.address == "198.51.100.99"
        (nothing_there if is_office else idle.answer_from_zone)(channel, query)

    idle.serve = serve
    idle.wait(2 * DAY)
    assert idle.ports(FIRST) == {443}


def many_names(count, **options):
    idle = Idle("  allow: ['*.example.com:443']", **options)
    for number in range(count):
        idle.zone[f"n{number}.example.com"] = f"A 93.184.{number // 250}.{number % 250}"
        idle.look_up(f"n{number}.example.com")
    idle.log.clear()
    return idle


def test_an_idle_name_costs_two_questions_on_its_first_day():
    idle = many_names(20)
    idle.wait(DAY)
    assert len(idle.log) == 2 * 20


def test_one_endpoint_gets_only_a_few_questions_at_a_time():
    idle = many_names(50)
    renew_once, rounds = idle.renew_once, []

    def counting():
        before = len(idle.log)
        renew_once()
        rounds.append(len(idle.log) - before)

    idle.renew_once = counting
    idle.wait(4 * HOUR)
    assert (max(rounds), sum(rounds)) == (PER_ENDPOINT, 50)


def test_renewals_are_paid_for_and_leave_half_of_the_budget_to_the_client():
    idle = many_names(20, dns=DnsSettings(limits=QueryLimits(budget=512)))
    paid = idle.exchange.clients.budgets.paid
    idle.force.policy.limit_queries(QueryLimits(budget=100))
    idle.wait(4 * HOUR)
    assert len(idle.log) == 12  # 4 bytes each, out of 50
    assert idle.exchange.clients.budgets.paid - paid == 48
    assert idle.ports("93.184.0.19") == {443}


def test_a_renewal_that_waits_for_the_budget_closes_nothing():
    idle = many_names(3, dns=DnsSettings(limits=QueryLimits(budget=512)))
    idle.force.policy.limit_queries(QueryLimits(budget=4))
    idle.wait(3 * DAY)
    assert (idle.questions(), idle.ports("93.184.0.2")) == ([], {443})


def test_the_queries_for_a_name_that_was_visited_once():
    idle = resolved_once()
    idle.wait(LIFE)
    assert idle.ports(FIRST) == {443}
    idle.wait(DAY)
    assert (idle.ports(FIRST), len(idle.log)) == (set(), 8)


def test_a_lost_address_closes_within_a_day():
    idle = resolved_once()
    while len(idle.log) < 4:
        idle.wait(600)
    idle.zone["www.example.com"] = f"A {SECOND}"
    idle.wait(DAY + 1200)
    assert idle.ports(FIRST) == set()


def test_a_connection_after_a_restart_does_not_undo_cache_clean():
    before = resolved_once()
    before.connected = {FIRST}
    before.wait(DAY)
    before.clean("www.example.com")
    idle = restarted(before)
    idle.connected = {FIRST}
    idle.wait(HOUR)
    assert idle.ports(FIRST) == {443}
    idle.connected = set()
    idle.wait(180, step=60)
    assert idle.ports(FIRST) == set()


def test_after_a_restart_a_renewed_address_sleeps_at_once_and_a_lost_one_waits_for_two_scans():
    idle = resolved_once()
    idle.wait(DAY)
    idle = restarted(idle)
    zombies = idle.caches.zombies["default/ci"]
    idle.collect()
    assert (len(zombies), zombies.watched()) == (1, [])
    idle.zone["www.example.com"] = f"A {SECOND}"
    idle.renew_once()
    idle.wait(600)
    assert len(zombies) == 1
    idle.wait(600)
    assert len(zombies) == 0
