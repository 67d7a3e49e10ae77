"""The dashboard acts on the row and the device that the user has seen.

Each test uses a real browser, and judges by what the two devices `client` and `other` can then reach.
"""

from __future__ import annotations

import re
import shutil

import pytest
from helpers.engine.tls_hello import hello
from helpers.patience import PATIENCE, wait_for
from helpers.router.dashboard import (
    AUDIT,
    DESKTOP,
    OTHER,
    PHONE,
    PRIVATE,
    WWW,
    dashboard,
    middle,
    places,
    policy,
    router_with_browser,
)
from helpers.router.home import connects, document
from helpers.router.sites import ENDPOINTS, POLICY, mac_of, open_connection

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

BOTH = ["client", "other"]
FIRST, SECOND = "10.1.0.5", "10.2.0.5"
HOME = document("Endpoint", "home", addresses=["10.0.0.0/8"])
ALLOW_OPEN = "allow: ['*.open.test:443']\n"
FOR_ALL = document("EgressPolicy", "all", endpointSelector={}, allow=["*.open.test:443"])
SHORT_NETWORK = "clients: [10.0.0.0/8]\n"


def deep(*values, **options):
    return pytest.param(*values, marks=pytest.mark.deep, **options)


def endpoint(name, address, labels="{}"):
    metadata = f"metadata: {{name: {name}, labels: {labels}}}"
    return f"---\napiVersion: dnsproxy/v1\nkind: Endpoint\n{metadata}\nspec: {{addresses: [{address}]}}\n"


@pytest.fixture(scope="module")
def shared():
    with router_with_browser() as parts:
        yield parts


@pytest.fixture
def board(shared):
    with dashboard(*shared) as made:
        yield made


def make_rule(board, name, section="refused"):
    """Open the draft of a rule, and return its heading."""
    board.requests_so_far()
    board.page.locator(f"#{section} [data-ended=false]").filter(has_text=name).get_by_text(
        "Make a rule"
    ).click()
    board.page.locator("#act").wait_for()
    return board.page.locator("#answer").text_content()


@pytest.mark.parametrize("is_saved", [False, True])
def test_the_buttons_of_a_refusal_are_for_the_device_that_it_names(board, is_saved):
    board.start(SHORT_NETWORK + ALLOW_OPEN, endpoints="")
    board.open()
    board.requests_so_far()
    assert not board.reaches("www.shut.test")
    board.row("refused", "www.shut.test").get_by_text("kitchen").wait_for()
    if is_saved:
        assert "Let kitchen reach" in make_rule(board, "www.shut.test")
        board.act_and_close("Save")
    else:
        board.button("refused", "www.shut.test", "Allow 10 min").click()
        board.page.get_by_text("kitchen may reach www.shut.test").wait_for()
    assert board.who_reaches("www.shut.test") == ["client"]


@pytest.mark.parametrize("is_open", [True, False], ids=["from events", "from the list"])
def test_a_refusal_names_all_its_devices_and_its_buttons_are_for_the_first(board, is_open):
    board.start(SHORT_NETWORK + ALLOW_OPEN, endpoints="")
    if is_open:
        board.open()
        board.requests_so_far()
    board.ask("www.shut.test", device=board.site.other)
    board.ask("www.shut.test")
    if not is_open:
        board.open()
    board.row("refused", "www.shut.test").get_by_text(f"kitchen (policy), earlier {SECOND}").wait_for()
    board.button("refused", "www.shut.test", "Allow 10 min").click()
    board.page.get_by_text("kitchen may reach www.shut.test").wait_for()
    assert board.who_reaches("www.shut.test") == ["client"]


def test_the_page_says_before_it_saves_for_a_device_that_its_set_is_shared(board):
    board.site.router.run("nft", "table inet mine { set shared { type ipv4_addr; }; }")
    try:
        board.start(SHORT_NETWORK + ALLOW_OPEN + "set: '4#inet#mine#shared'\n", endpoints="")
        board.ask("www.shut.test")
        page = board.open()
        assert "Let kitchen reach" in make_rule(board, "www.shut.test")
        note = "Your firewall rules then let policy connect there too."
        assert note in page.locator("#notes").text_content()
        board.act_and_close("Save")
        assert board.who_reaches("www.shut.test") == ["client"]
        assert OTHER in str(board.site.router.run("nft", "list set inet mine shared"))
    finally:
        board.site.router.run("nft", "delete table inet mine")


def make_endpoint(board, address, name):
    board.button("clients", address, "Make an endpoint").click()
    board.page.locator("#name").fill(name)
    board.act_and_close("Save")


def notice(board):
    return board.page.locator("#notice").text_content()


def await_report(board, address):
    wait_for(lambda: address in str(board.site.admin("GET", "/v1/seen")), "the kernel's report")


def review(board, name):
    """Open a review, and return for each subject whether it is ticked."""
    board.button("audited", name, "Review").click()
    board.page.locator("#review").wait_for()
    pair = "row => [row.querySelector('.name').textContent, row.querySelector('input').checked]"
    return dict(board.page.locator("#review li").evaluate_all(f"rows => rows.map({pair})"))


# -- rows stay where they are -------------------------------------------------------------------------------


@pytest.mark.parametrize("screen", [PHONE, deep(DESKTOP)], ids=["finger", "mouse"])
def test_a_tap_three_seconds_after_the_look_grants_the_name_that_was_seen(board, screen):
    board.start()
    board.ask("meant.shut.test", "ended.shut.test")
    page = board.open(screen, refreshes=False)
    place = middle(board.button("refused", "meant.shut.test", "Allow"))

    board.site.admin("POST", "/v1/grants?endpoint=client&name=ended.shut.test&seconds=600")
    board.ask("ads.shut.test", "spy.shut.test")
    board.requests_so_far()
    page.get_by_role("button", name="3 new").wait_for()  # two refusals and the grant
    page.wait_for_timeout(3_000)  # The user aims.
    (page.touchscreen.tap if screen is PHONE else page.mouse.click)(*place)

    page.locator("#notice").filter(has_text="client may reach meant.shut.test").wait_for()
    reached = [board.who_reaches(f"{name}.shut.test") for name in ("meant", "ads", "spy")]
    assert reached == [["client"], [], []]
    assert page.locator("#refused .name").all_text_contents() == ["ended.shut.test", "meant.shut.test"]
    assert not board.button("refused", "ended.shut.test", "Allow").is_enabled()
    board.refresh()
    assert board.row("refused", "ended.shut.test").count() == 0
    assert board.row("refused", "spy.shut.test").count() == 2  # one for each device


@pytest.mark.parametrize(
    "width", [390, deep(320), deep(900), deep(1280)], ids=["phone", "small", "tablet", "desk"]
)
def test_no_button_moves_by_itself_whatever_the_daemon_reports(board, width):
    board.start(FOR_ALL, HOME + endpoint("tv", FIRST))
    board.who_reaches("first.shut.test")
    board.site.admin("POST", "/v1/grants?endpoint=tv&name=granted.shut.test&seconds=600")
    page = board.open({"viewport": {"width": width, "height": 800}}, refreshes=False)
    before = places(page)
    assert {label for _, label, *_ in before} >= {"Allow 10 min", "Revoke", "Make an endpoint", "tv"}

    # These bring new sections, longer counts, a flood, top lists, ended rows, and a problem in the header.
    long_names = [f"{'x' * 50}{number}.open.test" for number in range(5)]
    board.ask(*["first.shut.test"] * 20, *long_names, *(f"n{number}.shut.test" for number in range(400)))
    board.ask(*long_names, device=board.site.other)
    board.site.admin("DELETE", "/v1/grants/1")
    board.site.admin("POST", "/v1/audits?endpoint=tv&seconds=600")
    (board.site.policies / "broken.yaml").write_text("allow: [")
    page.locator("#problems li").filter(has_text="broken.yaml").first.wait_for(state="attached")
    wait_for(lambda: board.site.admin("GET", "/v1/totals")["top-allowed"], "the totals")
    board.requests_so_far()
    # A chart shows the rate of a flood for only two seconds, which the test would often miss.
    page.evaluate("samples.push({...samples.at(-1), queries: 123456, denied: 123456}); drawAll()")
    assert places(page) == before

    board.page.locator("#refused li").filter(has_text="home").get_by_role("button", name="Allow").click()
    page.locator("#notice").filter(has_text=f"{SECOND} may reach first.shut.test").wait_for()
    assert board.reaches("first.shut.test", device=board.site.other)
    board.refresh()
    assert page.locator(".pinned").first.evaluate("header => header.scrollHeight <= header.clientHeight")


def test_the_button_counts_more_new_rows_than_a_list_shows(board):
    board.start()
    board.ask(*(f"old{number}.shut.test" for number in range(70)))
    page = board.open(refreshes=False)
    board.ask(*(f"new{number}.shut.test" for number in range(310)))
    board.requests_so_far()
    page.get_by_role("button", name="310 new").wait_for()


def test_the_keyboard_keeps_its_place_after_each_action(board):
    board.start(FOR_ALL, endpoint("tv", FIRST) + endpoint("radio", SECOND))
    board.ask("a.shut.test", "b.shut.test")
    page = board.open(DESKTOP, refreshes=False)
    has_focus = "element => element === document.activeElement"

    allow = board.button("refused", "b.shut.test", "Allow")
    allow.press("Enter")
    page.locator("#refused [data-ended=true]").wait_for()
    assert allow.evaluate(has_focus)

    rule = board.button("refused", "a.shut.test", "Make a rule")
    rule.press("Enter")
    page.locator("#port").wait_for()  # A key press does not wait for the dialog.
    page.locator("#port").press("Enter")
    page.locator("#dialog").wait_for(state="hidden")
    board.requests_so_far()
    assert rule.evaluate(has_focus)

    page.locator("#refresh").press("Enter")
    page.keyboard.press("Tab")
    assert page.evaluate("$('all').contains(document.activeElement)")
    assert [board.who_reaches(f"{name}.shut.test") for name in "ab"] == [["client"], ["client"]]


# -- a rule is for the device that was chosen ---------------------------------------------------------------

TV, CAMERA = "{app: tv}", "{app: camera}"


@pytest.mark.parametrize(
    ("edited", "chosen"),
    [
        (endpoint("old-tv", FIRST, TV) + endpoint("tv", SECOND, CAMERA), "other"),
        (endpoint("tv", FIRST, CAMERA) + endpoint("radio", SECOND, TV), "client"),
    ],
    ids=["its name goes to another device", "its labels do"],
)
def test_a_rule_does_not_go_into_the_file_of_a_former_namesake(board, edited, chosen):
    board.start(FOR_ALL, endpoint("tv", FIRST, TV) + endpoint("radio", SECOND, CAMERA))
    board.ask("first.shut.test")
    board.open()
    make_rule(board, "first.shut.test")
    board.act_and_close("Save")
    assert board.who_reaches("first.shut.test") == ["client"]

    board.edit("endpoints.yaml", edited)
    for name in "second.shut.test", "third.shut.test":
        board.ask(name, device=getattr(board.site, chosen))
        assert make_rule(board, name) == f"Let tv reach {name}:443"
        board.act_and_close("Save")
        assert notice(board).startswith("Saved: tv may reach")
        assert board.who_reaches(name) == [chosen]
    assert len(list(board.site.policies.glob("saved_*"))) == 2
    board.site.dnsproxy("check", "--config", str(board.site.config))


def test_an_open_dialog_does_not_follow_the_name_to_another_device(board):
    board.start(FOR_ALL, endpoint("tv", FIRST))
    board.ask("www.shut.test")
    page = board.open()
    make_rule(board, "www.shut.test")
    board.edit("endpoints.yaml", endpoint("tv", SECOND))
    board.requests_so_far()
    board.act("Save")
    page.locator("#failure").filter(has_text="has other clients than when it was shown").wait_for()
    assert list(board.site.policies.glob("saved_*")) == []


def test_the_page_names_all_that_get_a_rule_through_an_older_file(board):
    board.start(FOR_ALL, endpoint("tv", FIRST, TV) + endpoint("radio", SECOND, CAMERA))
    board.ask("first.shut.test", "second.shut.test")
    board.open()
    make_rule(board, "first.shut.test")
    board.act_and_close("Save")
    board.edit(
        "endpoints.yaml", endpoint("tv", FIRST, "{app: tv, room: hall}") + endpoint("radio", SECOND, TV)
    )
    assert make_rule(board, "second.shut.test") == "Let tv, radio reach second.shut.test:443"
    board.act_and_close("Save")
    assert notice(board).startswith("Saved: tv, radio may reach")
    assert board.who_reaches("second.shut.test") == BOTH


def test_an_endpoint_without_labels_gets_a_rule_for_its_refused_connection(board):
    board.start(FOR_ALL, endpoint("tv", FIRST) + endpoint("radio", SECOND))
    assert not board.reaches("www.open.test", 8883)
    board.open()
    assert make_rule(board, "www.open.test:8883") == "Let tv reach www.open.test:8883/TCP"
    board.act_and_close("Save")
    assert board.who_reaches("www.open.test", 8883) == ["client"]


def shows_name(device, address, name):
    """Tell whether a connection outlives a TLS hello with a server name. No server answers it."""
    with open_connection(device, address, timeout=PATIENCE) as sock:
        sock.sendall(hello(name))
        sock.settimeout(1)
        with pytest.raises((ConnectionResetError, TimeoutError)) as caught:
            sock.recv(1)
    return caught.type is TimeoutError


def test_a_device_in_short_form_gets_a_rule_with_the_check_of_its_port(board):
    (board.site.policies / "radio.yaml").write_text(f"clients: [{SECOND}]\n{ALLOW_OPEN}")
    board.start(f"clients: ['{mac_of(board.site.client)}']\nallow: ['*.open.test:443/TLS']\n", "")
    board.ask("www.shut.test")
    board.open()
    assert make_rule(board, "www.shut.test") == "Let policy reach www.shut.test:443/TLS"
    board.act_and_close("Save")
    assert board.who_reaches("www.shut.test") == ["client"]
    assert shows_name(board.site.client, OTHER, "www.shut.test")
    assert not shows_name(board.site.client, OTHER, "ads.shut.test")


def test_saved_is_said_only_once_the_device_reaches_the_name(board):
    board.start(FOR_ALL, endpoint("tv", FIRST) + endpoint("radio", SECOND))
    board.ask("nas.shut.test")
    page = board.open()
    make_rule(board, "nas.shut.test")
    board.act("Save")
    page.locator("#answer").get_by_text(f"at the private address {PRIVATE}").wait_for()
    assert ("Saved" in notice(board), board.who_reaches("nas.shut.test")) == (False, [])
    board.act_and_close("Allow this address")
    assert ("Saved" in notice(board), board.who_reaches("nas.shut.test")) == (True, ["client"])

    # A grant cannot open that address for the other device, and its notice names the button that can.
    board.requests_so_far()
    board.button("refused", "radio", "Allow").click()
    page.locator("#notice").filter(has_text="which no grant opens. Click Make a rule instead.").wait_for()


def test_a_grant_becomes_a_rule_only_once(board):
    board.start(FOR_ALL, endpoint("tv", FIRST) + endpoint("radio", SECOND))
    board.site.admin("POST", "/v1/grants?endpoint=tv&name=www.shut.test&seconds=600")
    page = board.open()
    make_rule(board, "www.shut.test", "grants")
    board.act_and_close("Save")
    board.button("grants", "www.shut.test", "Make a rule").click()
    page.locator("#notice").filter(has_text="already").wait_for()
    board.site.admin("DELETE", "/v1/grants/1")
    assert (board.saved("saved"), board.who_reaches("www.shut.test")) == (["www.shut.test:443"], ["client"])


def test_the_first_click_on_save_takes_the_range_that_was_typed_just_before(board):
    board.start(FOR_ALL, endpoint("tv", FIRST) + endpoint("radio", SECOND))
    board.ask("www.shut.test")
    page, late_drafts = board.open(DESKTOP), []
    make_rule(board, "www.shut.test")
    page.route(re.compile("/v1/policy/draft"), lambda route: late_drafts.append(route), times=1)
    page.locator("#port").fill("8880-8890")
    page.mouse.click(*middle(page.locator("#act")))  # Unlike a locator, the mouse waits for nothing.
    wait_for(lambda: page.evaluate("true") and late_drafts, "the request").pop().continue_()
    page.locator("#dialog").wait_for(state="hidden")
    assert board.saved("saved") == ["www.shut.test:8880-8890/TCP"]
    assert (board.who_reaches("www.shut.test", 8883), board.who_reaches("www.shut.test")) == (["client"], [])


# -- a device gets its own endpoint -------------------------------------------------------------------------


def test_each_device_has_one_row_for_all_its_addresses(board):
    everybody = document("Endpoint", "home", addresses=["10.0.0.0/8", "::/0"])
    board.start(FOR_ALL, everybody)
    board.who_reaches("www.open.test")
    mac = next(row["mac"] for row in board.site.admin("GET", "/v1/clients") if row["address"] == FIRST)
    neighbour = "fe80::77", "lladdr", mac, "dev", "client", "nud", "stale"
    board.site.router.run("ip", "neighbour", "replace", *neighbour)
    wait_for(lambda: "fe80::77" in str(board.site.admin("GET", "/v1/clients")), "the neighbour")
    page = board.open(refreshes=False)
    assert page.locator("#clients-count").text_content() == "2 without their own endpoint"
    page.get_by_label("Find").fill("fe80::77")
    assert page.locator("#clients .name").all_text_contents() == ["kitchen"]


def test_the_name_of_a_deleted_endpoint_brings_no_record_to_the_next_device(board):
    board.start(SHORT_NETWORK + "deny: [ads.shut.test]\n", HOME)
    board.who_reaches("www.open.test")
    board.open()
    make_endpoint(board, FIRST, "tv")
    assert board.reaches("former.shut.test")
    await_report(board, OTHER)
    board.row("audited", "former.shut.test").wait_for()
    board.button("endpoints", "tv", "tv").click()
    board.act_and_close("Delete endpoint", "Delete")

    make_endpoint(board, SECOND, "tv")
    assert board.reaches("own.open.test", device=board.site.other)
    await_report(board, WWW)
    assert "former" not in board.row("audited", "own.open.test").text_content()
    # The device itself has asked for both names of that address.
    assert review(board, "tv") == {"own.open.test": True, "www.open.test": True}
    board.enforce()
    assert (board.who_reaches("former.shut.test"), board.who_reaches("own.open.test")) == (["client"], BOTH)


def test_a_name_that_root_gives_to_another_device_loses_the_record_of_a_timed_audit(board):
    board.start(FOR_ALL, endpoint("tv", FIRST) + endpoint("radio", SECOND))
    board.site.admin("POST", "/v1/audits?endpoint=tv&seconds=600")
    assert board.reaches("former.shut.test")
    board.site.admin("DELETE", "/v1/grants/1")
    assert board.reaches("former.open.test")
    board.edit("endpoints.yaml", endpoint("old-tv", FIRST) + endpoint("tv", SECOND))
    page = board.open()
    board.button("endpoints", re.compile("^tv"), "tv").click()
    page.locator("#rules").wait_for()
    assert page.get_by_role("button", name="Review").count() == 0
    assert page.locator("#lookups li").count() == 0
    assert board.who_reaches("former.shut.test") == []


@pytest.mark.parametrize("endpoints", ["", deep(HOME)], ids=["only the file", "beside an Endpoint"])
def test_the_page_says_beforehand_that_a_short_file_lets_no_audit_start(board, endpoints):
    board.start(SHORT_NETWORK + ALLOW_OPEN, endpoints)
    assert board.who_reaches("www.open.test") == BOTH
    page = board.open()
    board.button("clients", FIRST, "Make an endpoint").tap()
    page.get_by_text("No audit starts, because").wait_for()
    assert "audit" not in page.locator("#answer").text_content()
    board.act_and_close("Save")
    assert (board.who_reaches("www.open.test"), board.who_reaches("www.shut.test")) == (BOTH, [])

    # The note names the way that does work.
    board.button("endpoints", "kitchen", "kitchen").tap()
    board.act_and_close("Audit 30 min")
    assert board.who_reaches("www.shut.test") == ["client"]


def test_a_device_inherits_a_block_list_and_its_edits_but_not_from_a_long_policy(board):
    (board.site.policies / "ads.txt").write_text("ads.shut.test\n")
    board.start(policy(app="home", deny=[{"file": "ads.txt"}]), HOME)
    assert board.who_reaches("ads.shut.test") == []
    page = board.open()
    board.button("clients", FIRST, "Make an endpoint").tap()
    advice = page.locator("#advice").filter(has_text="would lose the denials of").text_content()
    assert "policy.yaml" in advice
    assert not page.locator("#act").is_visible()
    board.act_and_close("Close")

    short_file = re.search(r"`(clients: .*)`", advice)[1] + "\ndeny: [{file: ads.txt}]\n"
    board.edit("policy.yaml", short_file)
    make_endpoint(board, FIRST, "tv")
    assert board.who_reaches("www.shut.test") == BOTH
    board.edit("policy.yaml", short_file.replace("}]", "}, later.shut.test]"))
    assert (board.who_reaches("ads.shut.test"), board.who_reaches("later.shut.test")) == ([], [])
    assert review(board, "tv") == {"www.shut.test": True}


def test_rows_name_their_devices_although_the_page_was_closed_and_the_daemon_restarted(board):
    shutil.rmtree(board.site.directory / "state", ignore_errors=True)
    settings = {"rules": f"clients: [{FIRST}, {SECOND}, 10.1.0.6]\n{ALLOW_OPEN}", "endpoints": ""}
    board.start(**settings, state={"directory": "state"})
    board.ask("first.shut.test", "early.open.test", *(f"n{number}.open.test" for number in range(70)))
    board.ask("second.shut.test", "early.open.test", device=board.site.other)
    assert not connects(board.site.other, OTHER)
    await_report(board, OTHER)
    board.site.stop()
    board.start(**settings, state={"directory": "state"})

    page = board.open(DESKTOP)
    board.row("refused", "first.shut.test").get_by_text("kitchen").wait_for()
    board.row("refused", "second.shut.test").get_by_text(SECOND).wait_for()
    board.row("refused", OTHER).get_by_text(SECOND).wait_for()
    page.get_by_label("Find").fill("early.open")
    board.row("askers", "early.open.test").nth(1).wait_for()
    rows = board.row("askers", "early.open.test").all_text_contents()
    assert [("kitchen" in row, SECOND in row) for row in rows] == [(False, True), (True, False)]


def test_a_review_offers_no_name_that_only_another_device_has_for_the_address(board):
    board.start(SHORT_NETWORK + "mode: audit\n" + ALLOW_OPEN, "")
    board.ask("laptop.open.test", device=board.site.other)
    board.ask("tv.open.test")
    board.open()
    make_endpoint(board, FIRST, "tv")
    assert connects(board.site.client, WWW, 8883)
    await_report(board, WWW)
    assert review(board, "tv") == {"tv.open.test": True}


def test_enforce_offers_the_used_names_of_a_file_for_a_part_of_the_link_and_names_the_others(board):
    part = "clients: [10.1.0.0/29]\nmode: audit\nallow: ['*.open.test:443', 'idle.shut.test:8883']\n"
    board.start(part, HOME)
    board.ask("laptop.open.test", device=board.site.other)
    assert board.reaches("video.open.test")
    page = board.open()
    make_endpoint(board, FIRST, "tv")
    assert board.reaches("www.shut.test")
    await_report(board, OTHER)
    assert review(board, "tv") == {"www.shut.test": True, "video.open.test": True}
    assert "it loses *.open.test, idle.shut.test" in page.locator("#dialog").text_content()
    board.enforce()
    reached = [board.reaches(name) for name in ("video.open.test", "www.shut.test", "laptop.open.test")]
    assert reached == [True, True, False]


def test_a_new_endpoint_shows_only_its_own_lookups_also_after_a_restart(board):
    shutil.rmtree(board.site.directory / "state", ignore_errors=True)
    board.start(SHORT_NETWORK + ALLOW_OPEN, "", state={"directory": "state"})
    board.ask("laptop.open.test", "both.open.test", device=board.site.other)
    board.ask("other.shut.test")
    page = board.open()
    make_endpoint(board, FIRST, "tv")
    assert connects(board.site.client, WWW), "it keeps the addresses, which it may have asked for"
    board.ask("both.open.test")

    for is_restarted in False, True:
        if is_restarted:
            page.context.close()
            board.site.stop()
            board.site.log = board.site.directory / "restarted.log"
            board.site.start()
            page = board.open()
        board.requests_so_far()
        assert "1 name" in board.row("endpoints", "tv").text_content()
        board.button("endpoints", "tv", "tv").click()
        page.locator("#rules").wait_for()
        assert page.locator("#lookups li").all_text_contents() == [f"both.open.test: {WWW}"]
        board.act_and_close("Close")
        page.get_by_label("Find").fill("laptop.open")
        board.row("askers", SECOND if not is_restarted else "policy").wait_for()
        assert board.row("askers", "tv").count() == 0
    assert board.who_reaches("laptop.open.test") == BOTH


def test_a_device_is_found_by_its_address_and_keeps_its_rules_at_a_new_one(board):
    board.start(SHORT_NETWORK + ALLOW_OPEN, "")
    board.ask("mine.shut.test")
    board.ask("theirs.shut.test", device=board.site.other)
    page = board.open()  # As after a reload, no event has told the page who was refused.
    page.get_by_label("Find").fill(FIRST)
    board.row("askers", "mine.shut.test").wait_for()
    assert page.locator("#refused .name").all_text_contents() == ["mine.shut.test"]

    make_endpoint(board, FIRST, "tv")
    board.ask("later.shut.test")
    board.row("endpoints", "tv").wait_for()
    make_rule(board, "later.shut.test")
    board.act_and_close("Save")

    def move(old, new):
        commands = f"address del {old}/24 dev router", f"address add {new}/24 dev router"
        board.site.client.batch([*commands, "route replace default via 10.1.0.1"])

    move(FIRST, "10.1.0.77")
    try:
        assert (board.who_reaches("later.shut.test"), board.ask("moved.shut.test")) == (["client"], [])
        page.reload()
        page.get_by_label("Find").fill("10.1.0.77")
        board.row("askers", "moved.shut.test").wait_for()
        assert board.row("refused", "moved.shut.test").count() == 1
        assert page.locator("#endpoints li button").all_text_contents() == ["tv"]
    finally:
        move("10.1.0.77", FIRST)


def test_a_device_with_its_own_endpoint_is_found_by_its_lease_name(board):
    board.start(FOR_ALL, endpoint("tv", FIRST) + endpoint("radio", SECOND))
    board.who_reaches("www.shut.test")
    page = board.open()
    page.get_by_label("Find").fill("kitchen")
    board.row("askers", "www.shut.test").wait_for()
    assert page.locator("#endpoints li button").all_text_contents() == ["tv"]
    assert (page.locator("#refused li").count(), page.locator("#clients li").count()) == (1, 0)


# -- reviews ------------------------------------------------------------------------------------------------

AUDITED_CLIENT = endpoint("client", FIRST, "{app: test}") + endpoint("other", SECOND, "{app: strict}")
AUDIT_OF_CLIENT = AUDIT + policy("strict", app="strict", allow=[])


@pytest.mark.parametrize("is_connected", [True, deep(False)], ids=["connected", "only asked"])
def test_a_review_covers_more_than_100_names_of_one_domain(board, is_connected):
    board.start(AUDIT_OF_CLIENT, AUDITED_CLIENT)
    many = [f"n{number}.shut.test" for number in range(101)]
    for at in range(0, len(many), 50):
        board.ask(*many[at : at + 50])
    if is_connected:
        assert connects(board.site.client, OTHER)
        await_report(board, OTHER)
    page = board.open()
    offered = review(board, "client")
    assert not any(offered.values())
    assert all(name in offered or "*.shut.test" in offered for name in many)
    assert "may carry data out" in page.locator("#review li").first.text_content()
    page.locator("#tick-all").check()
    board.enforce()
    assert [board.ask("n50.shut.test", device=each) for each in (None, board.site.other)] == [[OTHER], []]
    assert board.who_reaches("n50.shut.test") == (["client"] if is_connected else [])


def test_a_private_address_that_was_only_looked_up_is_offered_and_stays_closed(board):
    board.start(AUDIT_OF_CLIENT, AUDITED_CLIENT)
    assert board.ask("nas.shut.test") == [PRIVATE]
    assert board.reaches("www.shut.test")
    await_report(board, OTHER)
    board.open()
    assert review(board, "client") == {"nas.shut.test": False, "www.shut.test": True}
    board.enforce()
    assert not connects(board.site.client, PRIVATE)
    assert (board.who_reaches("nas.shut.test"), board.who_reaches("www.shut.test")) == ([], ["client"])


def test_a_timed_audit_ends_and_a_name_that_its_review_left_out_can_be_allowed_later(board):
    board.start(FOR_ALL, endpoint("tv", FIRST) + endpoint("radio", SECOND))
    page = board.open()
    board.site.admin("POST", "/v1/audits?endpoint=tv&seconds=6")
    assert board.reaches("www.shut.test")
    await_report(board, OTHER)
    wait_for(lambda: board.granted() == [], "the end of the audit")
    wait_for(lambda: board.who_reaches("www.shut.test") == [], "the restriction")

    board.button("endpoints", "tv", "tv").click()
    assert "Its policy allows only" in page.locator("#lead:visible").text_content()
    board.act("Review the last audit")
    page.get_by_role("checkbox", name="www.shut.test").uncheck()
    board.enforce()
    board.act_and_close("Close")
    reviewed = board.site.policies / "reviewed_default_tv.yaml"
    assert "# left out: www.shut.test" in reviewed.read_text()

    page.get_by_label("Find").fill(FIRST)
    make_rule(board, re.compile(r"^www\.shut\.test(?!:)"))
    board.act_and_close("Save")
    assert "left out" not in reviewed.read_text()
    assert board.who_reaches("www.shut.test") == ["client"]


# -- lookups as the client got them -------------------------------------------------------------------------


def test_a_denied_cname_is_shown_as_refused_and_localhost_as_answered(board):
    board.start(POLICY.replace("open.test", "shut.test") + "  deny: [cdn.shut.test]\n", ENDPOINTS)
    page = board.open(DESKTOP)
    wait_for(lambda: board.site.admin("GET", "/v1/status")["events"]["subscribers"], "the page's stream")
    for device in board.site.client, board.site.other:
        assert board.ask("shop.shut.test", "localhost", device=device) == ["127.0.0.1"]
    assert board.who_reaches("www.shut.test") == BOTH
    board.row("passing", "www.shut.test").nth(1).wait_for()

    def notes(name):
        return board.row("passing", name).locator(".note").all_text_contents()

    assert (notes("shop.shut.test"), notes("localhost")) == (["refused"] * 2, ["127.0.0.1"] * 2)
    wait_for(lambda: "www.shut" in str(board.site.admin("GET", "/v1/totals")), "the totals")
    board.requests_so_far()
    board.row("refused", "shop.shut.test").nth(1).wait_for()
    assert page.locator("#refused .name").all_text_contents() == ["shop.shut.test"] * 2
    assert page.locator("#top-refused .name").all_text_contents() == ["shop.shut.test"]
    assert sorted(page.locator("#top-allowed .name").all_text_contents()) == ["localhost", "www.shut.test"]
