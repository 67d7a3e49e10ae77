"""Servers with a rate limit, a NAT, a cache or a substitute, on virtual time."""

import pytest
from helpers.engine.core import leases
from helpers.engine.exchange_world import CI, STRICT
from helpers.engine.moody_servers import REFUSED, SERVFAIL, Habit, Network

PRIVATE, PUBLIC = "10.0.0", "198.51.100"
DAY = 86_400

any_address = pytest.mark.parametrize("prefix", [PRIVATE, PUBLIC])
any_order = pytest.mark.parametrize("fastest_first", [False, True])


def in_use(*habits, **settings):
    network = Network(*habits, **settings)
    network.traffic(10, rate=2)
    network.run(5)
    return network


def ports(messages):
    return len({each.channel for each in messages})


# -- lost datagrams ---------------------------------------------------------------------------------------


@any_address
@pytest.mark.parametrize("rate", [1_000, 1e20], ids=["on all sockets", "in one batch"])
def test_a_burst_passes_a_rate_limit(rate, prefix):
    network = in_use(Habit(rate_limit=20), prefix=prefix)
    lookups = network.traffic(72 / rate, rate=rate)
    network.run(5)
    assert [each.outcome for each in lookups] == [0] * 72


def test_a_short_outage_costs_one_attempt():
    network = in_use(Habit())
    network.habits[0].loss = 1
    lookup = network.ask()
    network.run(0.3)
    network.habits[0].loss = 0
    network.run(0.8)
    assert lookup.outcome == 0


def test_servers_that_were_asked_together_are_found_to_be_down_together():
    network = in_use(Habit(), Habit(), fastest_first=True)
    network.habits = [Habit(loss=1), Habit(loss=1)]
    network.ask()
    network.run(2)
    assert [server.health for server in network.servers] == ["failing", "failing"]


# -- a dead server beside one that fails ------------------------------------------------------------------


@any_order
@pytest.mark.parametrize("encrypted", [(), (0,)], ids=["UDP", "streams"])
@pytest.mark.parametrize("habit", [Habit(rcode=SERVFAIL), Habit(rcode=REFUSED), Habit(is_closed=True)])
def test_a_long_dead_server_delays_an_error_by_one_attempt(habit, encrypted, fastest_first):
    settings = {"encrypted": encrypted, "fastest_first": fastest_first}
    network = in_use(Habit(loss=1), Habit(), **settings)
    network.habits[1] = habit
    lookup = network.look_up()
    assert (lookup.outcome, lookup.wait) == ("error", pytest.approx(1.05, abs=0.05))
    network.habits[0] = Habit(0.9)
    assert network.look_up().outcome == 0


@any_order
@pytest.mark.parametrize("rate", [0.1, 0.4, 5])
def test_a_server_that_takes_three_seconds_for_everything_beats_an_error(rate, fastest_first):
    network = in_use(Habit(3), Habit(), fastest_first=fastest_first)
    network.habits[1].rcode = SERVFAIL
    lookups = network.traffic(60, rate=rate)
    network.run(4)
    assert {each.outcome for each in lookups} == {0}


def test_a_reply_that_came_too_late_earns_a_dead_server_the_whole_timeout_again():
    network = in_use(Habit(loss=1), Habit(rcode=SERVFAIL))
    network.habits[0] = Habit(2)
    assert network.look_up().outcome == "error"
    assert network.look_up().outcome == 0


# -- dead flows -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("dead_sockets", [1, 4])
@pytest.mark.parametrize("delay", [0.001, 0.6])
@pytest.mark.parametrize("rate", [0.2, 50])
def test_no_lookup_fails_of_dead_flows(rate, delay, dead_sockets):
    network = in_use(Habit(delay))
    network.habits[0].dead_flows = network.servers[0].udp[:dead_sockets]
    lookups = network.traffic(20, rate=rate)
    network.run(4)
    assert {each.outcome for each in lookups} == {0}
    assert max(ports(each.messages) for each in lookups) == 2


def test_the_slow_names_of_another_client_do_not_hide_a_dead_flow():
    network = in_use(Habit(slow_names=3.5))
    network.traffic(10, "slow{}", source=STRICT)
    network.habits[0].dead_flows = list(network.servers[0].udp)
    network.run(4)
    assert network.look_up().outcome == 0


@pytest.mark.parametrize("start", [Network, in_use])
@pytest.mark.parametrize("delay", [0.001, 0.6, 1.2])
def test_a_slow_name_gets_no_further_port(delay, start):
    network = start(Habit(delay, slow_names=9))
    network.traffic(30, "slow{}", rate=0.7)
    assert ports(network.messages) <= 4


def test_a_refusal_on_the_new_port_does_not_beat_the_answer_on_the_old_one():
    network = in_use(Habit())
    network.habits[0] = Habit(3)
    lookup = network.ask()
    network.run(1.9)
    network.habits[0] = Habit(rcode=REFUSED)
    network.run(2)
    assert (lookup.outcome, ports(lookup.messages)) == (0, 2)


def test_late_answers_show_that_a_socket_is_alive():
    network = in_use(Habit(), Habit())
    network.habits[0] = Habit(1.2)
    network.traffic(0.5)
    network.habits[0].loss = 1  # The probes get no reply.
    sockets = list(network.servers[0].udp)
    network.run(5)
    assert network.servers[0].udp == sockets


def test_an_outage_takes_few_sockets_and_queries():
    network = in_use(Habit())
    network.habits[0].loss = 1
    lookups = network.traffic(60)
    assert ports(network.messages) <= 4 + 6 * 4
    assert len(network.probes) <= 10 + 6 * 4
    assert max(ports(each.messages) for each in lookups) == 2
    assert max(len(each.messages) for each in lookups) == 5


# -- substitutes ------------------------------------------------------------------------------------------


def with_substitute(first, prefix=(PRIVATE, PUBLIC), **settings):
    return Network(first, Habit(ttl=DAY), prefix=prefix, **settings)


@pytest.mark.parametrize(
    ("habit", "settings", "later_server"),
    [
        (Habit(loss=1), {}, 0),
        (Habit(is_closed=True), {}, 0),
        (Habit(rcode=REFUSED), {}, 1),
        (Habit(loss=1), {"fastest_first": True}, 1),
        (Habit(loss=1), {"prefix": PRIVATE}, 0),
        (Habit(loses_next=2), {"prefix": PRIVATE}, 0),
        (Habit(rcode=REFUSED), {"prefix": PRIVATE}, 1),
        (Habit(loss=1), {"prefix": PRIVATE, "fastest_first": True}, 1),
        (Habit(loss=1), {"prefix": PUBLIC}, 1),
        (Habit(loss=1), {"prefix": (PUBLIC, PRIVATE)}, 1),
    ],
)
def test_only_an_answer_for_an_absent_private_server_is_kept_briefly(habit, settings, later_server):
    network = with_substitute(habit, **settings)
    assert network.look_up("inner").outcome == 1
    network.habits[0] = Habit()
    network.run(20)
    assert network.ask("inner").outcome == 1
    network.run(10)
    lookup = network.look_up("inner")
    assert (lookup.outcome, lookup.wait == 0) == (later_server, later_server == 1)


def test_a_lease_covers_the_ttl_that_the_substitute_gave():
    network = with_substitute(Habit(loses_next=2))
    began = network.now
    for _ in ("the substitute", "the cache", "the first server"):
        network.ask("www", domain="example.com")
        network.run(20)
    network.collect(began + DAY)
    assert [address[-1] for _, address in leases(network.caches.endpoints[network.endpoint().key])] == [1]


def test_only_the_servers_before_the_one_that_answers_count_as_absent():
    network = Network(Habit(rcode=REFUSED), Habit(ttl=DAY), Habit(loss=1), prefix=PRIVATE)
    assert network.look_up("www").outcome == 1
    network.run(100)
    assert network.look_up("www").wait == 0


@any_address
def test_the_cache_works_while_the_first_server_is_down_and_is_stale_when_it_returns(prefix):
    network = with_substitute(Habit(loss=1), prefix=(PRIVATE, prefix))
    network.traffic(3)
    network.look_up("inner")
    network.run(100)
    assert network.ask("inner").outcome == 1
    ready_replies = network.exchange.clients.find(CI, stream=False).packets
    assert ready_replies
    network.habits[0] = Habit(ttl=DAY)
    network.run(17)
    assert not ready_replies
    assert network.look_up("inner").outcome == 0
    network.run(100)
    assert network.ask("inner").outcome == 0


@any_address
def test_a_server_that_comes_and_goes_leaves_us_a_cache(prefix):
    network, misses = with_substitute(Habit(1.5), prefix=(PRIVATE, prefix)), 0
    for _ in range(60):
        network.traffic(1)
        misses += network.look_up("popular").wait > 0
    assert misses <= 5


# -- a server that answers only probes --------------------------------------------------------------------


def is_reported(network):
    return network.servers[0].fails_names(network.now)


@pytest.mark.parametrize(
    ("fault", "others"),
    [
        ({"loss": 1}, []),
        ({"loss": 1}, [Habit()]),
        ({"rcode": SERVFAIL}, []),
        ({"rcode": SERVFAIL}, [Habit()]),
        ({"rcode": REFUSED}, []),
    ],
)
def test_three_failed_domains_are_reported_until_a_success(fault, others):
    network = Network(Habit(has_cached_probe=True, **fault), *others)
    for domain in ("example.com", "example.net", "example.org"):
        assert not is_reported(network)
        network.look_up(domain=domain)
    network.run(10)
    assert is_reported(network)
    network.habits[0] = Habit()
    assert network.look_up().asked == [0], "it has kept its place"
    assert not is_reported(network)


@pytest.mark.parametrize("delay", [0.01, 1.5])
def test_a_first_server_that_has_only_inner_names_is_not_reported(delay):
    network = with_substitute(Habit(rcode=REFUSED))
    network.habits[1] = Habit(delay, has_cached_probe=True)
    for domain in ("example.com", "example.net", "example.org"):
        assert network.look_up(domain=domain).outcome == 1
    assert not is_reported(network)


def test_a_refusal_is_not_reported_while_a_slower_server_answers():
    network = Network(Habit(1.5, has_cached_probe=True), Habit(rcode=REFUSED))
    for domain in ("example.com", "example.net", "example.org"):
        assert network.look_up(domain=domain).outcome == 0
    assert not network.servers[1].fails_names(network.now)


@any_order
@pytest.mark.parametrize("fault", [{"rcode": SERVFAIL}, {"loss": 1}], ids=["error", "silence"])
@pytest.mark.parametrize("servers", [2, 3])
def test_domains_that_fail_at_all_healthy_servers_blame_none(servers, fault, fastest_first):
    healthy = [Habit(has_cached_probe=True)] * servers
    network = in_use(*healthy, fastest_first=fastest_first)
    for domain in ("example.com", "example.net", "example.org"):
        network.habits = [Habit(has_cached_probe=True, **fault)] * servers
        assert network.look_up(domain=domain).outcome == "error"
        network.habits = healthy
        network.traffic(1)
        assert not any(server.fails_names(network.now) for server in network.servers)


@pytest.mark.parametrize(
    "first",
    [Habit(rcode=REFUSED), Habit(loss=1), Habit(rcode=SERVFAIL, has_cached_probe=True)],
    ids=["has only inner names", "is down", "has the same outage"],
)
def test_the_outage_of_a_second_server_is_reported_if_the_first_one_cannot_help(first):
    network = in_use(first, Habit(has_cached_probe=True))
    network.habits[1].rcode = SERVFAIL
    for domain in ("example.com", "example.net", "example.org"):
        assert not network.servers[1].fails_names(network.now)
        network.look_up(domain=domain)
    assert network.servers[1].fails_names(network.now)


def test_a_second_server_that_fails_its_routes_is_reported():
    domains = "example.com", "example.net", "example.org"
    network = Network(Habit(), Habit(rcode=SERVFAIL, has_cached_probe=True))
    network.reload(0, 1, routes={domain: [1] for domain in domains})
    for domain in domains:
        assert network.look_up(domain=domain).outcome == "error"
        assert network.look_up(domain="other.example").outcome == 0
    assert network.servers[1].fails_names(network.now)


def test_failed_domains_are_forgotten_after_five_minutes():
    network = Network(Habit(rcode=SERVFAIL))
    network.traffic(0.3, "www", domain="d{}.example")
    network.run(299)
    assert is_reported(network)
    network.run(1)
    assert not is_reported(network)
    network.look_up()
    assert not is_reported(network)


@pytest.mark.parametrize("domain", ["example.com", "lan", ""])
def test_one_broken_domain_is_never_reported(domain):
    network = Network(Habit(rcode=SERVFAIL))
    for _ in range(8 * 60):
        network.look_up(domain=domain)
        assert not is_reported(network)
        network.skip(60)


def test_neither_slow_answers_nor_a_past_outage_are_reported():
    network = Network(Habit(3, has_cached_probe=True))
    network.traffic(2.5, "www", domain="d{}.example")
    assert not is_reported(network)
    network.habits[0] = Habit(loss=1)
    network.traffic(10, "www", domain="d{}.example")
    network.run(5)
    network.habits[0] = Habit()
    network.run(17)
    assert not is_reported(network)
