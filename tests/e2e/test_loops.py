"""In a DNS loop, our own replies come back as those of the server. They are no sign of life."""

from itertools import count

import pytest
from helpers.patience import wait_for
from helpers.router.home import BLUE, BY_BLUE, PIHOLE, PROXY, SPARE, ask, native, running
from helpers.router.home import home as make_home

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

APP = native("app", "*.good.test")
FAST = {"attempt": 0.1, "timeout": 0.2}
NUMBERS = count()


def ask_new_name(home):
    return ask(home.app, f"n{next(NUMBERS)}.good.test", PROXY)


def recoveries(home):
    return [entry for entry in home.events_of_log() if "answers again" in entry["event"]]


def assert_stays_down(home):
    """Keep asking until the proxy has tested the server several times more."""

    def has_failed_often():
        assert ask_new_name(home) == "SERVFAIL"
        assert not recoveries(home)
        return home.admin("GET", "/v1/status")["upstreams"][0]["failures"] >= 7

    wait_for(has_failed_often, "the failures of the server")
    assert "a DNS loop" in home.await_log("does not answer")["reason"]


def assert_recovers(home):
    wait_for(lambda: ask_new_name(home) == BY_BLUE and recoveries(home), "the recovery")


def test_a_redirect_of_our_own_queries():
    with make_home() as home:
        chain = "type nat hook output priority -100; meta l4proto { tcp, udp } th dport 53 redirect;"
        home.router.run("nft", f"table ip theirs {{ chain output {{ {chain} }}; }}")
        home.apply(APP, listen=["0.0.0.0:53"], upstream=FAST | {"servers": [BLUE]})
        assert_stays_down(home)
        home.router.run("nft", "delete table ip theirs")
        assert_recovers(home)


@pytest.mark.parametrize("forwarder", ["dnsmasq", "unbound"])
def test_a_server_that_forwards_to_the_proxy(forwarder):
    with make_home() as home:
        with running(getattr(home, forwarder)(home.pihole, PIHOLE, forward=PROXY)):
            home.apply(APP, upstream=FAST | {"servers": [PIHOLE]})
            assert_stays_down(home)
        home.dnsmasq(home.pihole, PIHOLE, answer=BY_BLUE)
        assert_recovers(home)


def test_a_loop_that_comes_back_from_another_address():
    with make_home() as home:
        home.dnsmasq(home.pihole, PIHOLE, forward=PROXY)
        home.dnsmasq(home.world, SPARE, forward=PIHOLE)
        home.apply(APP, upstream=FAST | {"servers": [SPARE]})
        assert_stays_down(home)


def test_a_silent_server_that_leaves_the_settings_has_not_answered():
    with make_home() as home:
        home.apply(APP, upstream=FAST | {"servers": [SPARE]})
        ask_new_name(home)
        home.await_log("does not answer")
        home.apply(APP, upstream=FAST | {"servers": [PIHOLE]})
        ask_new_name(home)
        home.await_log("does not answer", 2)
        assert not recoveries(home)
