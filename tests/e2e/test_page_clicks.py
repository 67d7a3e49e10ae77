"""A click on the dashboard does what the user meant: a real browser, and what the client then reaches."""

from __future__ import annotations

import re
import signal

import pytest
from helpers.engine.tls_hello import hello
from helpers.patience import PATIENCE, wait_for
from helpers.router.dashboard import (
    AUDIT,
    CDN,
    DESKTOP,
    GUESTS,
    OTHER,
    PRIVATE,
    WWW,
    dashboard,
    middle,
    policy,
    router_with_browser,
)
from helpers.router.home import connects
from helpers.router.sites import ENDPOINTS, POLICY, mac_of, open_connection

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def shared():
    with router_with_browser() as parts:
        yield parts


@pytest.fixture
def board(shared):
    with dashboard(*shared) as made:
        yield made


# -- taps ---------------------------------------------------------------------------------------------------


def test_a_second_tap_grants_no_other_name(board):
    board.start()
    board.ask("a.shut.test", "b.shut.test")
    page = board.open(refreshes=False)
    place = middle(board.button("refused", "b.shut.test", "Allow"))
    page.touchscreen.tap(*place)
    page.locator("#refused [data-ended=true]").wait_for()
    (grant,) = board.site.admin("GET", "/v1/grants")
    page.touchscreen.tap(*place)
    board.requests_so_far()
    assert [each["number"] for each in board.site.admin("GET", "/v1/grants")] == [grant["number"]]
    assert (board.who_reaches("a.shut.test"), board.who_reaches("b.shut.test")) == ([], ["client"])


def test_a_double_click_on_the_notice_only_dismisses_it(board):
    board.start()
    board.ask(*(f"n{number}.shut.test" for number in range(8)))
    page = board.open(refreshes=False)
    board.button("refused", "n7.shut.test", "Allow").tap()
    notice = page.locator("#notice").filter(has_text="n7.shut.test")
    notice.wait_for()
    covered, (_, height) = board.button("refused", "n4.shut.test", "Allow"), middle(notice)
    page.set_viewport_size({"width": 390, "height": round(844 + middle(covered)[1] - height)})
    page.mouse.dblclick(*middle(covered))
    board.requests_so_far()
    assert board.granted() == ["n7.shut.test"]
    assert not notice.is_visible()
    assert not board.reaches("n4.shut.test")


@pytest.mark.deep
def test_a_ping_cannot_be_allowed_by_a_grant_for_every_port(board):
    board.start()
    board.ask("www.open.test")
    board.open()
    board.site.client.run("busybox", "ping", "-c1", "-W1", WWW, check=False)
    row = board.row("refused", "www.open.test:ping")
    row.wait_for()
    assert row.get_by_role("button").all_text_contents() == ["Why?", "Make a rule"]


# -- rules and grants ---------------------------------------------------------------------------------------


def test_a_rule_is_saved_with_the_check_that_its_heading_shows_and_can_be_removed(board):
    board.start()
    board.ask("www.shut.test")
    page = board.open()
    board.button("refused", "www.shut.test", "Make a rule").tap()
    page.locator("#port").fill("443/tls")
    page.get_by_text("reach www.shut.test:443/TLS").wait_for()
    page.locator("#port").press("Enter")
    page.locator("#dialog").wait_for(state="hidden")
    assert board.saved("saved") == ["www.shut.test:443/TLS"]
    assert board.ask("www.shut.test") == [OTHER]
    with open_connection(board.site.client, OTHER, timeout=PATIENCE) as sock:
        sock.sendall(hello("ads.shut.test"))
        with pytest.raises(ConnectionResetError):
            sock.recv(1)
    for option in (), ("--files",):
        why = "why", "new.shut.test:8883/TLS", "-e", "client", "--config", str(board.site.config), *option
        assert '"new.shut.test:8883/TLS"' in board.site.dnsproxy(*why, check=False).stdout

    board.button("endpoints", "client", "client").tap()
    page.get_by_role("row").filter(has_text="www.shut.test").wait_for()
    assert page.get_by_role("button", name="Remove").count() == 1, "root's entries in that folder stay"
    board.act("Remove")
    page.get_by_text("Remove www.shut.test").wait_for()
    board.act("Remove")
    page.get_by_role("table").wait_for()
    assert (board.saved("saved"), board.ask("www.shut.test")) == ([], [])


def test_a_refusal_comes_back_after_its_grant_and_a_grant_becomes_a_rule(board):
    board.start()
    board.ask("www.open.test")
    assert not connects(board.site.client, WWW, 8883)
    board.open(DESKTOP)
    refusal = board.row("refused", "www.open.test:8883")
    board.button("refused", "www.open.test:8883", "Allow").click()
    board.button("grants", "www.open.test", "Revoke").hover()
    refusal.wait_for(state="detached")
    assert board.reaches("www.open.test", 8883)
    board.button("grants", "www.open.test", "Revoke").click()
    board.button("refused", "www.open.test:8883", "Allow").click()
    board.button("grants", "www.open.test", "Make a rule").click()
    board.act_and_close("Save")
    board.button("grants", "www.open.test", "Revoke").click()
    wait_for(lambda: board.granted() == [], "the end of the grant")
    assert board.saved("saved") == ["www.open.test:8883/TCP"]
    assert board.reaches("www.open.test", 8883)


@pytest.mark.deep
def test_a_grant_for_a_refused_datagram_becomes_a_rule_for_udp(board):
    board.start()
    board.ask("www.open.test")
    board.open()
    board.site.client.run("dig", f"@{WWW}", "-p", "123", "+tries=1", "+time=1", "a.test", check=False)
    board.button("refused", "www.open.test:123", "Allow").tap()
    board.button("grants", "www.open.test", "Make a rule").tap()
    board.act_and_close("Save")
    assert board.saved("saved") == ["www.open.test:123/UDP"]


def test_enter_saves_nothing_that_has_changed_since_it_was_shown(board):
    board.start(policy(app="guests", mode="audit", allow=[]), GUESTS)
    board.ask("www.shut.test")
    page = board.open()
    board.button("clients", "kitchen", "Make an endpoint").tap()
    page.locator("#document").filter(has_text=mac_of(board.site.client)).wait_for()
    # Another device has got the address, as far as the router can tell.
    neighbour = "ip", "neigh", "replace", "10.1.0.5", "dev", "client", "lladdr"
    board.site.router.run(*neighbour, "02:00:00:00:00:99")
    try:
        wait_for(lambda: ":99" in board.site.admin("GET", "/v1/clients/draft?address=10.1.0.5")["text"], "it")
        page.locator("#name").press("Enter")
        page.locator("#failure:not(:empty), #notice:not(:empty)").wait_for()
    finally:
        board.site.router.run("ip", "neigh", "del", "10.1.0.5", "dev", "client")
    assert not list(board.site.policies.glob("device_*"))


@pytest.mark.deep
def test_a_refusal_comes_back_when_its_grant_runs_out(board):
    board.start()
    board.ask("www.shut.test")
    board.site.admin("POST", "/v1/grants?endpoint=client&name=www.shut.test&seconds=8")
    board.open()
    board.row("refused", "www.shut.test").wait_for()
    assert board.ask("www.shut.test") == []


def test_live_and_the_totals_have_only_the_lookups_of_clients(board):
    board.start()
    page = board.open()
    wait_for(lambda: board.site.admin("GET", "/v1/status")["events"]["subscribers"], "the page's stream")
    board.ask("www.shut.test")
    board.button("refused", "www.shut.test", "Allow").tap()
    board.row("grants", "www.shut.test").wait_for()
    board.ask("last.open.test")
    board.row("passing", "last.open.test").wait_for()
    assert page.locator("#passing .name").all_text_contents() == ["last.open.test", "www.shut.test"]
    wait_for(lambda: board.site.admin("GET", "/v1/totals")["top-allowed"], "the totals")
    board.requests_so_far()
    assert "2 queries, 1 refused" in page.locator("#totals").text_content()


# -- endpoints and reviews ----------------------------------------------------------------------------------


def test_a_device_keeps_the_denials_of_its_network_and_returns_to_it(board):
    denials = f"clients: [10.1.0.0/24]\ndeny: [ads.shut.test, '{WWW}:8883']\n"
    board.start(denials + policy(app="guests", allow=["*.open.test:443"]), GUESTS)
    assert not board.reaches("www.shut.test")
    page = board.open()
    board.button("clients", "kitchen", "Make an endpoint").tap()
    page.locator("#name").wait_for()  # A key press does not wait for the dialog.
    page.locator("#name").press("Enter")
    page.locator("#lead").filter(has_text="lifts the restrictions of default/guests for").wait_for()
    assert not board.reaches("www.shut.test")
    board.act_and_close("Stop restricting it")
    assert board.reaches("www.shut.test")
    assert (board.ask("ads.shut.test"), board.reaches("www.open.test", 8883)) == ([], False)

    board.button("audited", "kitchen", "Review").tap()
    board.row("review", "www.shut.test").wait_for()
    assert board.row("review", "ads.shut.test").count() == 0
    board.enforce()
    board.act_and_close("Delete endpoint", "Delete")
    assert sorted(file.name for file in board.site.policies.iterdir()) == ["endpoints.yaml", "policy.yaml"]
    assert (board.reaches("www.shut.test"), board.reaches("new.open.test")) == (False, True)


@pytest.mark.parametrize("order", [1, pytest.param(-1, marks=pytest.mark.deep)])
def test_a_review_lists_a_cname_target_and_says_what_keeps_it_open(board, order):
    board.start(AUDIT)
    for name in ("shop.shut.test", "cdn.shut.test")[::order]:
        assert board.reaches(name)
    wait_for(lambda: CDN in str(board.site.admin("GET", "/v1/seen")), "the kernel's report")
    page = board.open()
    board.button("audited", "client", "Review").tap()
    target = page.get_by_role("checkbox", name=re.compile(r"^cdn\.shut\.test"))
    target.uncheck()
    page.get_by_text("does not close it while shop.shut.test is allowed").wait_for()
    target.check()
    page.get_by_role("checkbox", name=re.compile(r"^shop\.shut\.test")).uncheck()
    board.enforce()
    assert board.saved("reviewed") == ["cdn.shut.test:443/TCP"]
    assert (board.reaches("shop.shut.test"), board.reaches("cdn.shut.test")) == (False, True)


@pytest.mark.parametrize(
    "audit", ["plain", *(pytest.param(each, marks=pytest.mark.deep) for each in ("beside deny", "timed"))]
)
def test_a_review_opens_a_private_address(board, audit):
    denying = AUDIT + policy("ads", deny=["ads.shut.test"])
    board.start({"plain": AUDIT, "beside deny": denying, "timed": POLICY}[audit])
    page = board.open()
    if audit == "timed":
        board.button("endpoints", "client", "client").tap()
        board.act_and_close("Audit 30 min")
    board.ask("nas.shut.test", "`odd`.shut.test")
    board.button("audited", "client", "Review").tap()
    page.locator("#notes").get_by_text(r"\`odd\`.shut.test").wait_for()
    page.get_by_role("checkbox", name="port 443 is a guess").check()
    board.enforce()
    assert board.saved("reviewed") == [{"name": "nas.shut.test", "ports": [443], "cidrs": [PRIVATE]}]
    assert (board.reaches("nas.shut.test"), board.reaches("nas.shut.test", 8883)) == (True, False)


def test_a_timed_audit_and_its_review_open_only_the_port_that_was_used(board):
    board.start()
    assert not board.reaches("www.open.test", 8883)
    board.open()
    board.button("endpoints", "client", "client").tap()
    board.act_and_close("Audit 30 min")
    assert board.reaches("www.shut.test", 8883)
    wait_for(lambda: OTHER in str(board.site.admin("GET", "/v1/seen")), "the kernel's report")
    board.button("audited", "client", "Review").tap()
    board.enforce()
    assert (board.saved("reviewed"), board.granted()) == (["www.shut.test:8883/TCP"], [])
    assert board.reaches("www.shut.test", 8883)
    assert (board.reaches("www.shut.test"), board.reaches("www.open.test", 8883)) == (False, False)


def test_the_page_says_what_to_do_if_the_daemon_cannot_save(board):
    board.start(AUDIT)
    board.site.amend(policy={"saved": "missing/saved.d"})
    board.site.admin("POST", "/v1/reload")
    board.ask("www.shut.test")
    page = board.open()
    board.button("endpoints", "client", "client").tap()
    page.locator("#lead").filter(has_text="set policy.saved").wait_for()
    board.act("Review")
    page.locator("#notes").filter(has_text="set policy.saved").wait_for()
    assert page.locator("#act").text_content() == "Show the text"


# -- what the page shows ------------------------------------------------------------------------------------


def test_the_search_and_the_count_cover_all_refusals(board):
    board.start()
    board.ask("first.shut.test", *(f"n{number}.shut.test" for number in range(700)))
    page = board.open()
    page.get_by_text("the last 60 of 701").wait_for()
    page.get_by_label("Find").fill("first")
    board.button("refused", "first.shut.test", "Allow").tap()
    board.row("grants", "first.shut.test").wait_for()
    assert board.reaches("first.shut.test")


@pytest.mark.parametrize(
    ("endpoints", "name"), [(ENDPOINTS, "client"), (GUESTS, "kitchen")], ids=["own", "wide"]
)
def test_the_search_finds_a_device_by_its_name_and_its_address(board, endpoints, name):
    board.start(endpoints=endpoints)
    board.ask("www.shut.test")
    page = board.open()
    board.row("endpoints", "host").wait_for()
    for text in name, "10.1.0.5":
        page.get_by_label("Find").fill("nothing")
        page.locator("#askers .empty").wait_for()
        page.get_by_label("Find").fill(text)
        board.row("askers", "www.shut.test").wait_for()
        assert board.row("refused", "www.shut.test").count() == (name == "client")


def test_each_refusal_has_its_row_its_count_and_its_explanation(board):
    board.start()
    board.site.admin("POST", "/v1/audits?endpoint=client&seconds=600")
    board.ask(*["www.shut.test"] * 5)
    board.site.admin("DELETE", f"/v1/grants/{board.site.admin('GET', '/v1/grants')[0]['number']}")
    board.ask(*["www.shut.test"] * 2)
    page = board.open(DESKTOP)
    assert board.row("refused", "www.shut.test").locator(".count").text_content().startswith("2 queries")

    wait_for(lambda: board.site.admin("GET", "/v1/status")["events"]["subscribers"], "the page's stream")
    long_name = "telemetry.eu-west-1.devices.example.com"
    board.ask("api.", "api.github.com", "api.stripe.com", r"my\032tv.shut.test", long_name)
    live = board.row("passing", long_name).locator(".name")
    assert live.evaluate("name => name.scrollWidth <= name.clientWidth"), "the name is cut off"
    board.row("refused", long_name).wait_for()
    assert {"api.github.com", "api.stripe.com"} <= set(page.locator("#refused .name").all_text_contents())

    why = board.button("refused", "032tv", "Why?")
    why.focus()
    again = {
        "type": "request",
        "verdict": "denied",
        "endpoint": "default/client",
        "ts": "2099-01-01T00:00:00Z",
    }
    page.evaluate("events => receive({events})", [again | {"name": r"my\032tv.shut.test."}])
    page.keyboard.press("Enter")
    page.locator("#answer").filter(has_text=r"my\032tv.shut.test is denied").wait_for()


@pytest.mark.deep
def test_the_header_keeps_the_spelling_of_settings_and_commands(board):
    board.start(firewall={}, sets={"backend": "show"})
    page = board.open()
    page.get_by_text(re.compile(r"^sets\.backend only prints")).wait_for()
    board.site.stop()
    page.locator("#meaning code").get_by_text("dnsproxy ui").wait_for()
    assert "`" not in page.locator("header").text_content()


def test_the_buttons_are_off_while_the_daemon_hangs_or_is_down(board):
    board.start()
    board.ask("www.shut.test")
    page = board.open(refreshes=False)
    allow = board.button("refused", "www.shut.test", "Allow")
    place = middle(allow)
    board.site.proxy.send_signal(signal.SIGSTOP)
    try:
        page.locator("#word").get_by_text("not connected").wait_for(timeout=15_000)
        assert "the buttons do not work" in page.locator("#notice").text_content()
        assert (allow.is_enabled(), middle(allow)) == (False, place)
        page.touchscreen.tap(*place)
    finally:
        board.site.proxy.send_signal(signal.SIGCONT)
    page.locator("#word").get_by_text("enforcing").wait_for()
    board.button("refused", "www.shut.test", "Make a rule").tap()
    page.locator("#port").wait_for()
    assert (board.granted(), board.who_reaches("www.shut.test")) == ([], [])

    board.site.stop()
    page.get_by_role("alert").filter(has_text="The daemon does not answer").wait_for()
    assert not page.locator("#act").is_enabled()
