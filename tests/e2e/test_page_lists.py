"""What the dashboard's lists and its header show, and how a user finds a row."""

from __future__ import annotations

import re

import pytest
from helpers.patience import wait_for
from helpers.router.dashboard import (
    DESKTOP,
    GUESTS,
    PHONE,
    WWW,
    dashboard,
    middle,
    places,
    policy,
    router_with_browser,
)
from helpers.router.home import document
from helpers.router.sites import ENDPOINTS, POLICY, mac_of

from dnsproxy.util.folding import folded

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

SCREENS = pytest.mark.parametrize("screen", [PHONE, DESKTOP], ids=["phone", "desk"])
HOME = document("Endpoint", "home", addresses=["10.0.0.0/8"])
HOME_POLICY = policy(app="home", allow=["*.open.test:443"])
HAS_FOCUS = "element => element === document.activeElement"
# Tell whether the first and the last line of an element are on the screen, with nothing in front of them.
IS_READABLE = """element => {
  const {left, top, bottom} = element.getBoundingClientRect();
  return [top + 2, bottom - 2].every(y => element.contains(document.elementFromPoint(left + 2, y)));
}"""


@pytest.fixture(scope="module")
def shared():
    with router_with_browser() as parts:
        yield parts


@pytest.fixture
def board(shared):
    with dashboard(*shared) as made:
        yield made


def names_in(page, section):
    return page.locator(f"#{section} .name").all_text_contents()


def await_stream(board):
    wait_for(lambda: board.site.admin("GET", "/v1/status")["events"]["subscribers"], "the page's stream")


def numbered(count):
    return [f"n{number}.shut.test" for number in range(count)]


# -- news while the page is open ----------------------------------------------------------------------------


def test_an_empty_list_offers_its_first_rows_in_their_place(board):
    board.start()
    page = board.open(refreshes=False)
    before = places(page)
    assert page.locator("#refused .empty").inner_text() == "No refusals to show."
    board.ask("www.shut.test")
    board.requests_so_far()
    assert page.locator("#refused .empty").inner_text() == "1 new"
    assert places(page) == before
    page.locator("#refused").get_by_role("button", name="1 new").press("Enter")
    assert names_in(page, "refused") == ["www.shut.test"]
    assert page.locator("#refused").evaluate(HAS_FOCUS)

    page.get_by_label("Find").fill("radio")
    assert page.locator("#endpoints .empty").inner_text() == "No endpoints to show."
    board.edit("radio.yaml", document("Endpoint", "radio", addresses=["10.3.0.5"]))
    board.requests_so_far()
    assert page.locator("#endpoints .empty").inner_text() == "1 new"


@SCREENS
def test_a_new_error_is_readable_at_once_and_moves_no_row(board, screen):
    board.start()
    board.ask(*numbered(10))
    page = board.open(screen, refreshes=False)
    before = places(page)
    (board.site.policies / "broken.yaml").write_text("allow: [")
    error = page.locator("#problems li").filter(has_text="broken.yaml").first
    error.wait_for(state="attached")
    assert error.evaluate(IS_READABLE)
    assert places(page) == before
    page.evaluate("scrollTo(0, 400)")
    assert error.evaluate(IS_READABLE)

    page.evaluate("scrollTo(0, 0)")
    page.keyboard.press("Escape")
    assert error.evaluate(IS_READABLE)
    assert page.locator("#totals").evaluate(IS_READABLE), "the error has got room of its own"


def test_a_long_fix_has_the_lines_that_status_prints(board, request):
    router = board.site.router
    router.route("default", "192.0.2.53")  # Without an uplink, the daemon does not judge these rules.
    request.addfinalizer(lambda: router.run("ip", "route", "delete", "default"))
    # This chain accepts the sets, but refuses nothing else.
    accepting = "ip daddr @web4 accept; ip6 daddr @web6 accept;"
    chain = f"chain forward {{ type filter hook forward priority 0; {accepting} }};"
    sets = "set web4 { type ipv4_addr; }; set web6 { type ipv6_addr; };"
    router.run("nft", f"table inet mine {{ {sets} {chain} }}")
    rules = policy(allow=["www.open.test"], set=["4#inet#mine#web4", "6#inet#mine#web6"])
    board.start(rules, firewall={})

    def lines_of_longest_fix():
        fixes = (finding["fix"] for finding in board.site.admin("GET", "/v1/status")["findings"])
        lines = folded(max(fixes, key=len, default=""))
        return lines if len(lines) > 1 else None

    lines = wait_for(lines_of_longest_fix, "a long fix")
    page = board.open()
    assert lines in [text.splitlines()[1:] for text in page.locator("#problems li").all_inner_texts()]
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["viewport"]["width"]


def test_a_name_that_is_tried_again_is_the_latest_in_each_list(board):
    board.start()
    page = board.open(DESKTOP)
    await_stream(board)
    board.ask("again.shut.test")
    board.row("passing", "again.shut.test").wait_for()
    board.ask(*numbered(70))
    board.requests_so_far()
    board.row("refused", "again.shut.test").wait_for(state="detached")
    board.ask("again.shut.test")
    board.requests_so_far()
    for section in "refused", "passing":
        page.locator(f"#{section} li:first-child").filter(has_text="again.shut.test").wait_for()

    # A variant from the search list has the line of its name, so it is a try of that line.
    board.ask("n3.shut.test.lan")
    board.requests_so_far()
    page.locator("#refused li:first-child").filter(has_text="n3.shut.test").wait_for()


def test_live_begins_with_the_latest_lookups(board):
    board.start()
    board.ask("again.open.test", "www.shut.test")
    board.ask("www.open.test", device=board.site.other)
    board.ask("again.open.test")
    page = board.open(DESKTOP, refreshes=False)

    def lines():
        parts = (page.locator(f"#passing .{part}").all_text_contents() for part in ("who", "name", "note"))
        return list(zip(*parts, strict=True))

    again, refused = ("client", "again.open.test", WWW), ("client", "www.shut.test", "refused")
    of_other = "other", "www.open.test", WWW
    assert lines() == [again, of_other, refused]
    await_stream(board)
    board.ask("www.shut.test")
    page.locator("#passing li:first-child").filter(has_text="www.shut.test").wait_for()
    assert lines() == [refused, again, of_other]
    page.reload()
    page.locator("#refused h2").wait_for()
    assert lines() == [refused, again, of_other]


# -- the search ---------------------------------------------------------------------------------------------


def find(page, text):
    """Search, and return the names in the lists once the daemon has answered."""
    page.get_by_label("Find").fill(text)
    page.locator("#askers[aria-busy=false]").wait_for()
    return {section: names_in(page, section) for section in ("askers", "refused", "passing")}


def everywhere(*names):
    return {section: list(names) for section in ("askers", "refused", "passing")}


def test_a_name_is_found_as_it_is_pasted(board):
    board.start()
    page = board.open(DESKTOP, refreshes=False)
    await_stream(board)
    board.ask("www.shut.test", "+noidnin", "xn--bcher-kva.shut.test", "0123456789ab.shut.test")
    board.row("passing", "0123456789ab").wait_for()
    for text in (
        " WWW.shut.test. ",
        "https://user@www.shut.test.:8443/a/b?c=d#e",
        f"www.shut.test/{'long' * 100}",
    ):
        assert find(page, text) == everywhere("www.shut.test"), text
    assert find(page, "bücher.shut.test") == everywhere("xn--bcher-kva.shut.test")
    assert find(page, "0123456789ab") == everywhere("0123456789ab.shut.test"), (
        "no device has this MAC address"
    )
    assert find(page, "https://") == everywhere()
    assert len(find(page, "default/client")["refused"]) == 3

    meanings = {
        "http://[2001:db8::1]:8080/": "2001:db8::1",
        "2001:0DB8:0:0::1": "2001:db8::1",
        "2:0:a:b:c:d": "02:00:0a:0b:0c:0d",
        "www.shut.test.:443": "www.shut.test:443",
        **{text: text for text in ("10.1.", "10.1.0.0/24", "www.shut.test:123/udp", "küche", ".")},
    }
    assert {text: page.evaluate("meaningOf", text) for text in meanings} == meanings


@pytest.mark.parametrize(
    ("rules", "endpoints"), [(POLICY, ENDPOINTS), (HOME_POLICY, HOME)], ids=["own", "wide"]
)
def test_a_device_is_found_by_each_spelling_of_its_mac_address(board, rules, endpoints):
    board.start(rules, endpoints, leases="")  # A device need not have a name.
    page = board.open(DESKTOP, refreshes=False)
    await_stream(board)
    board.ask("mine.shut.test")
    board.ask("theirs.shut.test", device=board.site.other)
    board.row("passing", "theirs.shut.test").wait_for()
    board.requests_so_far()
    mac = mac_of(board.site.client)
    digits = mac.replace(":", "")
    in_fours = ".".join(re.findall("....", digits))
    for text in mac, mac.upper().replace(":", "-"), in_fours, f"{digits[:6]}-{digits[6:]}", digits:
        assert find(page, text) == everywhere("mine.shut.test"), text
        assert page.locator("#clients li, #endpoints li").count() == 1


@SCREENS
def test_no_row_moves_when_the_answers_to_a_search_come_late(board, screen):
    board.start()
    board.ask("meant.shut.test")
    page = board.open(screen, refreshes=False)
    held = []
    page.route(re.compile(r"/v1/seen/latest\?text=shut"), lambda route: held.append(route))
    page.get_by_label("Find").fill("shut")
    before = places(page)
    wait_for(lambda: page.evaluate("true") and held, "the request")
    assert "No name" not in page.locator("#askers").inner_text()
    board.ask(*numbered(20))
    page.unroute_all()  # This lets the requests that wait go on.
    board.row("askers", "n19.shut.test").wait_for()
    assert places(page) == before
    assert page.locator("#refresh").inner_text() == "20 new"


def test_the_filter_of_entries_takes_a_url_and_its_answer_moves_no_button(board):
    board.start(policy(allow=[f"{name}:443" for name in numbered(70)]))
    page = board.open(DESKTOP)
    board.button("endpoints", "client", "client").click()
    page.locator("#filter").wait_for()
    place = middle(page.locator("#close"))
    page.locator("#filter").fill("https://n42.shut.test./index.html")
    page.locator("#rules table:not([hidden])").filter(has_not_text="n41").wait_for()
    assert page.locator("#rules td .name").all_text_contents() == ["n42.shut.test"]
    assert middle(page.locator("#close")) == place


# -- the keyboard -------------------------------------------------------------------------------------------


def test_links_skip_to_each_list_and_escape_closes_a_notice(board):
    board.start(policy(app="guests", allow=[]), GUESTS)
    board.ask(*numbered(60))
    page = board.open(DESKTOP, refreshes=False)
    links = page.get_by_role("navigation").get_by_role("link")

    def skip_to(title):
        for _ in range(links.all_text_contents().index(title)):
            page.keyboard.press("Tab")
        assert page.locator(":focus").evaluate(IS_READABLE)
        page.keyboard.press("Enter")
        page.keyboard.press("Tab")

    page.keyboard.press("Tab")
    assert links.all_text_contents()[:4] == ["Refused", "Live", "Devices", "Endpoints"]
    skip_to("Endpoints")
    assert page.locator("#endpoints li button").first.evaluate(HAS_FOCUS)

    page.keyboard.press("Escape")  # This leads back to the links.
    skip_to("Refused")
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    page.locator("#notice").filter(has_text="n59.shut.test").wait_for()
    page.keyboard.press("Escape")
    assert not page.locator("#notice").is_visible()
    assert board.button("refused", "n59.shut.test", "Allow").evaluate(HAS_FOCUS)
    board.refresh()
    assert "Allowed temporarily" in links.all_text_contents()
