"""What the dashboard offers, saves and then says is so: a real browser, and what the device then reaches."""

from __future__ import annotations

import shlex
from unittest import mock

import pytest
from helpers.patience import wait_for
from helpers.router.dashboard import (
    AUDIT,
    DESKTOP,
    LEASES,
    OTHER,
    PRIVATE,
    ZONES,
    dashboard,
    policy,
    router_with_browser,
)
from helpers.router.sites import ENDPOINTS, POLICY

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

SERVICES = {"office.test": f"_sip._tcp SRV 0 0 8883 phone\nphone A {OTHER}"}
PRIVATE6 = "fd77::7"
BOTH_VERSIONS = {"dual.test": f"nas A {PRIVATE}\nnas AAAA {PRIVATE6}"}
ALIAS, TARGET = "shop.shut.test", "cdn.shut.test"
DENIAL = policy("ads", deny=[TARGET])
NETWORK = "clients: [10.1.0.0/24]\nallow: ['*.open.test:443']\n"


@pytest.fixture(scope="module")
def shared():
    with mock.patch.dict(ZONES, SERVICES | BOTH_VERSIONS), router_with_browser() as parts:
        yield parts


@pytest.fixture
def board(shared):
    with dashboard(*shared) as made:
        yield made


def command(board, *words):
    done = board.site.dnsproxy(*words, "--config", str(board.site.config), check=False)
    return done.stdout + done.stderr


# -- an alias of a denied name ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rules", "audited", "learner"),
    [
        pytest.param(POLICY + DENIAL, "client", "client", id="timed"),
        pytest.param(AUDIT + DENIAL, None, "client", id="lasting", marks=pytest.mark.deep),
        pytest.param(
            f"{NETWORK}deny: [{TARGET}]\n", "10.1.0.5", "10.1.0.5", id="machine", marks=pytest.mark.deep
        ),
    ],
)
def test_an_audited_alias_of_a_denied_name_is_denied_everywhere_also_after_a_restart(
    board, tmp_path, rules, audited, learner
):
    board.start(rules, "" if "clients" in rules else ENDPOINTS, state={"directory": str(tmp_path)})
    if audited:
        command(board, "audit", audited)
    page = board.open(DESKTOP)
    wait_for(lambda: board.site.admin("GET", "/v1/status")["events"]["subscribers"], "the page's stream")
    assert board.ask(ALIAS, ALIAS, ALIAS, "www.shut.test") == [OTHER]
    board.row("passing", "www.shut.test").wait_for()
    board.requests_so_far()
    assert (
        board.row("audited", "www.shut.test").locator("small").text_content() == "passed last: www.shut.test"
    )
    assert board.row("passing", ALIAS).locator(".note").all_text_contents() == ["refused"]
    board.row("refused", ALIAS).get_by_text("3 queries").wait_for()

    page.context.close()
    board.site.stop()
    board.site.log = board.site.directory / "restarted.log"
    board.site.start()
    page = board.open(DESKTOP)
    assert board.row("refused", ALIAS).get_by_role("button").all_text_contents() == ["Why?"]
    assert board.row("passing", ALIAS).locator(".note").all_text_contents() == ["refused"]
    page.locator("#audited li").filter(has_not_text="other").get_by_role("button", name="Review").click()
    board.row("review", "www.shut.test").wait_for()
    assert board.row("review", ALIAS).count() == 0
    assert f'"{ALIAS}' not in command(board, "learn", learner)

    if audited:  # After the audit, the device is refused the name for want of a rule.
        command(board, "grants", "revoke", "1")
        assert board.ask(ALIAS) == []
        learned = command(board, "learn", learner)
        assert ('"www.shut.test' in learned, f'"{ALIAS}' in learned) == (True, False), learned


# -- Make a rule --------------------------------------------------------------------------------------------


def make_rule(board, name, *question):
    board.ask(name, *question)
    board.requests_so_far()
    board.button("refused", name, "Make a rule").click()
    board.page.locator("#act").wait_for()


def type_ports(board, ports, heading):
    board.page.locator("#port").fill(ports)
    board.page.locator("#answer").get_by_text(heading, exact=True).wait_for()


def notice(board):
    return board.page.locator("#notice").text_content()


def test_a_rule_can_have_several_ports_or_every_port(board):
    board.start()
    page = board.open(DESKTOP)
    make_rule(board, "two.shut.test")
    type_ports(board, "80,443", "Let client, other reach two.shut.test on 80/TCP, 443/TCP")
    type_ports(board, "443, 8883", "Let client, other reach two.shut.test on 443/TCP, 8883/TCP")
    board.act_and_close("Save")
    assert notice(board).startswith("Saved: client, other may reach two.shut.test on 443/TCP, 8883/TCP.")
    assert (board.reaches("two.shut.test"), board.reaches("two.shut.test", 8883)) == (True, True)

    make_rule(board, "all.shut.test")
    for ports in "*", "all", "":
        page.locator("#port").fill("1-65535")
        page.locator("#failure").get_by_text("to allow every port, omit the ports").wait_for()
        page.locator("#port").fill(ports)
        page.locator("#act").wait_for()
        assert page.locator("#answer").text_content() == "Let client, other reach all.shut.test on every port"
    board.act_and_close("Save")
    assert board.saved("saved") == [
        {"name": "two.shut.test", "ports": ["443/TCP", "8883/TCP"]},
        "all.shut.test",
    ]
    assert board.reaches("all.shut.test", 8883)

    command(board, "allow", "grant.shut.test:443,8883", "-e", "other")
    assert board.who_reaches("grant.shut.test", 8883) == ["other"]
    command(board, "allow", "saved.open.test:80,8883", "-e", "other", "--save")
    assert board.saved("allowed") == ["saved.open.test:80", "saved.open.test:8883"]


def test_a_refused_connection_to_another_site_at_the_address_is_no_failure_of_a_new_rule(board):
    board.start(policy(allow=["www.shut.test:443"]))
    board.open(DESKTOP)
    assert not board.reaches("www.shut.test", 8883)
    board.row("refused", "www.shut.test:8883").wait_for()
    make_rule(board, "new.shut.test")
    type_ports(board, "8883", "Let client, other reach new.shut.test:8883/TCP")
    board.act("Save")
    board.page.locator("#notice").get_by_text("new.shut.test").wait_for()
    assert notice(board).startswith("Saved: client, other may reach new.shut.test:8883/TCP.")


def test_a_rule_for_a_service_name_takes_one_save_and_says_what_it_does(board):
    board.start()
    board.open(DESKTOP)
    # The second zone has a wildcard, which gives an address to every name.
    for name in "_sip._tcp.office.test", "_sip._tcp.shut.test":
        make_rule(board, name, "SRV")
        assert board.page.locator("#answer").text_content() == f"Let client, other look up {name}"
        board.act("Save")
        board.page.locator("#notice").get_by_text(name).wait_for()
        assert notice(board).startswith(f"Saved: client, other may look up {name}.")
        board.page.locator("#dialog").wait_for(state="hidden")
    assert board.ask("_sip._tcp.office.test", "SRV") == ["0", "0", "8883"]

    make_rule(board, "_none._tcp.office.test", "SRV")
    board.act("Save")
    board.page.locator("#notice").get_by_text(
        "has the entry. _none._tcp.office.test does not exist"
    ).wait_for()


@pytest.mark.parametrize(
    ("typed", "ports"),
    [("443,8883", ["443/TCP", "8883/TCP"]), pytest.param("", None, marks=pytest.mark.deep)],
)
def test_a_private_address_is_confirmed_and_leaves_one_entry(board, typed, ports):
    board.start()
    page = board.open(DESKTOP)
    make_rule(board, "nas.shut.test")
    page.locator("#port").fill(typed)
    board.act("Save")
    page.locator("#answer").get_by_text(f"at the private address {PRIVATE}").wait_for()
    assert not board.reaches("nas.shut.test")
    board.act_and_close("Allow this address")
    entry = {"name": "nas.shut.test", "cidrs": [PRIVATE]} | ({"ports": ports} if ports else {})
    assert (board.saved("saved"), board.reaches("nas.shut.test", 8883)) == ([entry], True)
    assert notice(board).startswith("Saved: client, other may reach nas.shut.test")


def test_one_confirmation_has_the_private_addresses_of_both_ip_versions(board):
    board.start()
    page = board.open(DESKTOP)
    make_rule(board, "nas.dual.test")
    board.act("Save")
    page.locator("#answer").get_by_text("at the private address").wait_for()
    assert page.locator("#answer").text_content().endswith(f"addresses {PRIVATE}, {PRIVATE6}")
    board.act_and_close("Allow this address")
    assert [entry["cidrs"] for entry in board.saved("saved")] == [[PRIVATE, PRIVATE6]]
    assert board.ask("nas.dual.test", "AAAA") == [PRIVATE6]
    assert PRIVATE6 in board.site.router.run("nft", "list", "ruleset").stdout


@pytest.mark.parametrize("how", [["--save"], ["--for", "1m"]], ids=["saved", "granted"])
def test_the_advice_of_allow_has_the_private_addresses_of_both_ip_versions(board, how):
    board.start()
    advice = command(board, "allow", "nas.dual.test:443", "-e", "client", *how)
    assert f'cidrs: ["{PRIVATE}", "{PRIVATE6}"]' in " ".join(advice.split())


def test_the_advice_of_allow_for_a_private_address_leaves_one_entry(board):
    board.start()
    advice = command(board, "allow", "nas.shut.test:443", "-e", "client", "--save").splitlines()[-1]
    board.site.dnsproxy(*shlex.split(advice)[1:])
    entry = {"name": "nas.shut.test", "ports": ["443/TCP", "443/UDP"], "cidrs": [PRIVATE]}
    assert (board.saved("allowed"), board.who_reaches("nas.shut.test")) == ([entry], ["client"])


# -- the words ----------------------------------------------------------------------------------------------


def test_notices_and_drafts_name_the_device_and_the_port(board):
    board.start(NETWORK, endpoints="")
    page = board.open(DESKTOP)
    assert not board.reaches("www.open.test", 8883)
    board.ask("www.shut.test")
    board.row("refused", "www.open.test:8883").get_by_text("kitchen").wait_for()
    make_rule(board, "new.shut.test")
    assert page.locator("#answer").text_content() == "Let kitchen reach new.shut.test:443"
    assert "mode: audit   # this policy itself refuses nothing\n" in page.locator("#document").text_content()
    board.act("Close")
    for name, granted in (
        ("www.open.test:8883", "www.open.test:8883"),
        ("www.shut.test", "www.shut.test on every port"),
    ):
        board.button("refused", name, "Allow").click()
        page.locator("#notice").get_by_text(name.partition(":")[0]).wait_for()
        assert notice(board) == f"kitchen may reach {granted} for ten minutes."


def test_a_grant_under_own_sets_says_only_what_a_user_would_not_expect(board):
    sets = "set shared { type ipv4_addr; }; set shared_ports { type ipv4_addr . inet_proto . inet_service; };"
    board.site.router.run("nft", f"table inet mine {{ {sets} }}")
    board.start(f"{NETWORK}set: '4#inet#mine#shared'\n", "", sets={"with_ports": ["4#inet#mine#shared"]})
    page = board.open(DESKTOP)
    assert not board.reaches("www.open.test", 8883)
    board.row("refused", "www.open.test:8883").get_by_text("kitchen").wait_for()
    board.button("refused", "www.open.test:8883", "Allow").click()
    page.locator("#notice").get_by_text("www.open.test").wait_for()
    assert notice(board).splitlines() == [
        "kitchen may reach www.open.test:8883 for ten minutes.",
        "Your firewall rules then let policy connect there too.",
        "It cannot end while dnsproxy is stopped.",
    ]
    assert command(board, "allow", "www.open.test:80", "-e", "10.1.0.5").splitlines()[1:] == [
        "note: your firewall rules then let default/policy connect there too",
        "note: it cannot end while dnsproxy is stopped",
    ]


@pytest.mark.parametrize("has_twin", [True, False])
def test_a_rule_under_own_sets_has_ports_only_if_they_count(board, has_twin):
    sets = "set web { type ipv4_addr; }; set web_ports { type ipv4_addr . inet_proto . inet_service; };"
    by_port = "ip daddr . meta l4proto . th dport @web_ports"
    rules = f"ct state established accept; ip daddr @web accept; {by_port} accept; reject;"
    chain = f"chain forward {{ type filter hook forward priority 0; {rules} }};"
    board.site.router.run("nft", f"table inet mine {{ {sets} {chain} }}")
    twins = {"with_ports": ["4#inet#mine#web"] if has_twin else []}
    board.start("clients: [10.1.0.5]\nallow: []\nset: '4#inet#mine#web'\n", "", sets=twins, firewall={})
    page = board.open(DESKTOP)
    make_rule(board, "new.shut.test")
    assert page.locator("#answer").text_content().endswith("reach new.shut.test on every port")
    assert page.locator("#port").is_visible() == has_twin
    if has_twin:
        assert "guess" not in page.locator("#porting").inner_text()
        page.locator("#port").fill("443")
    board.act_and_close("Save")
    assert (board.reaches("new.shut.test"), board.reaches("new.shut.test", 8883)) == (True, not has_twin)
    draft = board.site.admin("GET", "/v1/policy/draft?endpoint=10.1.0.5&target=more.shut.test:443")
    assert draft["note"] == ("" if has_twin else "Your firewall rules decide the ports.")


def test_a_device_that_gets_its_own_endpoint_is_listed_only_under_that(board):
    board.start(NETWORK, endpoints="")
    command(board, "allow", "www.shut.test:443", "-e", "10.1.0.5", "--save")
    assert board.reaches("www.shut.test")
    board.open(DESKTOP)
    board.row("endpoints", "kitchen").wait_for()
    board.button("clients", "kitchen", "Make an endpoint").click()
    board.page.locator("#name").fill("radio")
    board.act_and_close("Save")
    board.row("endpoints", "radio").wait_for()
    board.row("endpoints", "kitchen").wait_for(state="detached")
    assert board.who_reaches("www.shut.test") == ["client"]


@pytest.mark.parametrize(
    ("leases", "name"), [(LEASES, "kitchen"), pytest.param("", "10.1.0.5", marks=pytest.mark.deep)]
)
def test_a_machine_with_a_saved_name_is_called_by_its_own_name_or_its_address(board, leases, name):
    board.start(NETWORK, endpoints="", leases=leases)
    page = board.open(DESKTOP)
    make_rule(board, "www.shut.test")
    board.act_and_close("Save")
    board.ask("ads.shut.test")
    page.reload()
    board.row("refused", "ads.shut.test").wait_for()
    assert "machine-" not in page.locator("main").inner_text()

    board.button("endpoints", name, name).click()
    page.locator("#rules").wait_for()
    assert page.locator("#answer").text_content() == name
    page.locator("#rules").get_by_role("button", name="Remove").click()
    page.locator("#answer").get_by_text("Remove www.shut.test").wait_for()
    assert page.locator("#lead").text_content() == f"The other rules of {name} stay as they are."
