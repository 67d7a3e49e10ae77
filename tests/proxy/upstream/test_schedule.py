"""Which server is asked and when, as clients and servers see it."""

import pytest
from helpers.engine.exchange_world import STRICT
from helpers.engine.moody_servers import REFUSED, SERVFAIL, TTL, Habit, Network

from dnsproxy.cache.failures import Failures
from dnsproxy.proxy.own_lookups.lookup import look_up_upstream
from dnsproxy.wire import names

any_transport = pytest.mark.parametrize("encrypted", [(), (0, 1)], ids=["UDP", "streams"])


def measured(*habits, **settings):
    network = Network(*habits, **settings)
    network.traffic(10)
    network.run(1)
    return network


def times(lookup):
    return pytest.approx([each.sent_at - lookup.started for each in lookup.messages], abs=0.16)


# -- errors and late answers ------------------------------------------------------------------------------


@any_transport
@pytest.mark.parametrize(
    ("habits", "server"),
    [
        ([Habit(1.5), Habit(rcode=REFUSED)], 0),
        ([Habit(3.5), Habit(rcode=SERVFAIL)], 0),
        ([Habit(1.5), Habit(is_closed=True)], 0),
        ([Habit(1.2, rcode=SERVFAIL), Habit(0.5)], 1),
        ([Habit(1.2, rcode=SERVFAIL), Habit(0.5), Habit()], 1),
        ([Habit(1.2, is_closed=True), Habit(0.5), Habit()], 1),
    ],
)
def test_an_error_does_not_beat_an_answer_that_is_on_its_way(habits, server, encrypted):
    network = Network(*habits, encrypted=encrypted)
    assert network.look_up("a").outcome == server
    assert network.ask("a").outcome == server, "from the cache"


@pytest.mark.parametrize("rcode", [REFUSED, SERVFAIL])
def test_the_last_error_is_passed_on_at_once(rcode):
    lookup = Network(Habit(rcode=rcode), Habit(rcode=rcode)).look_up()
    assert (lookup.outcome, lookup.wait) == ("error", pytest.approx(0.04))


@pytest.mark.parametrize("delay", [0.9, 3.5])
@pytest.mark.parametrize("after_outage", [False, True])
def test_a_slow_answer_renews_a_stale_one(delay, after_outage):
    network = Network(Habit())
    network.look_up("a")
    network.run(TTL)
    if after_outage:
        network.habits[0] = Habit(loss=1)
        assert network.look_up("a").outcome == "stale"
        network.run(5)
    network.habits[0] = Habit(delay)
    first = network.ask("a")
    network.run(delay + 0.01)
    assert first.wait < 1.9
    assert network.ask("a").outcome == 0


def test_a_client_waits_on_if_its_stale_answer_is_about_to_go():
    network = Network(Habit(), stale=2)
    network.look_up("a")
    network.run(TTL + 1)
    network.habits[0] = Habit(3)
    assert network.look_up("a").outcome == 0


def test_a_client_that_joins_a_refresh_gets_its_stale_answer_in_time():
    network = Network(Habit(), attempt=4.0)
    network.look_up("a")
    network.habits[0] = Habit(loses_next=9)
    network.run(TTL - 1.1)
    assert network.ask("a").ident, "a refresh"
    network.run(0.2)
    lookup = network.look_up("a")
    assert (lookup.outcome, lookup.wait) == ("stale", pytest.approx(1.8, abs=0.06))


def test_a_silent_server_in_the_middle_comes_last():
    network = measured(Habit(rcode=REFUSED), Habit(loss=1), Habit())
    assert network.look_up().asked == [0, 2]


def test_a_server_whose_probes_take_longer_than_its_turn_is_often_passed_over():
    lookups = measured(Habit(1.5), Habit()).traffic(30)
    assert sum(each.asked == [1] for each in lookups) > len(lookups) / 4


def test_the_refreshes_of_an_outage_leave_room_for_another_route():
    network = Network(Habit(), Habit(), queries=100)
    network.reload(0, routes={"well.lookup.test": [1]})
    for number in range(100):
        network.look_up(f"known{number}")
    network.habits[0].loss = 1
    network.traffic(10, rate=0.2)
    assert {network.ask(f"known{number}").outcome for number in range(1, 100)} == {"stale"}
    assert network.look_up("well").outcome == 1


def test_a_name_that_keeps_failing_is_asked_again_after_five_seconds():
    failures, asked = Failures(), []
    for now in range(20):
        if failures.reason(b"key", now) is None:
            asked.append(now)
            failures.add(b"key", "", now)
    assert asked == [0, 1, 3, 7, 12, 17]


def test_a_name_that_fails_once_a_day_is_asked_again_after_a_second():
    failures = Failures()
    for now in range(0, 7 * 86_400, 86_400):
        failures.add(b"key", "timeout", now)
        assert (failures.reason(b"key", now + 0.9), failures.reason(b"key", now + 1)) == ("timeout", None)


# -- repeats ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "asked", "wait"),
    [
        ({}, [0, 0], 0.1),
        ({"prefix": "10.0.0"}, [0, 0], 0.55),
        ({"prefix": "127.0.0", "attempt": 3.0}, [0, 0], 1.55),
        ({"encrypted": [0]}, [0, 1], 1.05),
    ],
)
def test_a_lost_datagram_is_repeated_early_at_its_server(settings, asked, wait):
    network = measured(Habit(), Habit(), **settings)
    network.habits[0].loses_next = 1
    lookup = network.look_up()
    assert (lookup.asked, lookup.wait) == (asked, pytest.approx(wait, abs=0.03))


@pytest.mark.parametrize("seconds", [0.6, 9])
@pytest.mark.parametrize("prefix", ["198.51.100", "10.0.0"])
def test_after_many_slow_names_a_lost_datagram_still_stays_at_its_server(prefix, seconds):
    network = measured(Habit(slow_names=seconds), Habit(), prefix=prefix)
    network.traffic(5, "slow{}", source=STRICT)
    network.run(10)
    network.habits[0].loses_next = 1
    assert network.look_up().asked == [0, 0]


def test_a_refused_name_does_not_cost_the_repeats():
    network = measured(Habit(), Habit())
    for _ in range(3):
        network.habits[0] = Habit(loses_next=1)
        assert network.look_up().asked == [0, 0]
        network.habits[0] = Habit(rcode=REFUSED)
        assert network.look_up().asked == [0, 1]


def test_each_of_two_silent_servers_gets_its_last_datagram():
    network = measured(Habit(), Habit())
    network.habits = [Habit(loss=1), Habit(loss=1)]
    network.look_up()
    assert network.look_up().asked == [0, 0, 1, 1, 0, 1]


def test_a_server_that_has_refused_a_repeat_gets_few_more():
    network = measured(Habit(refuses_repeats=True, slow_names=0.35))
    lookups = [network.look_up(label) for label in ["slow{}", "n{}", "n{}"] * 10]
    assert sum(len(each.asked) - 1 for each in lookups) == 1


@pytest.mark.parametrize(("delay", "timeout"), [(0.6, 4), (0.02, 30)])
def test_the_last_datagram_leaves_soon_after_an_outage(delay, timeout):
    network = measured(Habit(delay), timeout=timeout)
    network.habits[0].loss = 1
    lookup = network.ask()
    network.run(2.2)
    network.habits[0].loss = 0
    network.run(1.7)
    assert lookup.outcome == 0


@pytest.mark.parametrize(("delay", "seconds"), [(0.3, 2), (0.6, 40)])
def test_a_far_server_gets_no_repeats_once_it_is_measured(delay, seconds):
    network = measured(Habit())
    network.habits[0] = Habit(delay)
    network.traffic(seconds)
    assert [network.look_up().asked for _ in range(5)] == [[0]] * 5
    assert network.servers[0].round_trips.usual == delay


def test_a_server_gets_an_equal_datagram_in_each_turn_and_one_early_repeat():
    network = measured(Habit())
    network.habits[0].loses_next = 9
    lookup = network.look_up()
    assert times(lookup) == [0, 0.1, 1, 2, 3]
    assert len({(each.channel, each.wire) for each in network.messages[-5:]}) == 1, "port, ID and letters"
    assert not network.exchange.counts["looped"]


def test_a_query_that_joins_after_the_last_datagram_gets_datagrams_of_its_own():
    network = Network(Habit(loses_next=5))
    network.ask("a")
    network.run(3.5)
    assert network.look_up("a").outcome == 0


@pytest.mark.parametrize(("loss", "most"), [(0.4, 1.36), (0.9, 1.1), (1, 1.03)])
def test_an_overloaded_server_gets_few_repeats_and_earns_them_again(loss, most):
    network = measured(Habit(), attempt=4.0)
    network.habits[0] = Habit(loss=loss)
    lookups = network.traffic(5, rate=200)
    assert sum(len(each.asked) for each in lookups) / len(lookups) < most
    network.habits[0] = Habit()
    network.traffic(5)
    network.habits[0].loses_next = 1
    assert network.look_up().wait < 0.15


@pytest.mark.parametrize(("habits", "seconds"), [([], 3), ([Habit()], 0.5)])
def test_a_refused_repeat_does_not_end_the_attempt(habits, seconds):
    network = measured(Habit(refuses_repeats=True, slow_names=seconds), *habits)
    lookup = network.look_up("slow")
    assert (lookup.outcome, set(lookup.asked), lookup.messages[1].rcode) == (0, {0}, REFUSED)


# -- the order --------------------------------------------------------------------------------------------


@any_transport
@pytest.mark.parametrize("delay", [0.02, 0.8])
def test_a_slow_name_moves_no_other_name_to_the_second_server(delay, encrypted):
    network = measured(Habit(delay, slow_names=9), Habit(), encrypted=encrypted)
    for _ in range(60):
        network.ask("slow{}", source=STRICT)
        assert network.ask().asked == [0]
        network.run(network.random.expovariate(0.7))


@any_transport
@pytest.mark.parametrize(
    "habit",
    [
        Habit(0.3),
        Habit(1.5),
        Habit(loss=0.3),
        Habit(loss=1),
        Habit(0.001, rcode=REFUSED),
        Habit(is_closed=True),
    ],
)
def test_a_bad_server_loses_its_place_and_wins_it_back(habit, encrypted):
    network = measured(Habit(0.01), Habit(0.03), fastest_first=True, encrypted=encrypted)
    network.habits[0] = habit
    lookups = network.traffic(15)
    assert max(each.wait for each in lookups) < 0.15
    assert lookups[-1].asked == [1]
    network.habits[0] = Habit(0.01)
    assert network.traffic(45)[-1].asked == [0]


@pytest.mark.parametrize("is_overtaken", [False, True])
def test_only_the_probe_of_an_overtaken_server_can_be_taken_for_a_loop(is_overtaken):
    network = Network(Habit(9 if is_overtaken else 0.2), Habit(0.2), fastest_first=True)
    network.ask()
    network.run(0.7 if is_overtaken else 0.1)
    assert network.flights.probed(names.ROOT) == network.servers[:is_overtaken]


def test_a_dead_server_is_reported_although_no_query_waits_for_it():
    network = measured(Habit(), Habit(loss=1), fastest_first=True)
    assert [server.health for server in network.servers] == ["ok", "failing"]


@pytest.mark.parametrize(("first", "second", "best"), [(0.02, 0.012, 0), (0.3, 0.26, 0), (0.04, 0.02, 1)])
def test_places_change_only_for_a_clear_gain(first, second, best):
    network = measured(Habit(first), Habit(0.9), fastest_first=True)
    network.habits[1] = Habit(second)
    assert network.traffic(40)[-1].asked == [best]


def test_the_slow_names_of_one_client_do_not_spoil_the_choice_for_others():
    network = measured(Habit(0.06, slow_names=0.7), Habit(slow_names=0.7), fastest_first=True)
    network.traffic(10, "slow{}", source=STRICT, rate=50)
    network.habits[0].slow_names = 0
    network.traffic(10, "slow{}", source=STRICT, rate=50)
    network.run(0.3)
    assert network.look_up().asked == [1]
    network.habits[1].loses_next = 1
    assert network.look_up().wait < 0.17


def test_each_route_is_ranked_by_itself_and_probed_only_while_it_is_used():
    network = Network(Habit(0.001), Habit(0.001), Habit(0.3), Habit(), fastest_first=True)
    network.reload(0, 1, routes={"lookup.test": [2, 3]})
    assert network.traffic(5)[-1].asked == [3]
    assert {each.channel.server for each in network.probes} == set(network.servers[2:])
    assert {each.name for each in network.probes} == {names.from_text("lookup.test")}


@pytest.mark.parametrize(("fastest_first", "probes"), [(False, 0), (True, 8)])
def test_measuring_sends_nothing_while_no_client_asks(fastest_first, probes):
    network, answers = measured(Habit(), Habit(), fastest_first=fastest_first), []
    assert len(network.probes) == probes
    network.habits[0].loses_next = 1
    network.run(60)
    look_up_upstream(network.flights, network.force, b"\1a\0", 1, network.clock, answers.append)
    network.run(60)
    assert (len(network.probes), len(answers), network.flights.is_idle) == (probes, 1, True)
