"""The dashboard in a real browser, with real traffic behind it."""

from __future__ import annotations

import math
import os
import random
import re
import shutil
import socket
import struct
import subprocess
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import yaml
from helpers.dyndns.web_server import authority
from helpers.engine.tls_hello import hello
from helpers.patience import PATIENCE, wait_for
from helpers.router.browser import chromium, firefox, log_in
from helpers.router.sites import POLICY, open_connection, site

from dnsproxy.wire import names

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

EVERYBODY = (
    "{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: everybody}, spec: {addresses: [10.0.0.0/8]}}"
)
AUDIT = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: audit}}
spec: {{mode: audit, endpointSelector: {{matchLabels: {{"reserved:endpoint": {}}}}}, allow: []}}
"""
WWW, OTHER = "198.51.100.1", "198.51.100.2"
PRIVATE = "192.0.2.53"
MARKUP = "<img/src=x/onerror=alert(1)><b>tv</b>"
# The daemon does not know such events, so its next list of refusals must not replace them.
MAKE_UP = "events => { rememberAll = () => {}; receive({events}); }"
REVERSE = {"2.10.in-addr.arpa": "5.0 PTR printer.lan."}


@pytest.fixture
def gateway():
    with site() as made:
        made.write(firewall={"inside": ["client", "other"]}, admin={"leases": ["leases"]})
        made.nsd({"open.test": f"www A {WWW}", "shut.test": f"www A {OTHER}\nnas A {PRIVATE}", **REVERSE})
        with made.serve():
            made.start()
            yield made


def ask(namespace, name):
    """Return the addresses that a client gets for a name."""
    words = ("dig", "@10.1.0.1", "+short", "+tries=1", "+time=10", name)
    return namespace.run(*words, check=False).stdout.split()


def refusal(page, target):
    """Return the line of a refused name or connection."""
    return page.locator("#refused li").filter(has_text=target)


def test_the_page_shows_what_is_refused_and_allows_it(gateway):
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        assert page.locator("#word").text_content() == "enforcing"
        with pytest.raises(OSError):
            open_connection(gateway.client, OTHER)
        refusal(page, f"{OTHER}:443").wait_for()
        assert ask(gateway.client, "www.shut.test") == []
        refusal(page, "www.shut.test").get_by_role("button", name="Allow").click()
        page.locator("#grants li").filter(has_text="www.shut.test").wait_for()
        assert ask(gateway.client, "www.shut.test") == [OTHER]
        open_connection(gateway.client, OTHER).close()
        page.mouse.move(0, 0)
        for allowed_by_now in "www.shut.test", f"{OTHER}:443":
            page.evaluate("getLists().then(share)")
            refusal(page, allowed_by_now).wait_for(state="detached")
        assert page.context.faults == []


def test_the_sample_host_has_whole_names_and_a_way_to_audit_mode_that_works():
    sample, name = Path(__file__).parents[2] / "config/host", "telemetry.eu-west.example.com"
    with site() as made, chromium(made) as browser:
        made.write("---\n".join(file.read_text() for file in sorted(sample.glob("policies.d/*.yaml"))))
        made.router.run("nft", "-f", str(sample / "sets.nft"))
        made.start()
        page = log_in(made, browser)
        assert ask(made.router, name) == []
        for width in 1280, 360:
            page.set_viewport_size({"width": width, "height": 800})
            assert refusal(page, name).locator(".name").bounding_box()["height"] < 30, "more than one line"

        page.locator("#endpoints").get_by_role("button", name="host").click()
        page.get_by_text("every enforced policy in the table").wait_for()
        assert page.get_by_role("button", name="Audit 30 min").count() == 0
        assert page.context.faults == []


def test_an_address_under_the_users_rules_gets_an_nftables_rule_to_copy():
    sample = Path(__file__).parents[2] / "config/host"
    with site() as made, made.serve(), chromium(made) as browser:
        made.write((sample / "policies.d/names.yaml").read_text())
        made.router.run("nft", "-f", str(sample / "rules.nft"))
        made.start()
        page = log_in(made, browser)
        page.context.grant_permissions(["clipboard-read", "clipboard-write"])
        with pytest.raises(OSError):
            open_connection(made.router, OTHER)

        refusal(page, f"{OTHER}:443").get_by_role("button", name="Make a rule").click()
        rule = f"ip daddr {OTHER} tcp dport 443 accept"
        page.locator("#dialog").get_by_text(rule, exact=True).wait_for()
        assert "at the start of the chain inet allowlist " in page.locator("#lead").inner_text()
        page.get_by_role("button", name="Copy").click()
        page.get_by_role("status").filter(has_text="Copied").wait_for()
        assert page.evaluate("navigator.clipboard.readText()") == rule
        made.router.run("nft", f"insert rule inet allowlist output {rule}")
        open_connection(made.router, OTHER).close()

        # Other advice comes in the dialog too, but has nothing to copy or save.
        page.mouse.move(0, 0)
        assert ask(made.router, "*.shut.test") == []
        refusal(page, "*.shut.test").get_by_role("button", name="Make a rule").click()
        page.locator("#dialog").get_by_text("it is not a valid name for a policy").wait_for()
        assert not page.locator("#act").is_visible()
        page.keyboard.press("Escape")

        # If an entry would help, the explanation must not hide why its draft has failed.
        error = {"error": "cannot read the file"}
        page.route(re.compile("/v1/policy/draft"), lambda route: route.fulfill(status=409, json=error))
        page.mouse.move(0, 0)
        assert ask(made.router, "www.shut.test") == []
        refusal(page, "www.shut.test").get_by_role("button", name="Make a rule").click()
        page.get_by_role("status").filter(has_text=error["error"]).wait_for()

        # The headline "sets only" would not show that the host is open now.
        made.router.run("nft", "flush table inet allowlist")
        page.locator("#problems").get_by_text("load your own rules that use the sets").wait_for()


def test_firefox_shows_a_daemon_without_any_traffic(gateway):
    with firefox(gateway) as browser:
        browser.wait_for_text("#word", "nforcing")
        assert gateway.admin("GET", "/v1/status")["queries"]["queries"] == 0
        assert ask(gateway.client, "www.shut.test") == []
        browser.click("#refused button", "Allow 10 min")
        browser.wait_for_text("#grants", "www.shut.test")
        browser.click("#endpoints button", "client")
        browser.wait_for_text("#rules td", "*.open.test")
        browser.click("#actions button", "Audit 30 min")
        browser.wait_for_text("#grants", "audit")
        ask(gateway.client, "new.shut.test")
        browser.click("#audited button", "Review")
        browser.click("#review label", "new.shut.test")
        browser.click("#act", "Enforce")
        browser.wait_for_text("#lead", "Its policy allows only")
        assert "# left out: new.shut.test" in (gateway.policies / "reviewed_default_client.yaml").read_text()


def test_a_whole_network_is_restricted_only_after_a_second_click(gateway):
    gateway.amend(policy={"saved": "saved.d"})
    (gateway.policies / "endpoints.yaml").write_text(EVERYBODY)
    (gateway.policies / "policy.yaml").write_text(AUDIT.format("everybody"))
    gateway.admin("POST", "/v1/reload")
    for name in "www.open.test", "www.shut.test", f"{MARKUP}.shut.test":
        ask(gateway.client, name)
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        without_key = "([method, url]) => fetch(url, {method}).then(answer => answer.status)"
        for method, route in (
            ("GET", "review"),
            ("POST", "review"),
            ("DELETE", "entries"),
            ("POST", "audit-mode"),
        ):
            assert page.evaluate(without_key, [method, f"/v1/endpoints/default/everybody/{route}"]) == 401
        page.get_by_label("Find").fill("onerror")
        page.locator("#askers li").filter(has_text="10.1.0.5").wait_for()
        page.get_by_label("Find").fill("")
        page.get_by_role("button", name="Review").click()
        page.locator("#notes").filter(has_text="onerror").wait_for()
        assert page.locator("img, b, #refused li").count() == 0
        page.get_by_label("www.shut.test").uncheck()
        page.get_by_role("button", name="Enforce").click()
        page.get_by_text("every device in 10.0.0.0/8").wait_for()
        assert ask(gateway.other, "www.shut.test") == [OTHER]
        page.get_by_role("button", name="Restrict it").click()
        page.get_by_role("cell", name="www.open.test").wait_for()
        assert ask(gateway.other, "www.shut.test") == []
        page.get_by_role("button", name="Back to audit mode").click()
        page.get_by_role("button", name="Start audit mode").click()
        page.get_by_text("It is audited").wait_for()
        assert ask(gateway.other, "www.shut.test") == [OTHER]
        assert page.context.faults == []


def test_a_slow_search_for_settled_refusals_is_repeated_only_after_a_change(gateway):
    def delay(route):
        time.sleep(1)  # as for a month of audit
        route.continue_()

    assert ask(gateway.client, "www.shut.test") == []
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        refusal(page, "www.shut.test").wait_for()
        wait_for(lambda: page.evaluate("reloadedAt > 0 && 'rules' in lastSearch"), "the first search")
        page.route(re.compile("/v1/seen/latest"), delay)
        page.evaluate("getLists()")
        page.evaluate("get('/v1/status').then(status => receive({status}))")
        assert page.evaluate("getLists({routine: true}).then(news => !news.refused)")
        (gateway.policies / "policy.yaml").write_text(POLICY.replace("open.test", "shut.test"))
        gateway.admin("POST", "/v1/reload")
        refusal(page, "www.shut.test").wait_for(state="detached")


def test_the_button_of_an_endpoint_audits_it_until_that_is_revoked(gateway):
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        page.locator("#endpoints").get_by_role("button", name="client").click()
        page.get_by_role("button", name="Audit 30 min").click()
        line = page.locator("#grants li").filter(has_text="audit")
        line.wait_for()
        assert ask(gateway.client, "www.shut.test") == [OTHER]
        open_connection(gateway.client, OTHER).close()
        line.get_by_role("button", name="Revoke").click()
        line.wait_for(state="detached")
        with pytest.raises(OSError):
            open_connection(gateway.client, OTHER)
        assert page.context.faults == []


def test_an_endpoint_shows_why_an_address_is_still_open(gateway):
    assert ask(gateway.client, "www.open.test") == [WWW]
    with open_connection(gateway.client, WWW), chromium(gateway) as browser:
        gateway.dnsproxy("cache", "clean", "--force", "--config", str(gateway.config))
        gateway.look()
        page = log_in(gateway, browser)
        page.evaluate("showEndpoint('default/client')")
        page.get_by_text("Known addresses").click()
        page.get_by_text(f"www.open.test: {WWW} (in use)").wait_for()
        cells = page.get_by_role("row").filter(has_text="*.open.test").get_by_role("cell").all_inner_texts()
        assert re.fullmatch(r"\*.open.test\|443/TCP\|used .*\|.*/policy.yaml:7 \(shared\)\|", "|".join(cells))


def test_a_refused_server_name_has_its_own_line_and_is_allowed_with_the_check(gateway):
    (gateway.policies / "policy.yaml").write_text(POLICY.replace("443/TCP", "443/TLS"))
    gateway.admin("POST", "/v1/reload")
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        assert ask(gateway.client, "www.open.test") == [WWW]
        for name in "www.shut.test", None:
            with open_connection(gateway.client, WWW, timeout=PATIENCE) as sock:
                sock.sendall(hello(name))
                with pytest.raises(ConnectionResetError):
                    sock.recv(1)
        nameless = refusal(page, "connection without a server name")
        nameless.wait_for()
        assert not nameless.get_by_role("button", name="Allow").is_visible()
        refusal(page, f"server name at {WWW}").get_by_role("button", name="Allow").click()
        page.locator("#grants li").filter(has_text="www.shut.test:443/TLS").wait_for()
        assert page.context.faults == []


def test_what_a_rule_denies_has_no_button_to_allow_it(gateway):
    denying = POLICY.replace("443/TCP", "443/TLS") + f'  deny: [ads.open.test, "{WWW}:22"]\n'
    (gateway.policies / "policy.yaml").write_text(denying)
    gateway.admin("POST", "/v1/reload")

    def buttons(target):
        line = refusal(page, re.compile(f"^{re.escape(target)}(?!:)"))
        line.wait_for()
        return line.get_by_role("button").all_text_contents()

    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        assert [ask(gateway.client, f"{host}.open.test") for host in ("www", "ads")] == [[WWW], []]
        for port in 22, 25:
            with pytest.raises(OSError):
                open_connection(gateway.client, WWW, port)
        with open_connection(gateway.client, WWW, timeout=PATIENCE) as sock:
            sock.sendall(hello("ads.open.test"))
            with pytest.raises(ConnectionResetError):
                sock.recv(1)
        for _ in "from the events", "from the list":
            for denied in "ads.open.test", "ads.open.test:443", "www.open.test:22":
                assert buttons(denied) == ["Why?"]
            assert buttons("www.open.test:25") == ["Why?", "Allow 10 min", "Make a rule"]
            page.reload()


def test_a_name_beyond_the_budget_has_a_line_until_a_grant_makes_it_free(gateway):
    limited = POLICY.replace("{name: test}", '{name: test, annotations: {dnsproxy/dns-budget: "512"}}')
    (gateway.policies / "policy.yaml").write_text(limited)
    gateway.admin("POST", "/v1/reload")
    long_names = [f"{letter * 63}.open.test" for letter in "abcdefgh"]  # 512 bytes pay for six
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        for name in long_names:
            ask(gateway.client, name)
        line = refusal(page, long_names[-1]).filter(has_text="used up its DNS budget")
        line.get_by_role("button", name="Allow").click()
        page.locator("#grants li").filter(has_text=long_names[-1]).wait_for()
        page.mouse.move(0, 0)
        line.wait_for(state="hidden")
        assert page.context.faults == []


def day_of_samples(route):
    """Answer in place of a daemon that has run for a day."""
    now, chance, samples = datetime.now(UTC), random.Random(1), []
    for minute in range(1440):
        load = 12 + 7 * math.cos(minute / 229) + math.sin(minute / 17) + chance.random()
        numbers = {"queries": load, "denied": load / 9, "held": load / 8, "cached": 60 + load}
        at = (now - timedelta(minutes=1439 - minute)).isoformat()
        samples.append({"time": at, "latency": 1 + (minute % 300 < 20), "elements": int(load), **numbers})
    route.fulfill(json=samples)


def test_a_client_of_a_wide_endpoint_gets_its_own_and_charts_have_a_past(gateway, tmp_path):
    (gateway.policies / "endpoints.yaml").write_text(EVERYBODY)
    gateway.admin("POST", "/v1/reload")
    for namespace, name in (gateway.client, "www.shut.test"), (gateway.other, "www.open.test"):
        assert ask(namespace, name)
    # All but the first few come from the packet cache, and count too.
    gateway.other.run("dig", "@10.1.0.1", "+nocookie", *["www.open.test"] * 5, *["www.shut.test"] * 9)
    listed = {client["address"]: client["names"] for client in gateway.admin("GET", "/v1/clients")}
    assert listed["10.2.0.5"] == ["www.shut.test.", "www.open.test."]
    mac = gateway.client.run("ip", "-brief", "link", "show", "router").stdout.split()[2]
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        page.route("**/v1/history", day_of_samples)
        page.reload()
        page.locator("#charts .scale").filter(has_text=re.compile(r"^(\d\d:\d\d){2}now$")).first.wait_for()
        line = page.locator("#charts path:not([class])").first
        assert line.get_attribute("d").count("L") > 1400
        page.get_by_role("button", name="1 hour").click()
        assert 0 < line.get_attribute("d").count("L") < 60

        page.locator("#clients li").filter(has_text="10.2.0.5").wait_for()
        page.get_by_label("Find").fill("10.1.0.5")
        (row,) = page.locator("#clients li").all()
        assert re.search(f"{mac} · everybody.* · www.shut.test$", row.text_content())
        row.get_by_role("button").click()
        page.get_by_label("Name of the endpoint").fill("everybody")
        page.get_by_text("the name everybody is taken").wait_for()
        page.get_by_label("Name of the endpoint").fill("tv")
        page.get_by_text("dnsproxy learn tv").wait_for()
        page.screenshot(path=tmp_path / "draft.png")
        slow_lists = []
        page.route("**/v1/domains", lambda route: slow_lists.append(route))
        page.get_by_role("button", name="Save").click()
        page.get_by_role("status").filter(has_text="is in effect").wait_for()
        assert not page.get_by_role("dialog").is_visible(), "the dialog does not wait for the lists"
        page.unroute("**/v1/domains")  # this lets the requests that wait go on
        assert gateway.admin("GET", "/v1/endpoints/default/tv")["addresses"] == [mac]
        page.get_by_label("Find").fill("")
        page.mouse.move(0, 0)
        assert ask(gateway.client, "www.shut.test") == [OTHER]

        full_disk = {
            "json": {"name": "x", "notes": []},
            "headers": {"Dnsproxy-Warning": "in force, not stored"},
        }
        page.route(re.compile(r"/v1/grants\?"), lambda route: route.fulfill(**full_disk))
        page.locator("#audited li").filter(has_text="www.shut.test").wait_for()
        assert page.locator("#refused li").count() == 0
        page.evaluate(MAKE_UP, lookup_events("ads.shut.test", 0))
        refusal(page, "ads.shut.test").get_by_role("button", name="Allow").click()
        page.get_by_role("status").filter(has_text="Warning: in force, not stored").wait_for()

        read_only = {"file": "/etc/a.yaml", "text": "a draft", "writable": False}
        page.route(re.compile("/v1/clients/draft"), lambda route: route.fulfill(json=read_only))
        page.context.grant_permissions(["clipboard-read", "clipboard-write"])
        page.locator("#clients li").filter(has_text="10.2.0.5").get_by_role("button").click()
        page.get_by_role("button", name="Copy").click()
        page.get_by_role("status").filter(has_text="Save it as /etc/a.yaml").wait_for()
        assert page.evaluate("navigator.clipboard.readText()") == "a draft"
        assert page.context.faults == []


@pytest.mark.deep
def test_a_rule_is_shown_and_then_written_so_that_check_accepts_it(gateway):
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        assert ask(gateway.client, "www.shut.test") == []
        files = set(gateway.policies.iterdir())
        refusal(page, "www.shut.test").get_by_role("button", name="Make a rule").click()
        page.get_by_role("button", name="Save").wait_for()
        text = page.locator("#document").text_content()
        assert '- "www.shut.test:443"' in text
        assert set(gateway.policies.iterdir()) == files
        page.get_by_role("button", name="Save").click()
        page.get_by_role("status").filter(has_text="is in effect").wait_for()
        (made,) = set(gateway.policies.iterdir()) - files
        assert made.read_text() == text
        gateway.dnsproxy("check", "--config", str(gateway.config))
        assert ask(gateway.client, "www.shut.test") == [OTHER]


def test_make_a_rule_goes_on_until_the_connection_passes(gateway):
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        dialog = page.locator("#dialog")
        assert ask(gateway.client, "nas.shut.test") == []
        refusal(page, "nas.shut.test").get_by_role("button", name="Make a rule").click()
        dialog.get_by_role("button", name="Save").click()
        dialog.get_by_role("button", name="Allow this address").click()
        dialog.wait_for(state="hidden")
        assert ask(gateway.client, "nas.shut.test") == [PRIVATE]
        open_connection(gateway.client, PRIVATE).close()

        with gateway.client.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW, 1)) as sock:
            sock.sendto(b"\x08\0\xf7\xff\0\0\0\0", (OTHER, 0))
        page.mouse.move(0, 0)
        refusal(page, f"{OTHER}:ping").get_by_role("button", name="Why?").click()
        dialog.get_by_role("button", name="Make a rule").click()
        dialog.get_by_role("button", name="Save").click()
        dialog.wait_for(state="hidden")
        assert gateway.admin("GET", f"/v1/why?endpoint=client&target={OTHER}:ping")["fine"]
        assert page.context.faults == []


def test_devices_have_their_names_and_markup_in_one_is_text(gateway):
    (gateway.directory / "leases").write_text(f"0 * 10.1.0.5 {MARKUP} *\n")
    gateway.write(
        firewall={"inside": ["client", "other"]},
        admin={"leases": ["leases"]},
        upstream={"routes": {"10.in-addr.arpa": [PRIVATE]}},
    )
    settings = yaml.safe_load(gateway.config.read_text())
    settings["policy"]["saved"] = "state/saved.d"
    gateway.config.write_text(yaml.safe_dump(settings))
    (gateway.policies / "endpoints.yaml").write_text(EVERYBODY)
    gateway.admin("POST", "/v1/reload")
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        for namespace, name in (gateway.client, MARKUP), (gateway.other, "printer"):
            assert ask(namespace, "www.open.test") == [WWW]
            page.locator("#passing .who").get_by_text(name, exact=True).wait_for()
        page.locator("#clients li").filter(has_text=MARKUP).get_by_role("button").click()
        page.get_by_role("dialog").filter(has_text=f"Watch {MARKUP} (10.1.0.5)").wait_for()
        assert page.locator("img, b").count() == 0
        page.get_by_role("button", name="Save").click()
        page.get_by_role("dialog").wait_for(state="hidden")
        (saved,) = (gateway.directory / "state/saved.d").iterdir()
        assert saved.name == "device_img-src-x-onerror-alert-1-b-tv-b.yaml"
        assert page.context.faults == []


def lookup_events(name, second, *, answered=False):
    """Return the events of a lookup with three types and a retry."""
    at = datetime(2030, 1, 1, tzinfo=UTC) + timedelta(seconds=second)
    same = {"ts": at.isoformat(), "endpoint": "default/client", "client": "10.1.0.5", "name": f"{name}."}
    if answered:
        same |= {"type": "response", "rcode": "NOERROR", "addresses": [WWW], "cause": ""}
    else:
        same |= {"type": "request", "verdict": "denied", "reason": "no rule allows this name"}
    return [same | {"qtype": qtype} for qtype in ("A", "AAAA", "HTTPS", "A")]


def test_one_lookup_is_one_line_and_the_totals_survive_a_take_over_and_a_restart(gateway):
    questions = [word for qtype in ("A", "AAAA", "TYPE65", "A") for word in ("ads.shut.test", qtype)]
    gateway.client.run("dig", "@10.1.0.1", "+tries=1", "+time=10", *questions)
    former = gateway.proxy
    gateway.successor()
    gateway.await_log("ready")
    assert former.wait(PATIENCE) == 0
    assert ask(gateway.client, "www.open.test") == [WWW]
    gateway.stop()
    gateway.log = gateway.directory / "restarted.log"
    gateway.start()
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        page.locator("#totals").filter(has_text="5 queries, 4 refused").wait_for()
        assert page.locator("#top-allowed li").all_text_contents() == ["www.open.test1"]
        assert page.locator("#top-refused li").all_text_contents() == ["ads.shut.test4"]
        refusal(page, "ads.shut.test").filter(has_text="4 queries").wait_for()

        # The times of events decide what belongs together, so these are not left to the machine's speed.
        asked = "www.shut.test.lan", "www.shut.test", "www.shut.test.corp.example", "www.shut.test.au"
        events = [event for name in asked for event in lookup_events(name, 0)]
        events += [*lookup_events("www.shut.test", 4), *lookup_events("nas.lan", 5), *lookup_events("nas", 5)]
        events += [*lookup_events("www.open.test.lan", 6), *lookup_events("www.open.test", 6, answered=True)]
        events += lookup_events("www.shut.test.au", 60)
        page.evaluate(MAKE_UP, events)
        live = ["www.shut.test.au", "www.open.test", "nas.lan", "www.shut.test", "www.shut.test.au"]
        assert page.locator("#passing .name").all_text_contents() == [*live, "ads.shut.test"]
        refused = ["ads.shut.test", "nas.lan", "www.shut.test", "www.shut.test.au"]
        refusal(page, "nas.lan").wait_for()
        assert sorted(page.locator("#refused .name").all_text_contents()) == refused
        assert refusal(page, "also as www.shut.test.lan, www.shut.test.corp.example").count() == 1
        assert page.context.faults == []


def test_the_list_of_refusals_groups_the_variants_that_the_daemon_has_marked(gateway):
    # The page alone would take the last name for one of its own, since www.open.test was answered.
    for name in "ads.shut.test.corp.example", "ads.shut.test", "www.open.test.corp.example":
        assert ask(gateway.client, name) == []
    assert ask(gateway.client, "www.open.test") == [WWW]
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        refusal(page, "also as ads.shut.test.corp.example").wait_for()
        assert page.locator("#refused .name").all_text_contents() == ["ads.shut.test"]
        assert page.context.faults == []


@pytest.mark.deep
def test_late_answers_and_double_clicks_do_no_harm(gateway):
    for name in "www.shut.test", "more.shut.test":
        assert ask(gateway.client, name) == []
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        dialog, held = page.locator("#dialog"), []
        page.route(re.compile(r"/v1/why\?"), lambda route: held.append(route), times=1)
        refusal(page, "more.shut.test").get_by_role("button", name="Why?").click()
        refusal(page, "www.shut.test").get_by_role("button", name="Make a rule").click()
        dialog.get_by_role("button", name="Save").wait_for()
        with page.expect_request_finished(lambda request: "/v1/why" in request.url):
            held.pop().continue_()
        page.evaluate("get('/livez')")  # by now the script has the late answer
        assert "reach www.shut.test" in dialog.text_content()

        page.route(re.compile("/v1/policy/draft"), lambda route: held.append(route))
        dialog.get_by_role("button", name="Save").dblclick()
        wait_for(lambda: page.evaluate("true") and held, "the request")
        held.pop().fulfill(status=409, json={"error": "the disk is full"})
        dialog.get_by_role("alert").filter(has_text="the disk is full").wait_for()
        assert held == []

        page.keyboard.press("Escape")
        page.locator("#refused").hover()
        page.get_by_label("Find").fill("more")
        assert page.locator("#refused .name").all_text_contents() == ["more.shut.test"]


@pytest.mark.deep
def test_a_refused_connection_appears_within_a_second(gateway):
    """The best of some tries counts, since the machine may be busy."""
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        seconds = []
        for port in range(1000, 1005):
            begin = time.monotonic()
            with pytest.raises(OSError):
                open_connection(gateway.client, OTHER, port)
            refusal(page, f"{OTHER}:{port}").wait_for()
            seconds.append(time.monotonic() - begin)
        assert min(seconds) < 1.0


MINUTES = """async minutes => {
  const same = {ts: new Date().toISOString(), endpoint: "default/client", qtype: "A"};
  const event = number => ({...same, ...(number % 9
    ? {type: "response", name: `n${number % 9973}.open.test.`, addresses: ["192.0.2.1"], cause: "",
       rcode: "NOERROR", upstream_ms: 1, hold_ms: 0}
    : {type: "request", name: `n${number}.shut.test.`, verdict: "denied", reason: "no rule"})});
  for (let batch = 0; batch < 240 * minutes; batch++) {
    receive({events: Array.from({length: 13}, (_, at) => event(13 * batch + at))});
    if (batch % 40 === 0) await new Promise(requestAnimationFrame);
  }
}"""


@pytest.mark.deep
def test_a_tab_stays_small_at_1000_events_a_second(gateway):
    """The daemon sends at most 50 of them, in four batches. Ten minutes of these pass in some seconds."""
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        sizes = []
        for _ in range(2):
            page.evaluate(MINUTES, 5)
            page.request_gc()
            processes = browser.new_browser_cdp_session().send("SystemInfo.getProcessInfo")["processInfo"]
            renderers = [each["id"] for each in processes if each["type"] == "renderer"]
            memory = [Path(f"/proc/{each}/smaps_rollup").read_text() for each in renderers]
            sizes.append(max(int(re.search(r"Pss: +(\d+)", each)[1]) for each in memory))
        assert sizes[1] < 200_000
        assert sizes[1] < sizes[0] + 20_000, "it grows with time"


@pytest.mark.deep
def test_a_name_with_markup_is_text(gateway):
    label = b"<img src=x onerror=alert(1)><b>x</b>"
    wire = struct.pack(">6H", 1, 0x100, 1, 0, 0, 0) + bytes([len(label)]) + label + b"\4shut\4test\0\0\1\0\1"
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        with gateway.client.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as sock:
            sock.sendto(wire, ("10.1.0.1", 53))
        for place in ("#refused", "#passing", "#top-refused"):
            page.locator(f"{place} li").filter(has_text="onerror").wait_for()
        refusal(page, "onerror").get_by_role("button", name="Why?").click()
        page.locator("dialog[open], #notice:not(:empty)").first.wait_for()
        assert page.locator("img, b, main script").count() == 0


@pytest.mark.deep
def test_a_client_gets_no_pattern_and_no_address_allowed_by_asking_for_it(gateway):
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        for name in ("*.shut.test", "198.51.100.2"):
            ask(gateway.client, name)
            refusal(page, name).wait_for()
        assert not refusal(page, "*.shut.test").get_by_role("button", name="Allow").is_visible()
        for name in ("*.shut.test", "198.51.100.2"):
            refusal(page, name).get_by_role("button", name="Make a rule").click()
            dialog = page.locator("#dialog").filter(has_text=name)
            dialog.get_by_text("it is not a valid name for a policy").wait_for()
            assert not page.locator("#act").is_visible()
            page.keyboard.press("Escape")


ATTACK = """async ([base, key]) => {
  const tries = {
    read: () => fetch(base + "v1/status", {credentials: "include"}).then(answer => answer.text()),
    read_with_key: () => fetch(base + "v1/status",
      {credentials: "include", headers: {Authorization: "Bearer " + key}}).then(answer => answer.text()),
    change: () => fetch(base + "v1/grants?name=evil.test&seconds=600",
      {method: "POST", mode: "no-cors", credentials: "include"}).then(answer => answer.text()),
    frame: () => new Promise((done, fail) => {
      const frame = document.body.appendChild(document.createElement("iframe"));
      frame.onload = () => {
        try { done(frame.contentDocument.body.textContent); } catch (error) { fail(error); }
      };
      frame.src = base;
    }),
  };
  const got = {};
  for (const [name, attempt] of Object.entries(tries)) got[name] = await attempt().catch(() => "");
  return got;
}"""


@pytest.mark.deep
def test_a_page_of_another_origin_reads_nothing_and_changes_nothing(gateway):
    """The worst case: a server on another port of the same host, which gets the cookie, and knows the key."""
    folder = gateway.directory / "evil"
    folder.mkdir()
    (folder / "index.html").write_text("<!doctype html><body>")
    server = ("python3", "-m", "http.server", "--bind", "127.0.0.1", "--directory", str(folder), "8000")
    gateway.router.popen(*server)
    wait_for(
        lambda: gateway.router.run("curl", "-s", "http://127.0.0.1:8000/", check=False).stdout, "a server"
    )
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        key, base = page.evaluate("localStorage.getItem('key')"), page.url
        evil = page.context.new_page()
        evil.goto("http://127.0.0.1:8000/")
        assert evil.evaluate(ATTACK, [base, key]) == dict.fromkeys(
            ("read", "read_with_key", "change", "frame"), ""
        )
        assert gateway.admin("GET", "/v1/grants") == []


@pytest.mark.deep
def test_ten_tabs_show_the_same_and_cost_the_daemon_one_reader(gateway):
    with chromium(gateway) as browser:
        first = log_in(gateway, browser)
        tabs = [first, *(first.context.new_page() for _ in range(9))]
        for tab in tabs[1:]:
            tab.goto(first.url)
            tab.locator("#refused h2").wait_for()
        assert ask(gateway.client, "www.shut.test") == []
        for tab in tabs:
            refusal(tab, "www.shut.test").wait_for()
        assert gateway.admin("GET", "/v1/status")["events"]["subscribers"] == 1
        first.close()
        assert ask(gateway.client, "again.shut.test") == []
        for tab in tabs[1:]:
            refusal(tab, "again.shut.test").wait_for()
        first.context.close()
        wait_for(lambda: gateway.admin("GET", "/v1/status")["events"]["subscribers"] == 0, "no reader")


HIDE = """hidden => {
  Object.defineProperty(document, "hidden", {configurable: true, get: () => hidden});
  document.dispatchEvent(new Event("visibilitychange"));
}"""


@pytest.mark.deep
def test_a_hidden_tab_costs_nothing_and_then_shows_the_present(gateway):
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        wait_for(lambda: gateway.admin("GET", "/v1/status")["events"]["subscribers"] == 1, "a reader")
        page.evaluate(HIDE, True)
        wait_for(lambda: gateway.admin("GET", "/v1/status")["events"]["subscribers"] == 0, "no reader")
        assert ask(gateway.client, "www.shut.test") == []
        page.evaluate(HIDE, False)
        refusal(page, "www.shut.test").wait_for()
        assert page.context.faults == []


@pytest.mark.deep
def test_the_keyboard_is_enough_and_the_focus_stays_while_lists_change(gateway):
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        assert ask(gateway.client, "www.shut.test") == []
        why = refusal(page, "www.shut.test").get_by_role("button", name="Why?")
        why.focus()
        assert ask(gateway.client, "new.shut.test") == []
        refusal(page, "new.shut.test").wait_for()
        page.keyboard.press("Enter")
        page.get_by_role("dialog").filter(has_text="www.shut.test is denied").wait_for()
        page.keyboard.press("Escape")
        assert why.evaluate("button => button === document.activeElement")


@pytest.mark.deep
@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [360, 1600])
def test_it_is_accessible(gateway, scheme, width, tmp_path):
    axe = pytest.importorskip("axe_playwright_python.sync_playwright").Axe()
    gateway.amend(policy={"saved": "saved.d"})
    gateway.admin("POST", "/v1/reload")
    assert ask(gateway.client, "www.shut.test") == []
    assert ask(gateway.client, "www.open.test") == [WWW]
    assert ask(gateway.client, "more.shut.test") == []
    options = {"color_scheme": scheme, "viewport": {"width": width, "height": 800}, "bypass_csp": True}
    options["reduced_motion"] = "reduce"  # a new row has another contrast for a moment
    with chromium(gateway) as browser:
        page = log_in(gateway, browser, **options)
        refusal(page, "www.shut.test").get_by_role("button", name="Allow").click()
        page.locator("#grants li").wait_for()
        page.locator("#top-refused li").first.wait_for()

        def check(view):
            page.locator(f"#{view}").wait_for()
            page.screenshot(path=tmp_path / f"{view}.png")
            result = axe.run(page)
            assert result.violations_count == 0, result.generate_report()
            assert page.evaluate("$('dialog').scrollWidth <= $('dialog').clientWidth")

        check("refused")
        refusal(page, "more.shut.test").get_by_role("button", name="Make a rule").click()
        check("porting")
        page.keyboard.press("Escape")
        page.evaluate("audit('default/client')")
        for name in "more.shut.test", "nas.shut.test", "*.shut.test":
            ask(gateway.client, name)
        page.get_by_role("button", name="Review").click()
        page.get_by_role("checkbox", name="more.shut.test").uncheck()
        check("review")
        page.get_by_role("button", name="Enforce").click()
        check("rules")
        page.keyboard.press("Escape")
        page.get_by_label("Find").fill("test")
        check("askers")
        # The header scrolls whenever its text has grown since the last refresh.
        page.locator("header .pinned").evaluate("header => header.style.maxHeight = '20px'")
        check("meaning")


# -- screenshots: `DNSPROXY_SCREENSHOTS=docs make test-release PARTS=deep` writes those of the manual -------

HOME = {  # client: its address, the names that it may reach, and others that it asks for
    "ci-runner": ("10.1.0.5", ["git.example.com", "*.packages.example.org"], ["metrics.example.com"]),
    "nas": ("10.1.0.6", ["backup.example.net", "time.example.org"], ["updates.example.com"]),
    "laptop": (
        "10.1.0.7",
        [],
        ["www.example.com", "mail.example.org", "docs.example.net", "maps.example.com"],
    ),
    "kitchen-tablet": ("10.1.0.8", [], ["recipes.example.org", "radio.example.net"]),
    "camera": ("10.2.0.5", ["time.example.org"], ["cloud.example.net"]),
    "tv": ("10.2.0.6", ["*.video.example.com"], ["ads.example.net", "telemetry.example.org"]),
    "speaker": (
        "10.2.0.7",
        ["time.example.org"],
        ["music.example.com", "stats.example.net", "firmware.example.com"],
    ),
}
RECORD = """
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {{name: home}}
spec:
  fqdn: home.example.net
  ipAddress: 93.184.216.34
  endpoint: https://127.0.0.1:{}/nic/update
  password: {{env: SECRET}}
"""


class Provider(BaseHTTPRequestHandler):
    """Accepts each address that it is told."""

    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"good 93.184.216.34")

    def log_message(self, *arguments):
        """Say nothing."""


def at_home(made, monkeypatch):
    """Give a site the clients, policies, names and the DynDNS provider of a home."""
    made.client.address("router", "10.1.0.6/24", "10.1.0.7/24")
    made.other.address("router", "10.2.0.6/24", "10.2.0.7/24")
    made.client.address("router", "10.1.0.8/24")
    (made.directory / "leases").write_text("0 * 10.1.0.7 laptop *\n0 * 10.1.0.8 kitchen-tablet *\n")
    made.write(firewall={"inside": ["client", "other"]}, admin={"leases": ["leases"]})
    made.amend(policy={"saved": "saved.d"})
    documents = []
    for name, (address, allowed, _) in HOME.items():
        head = {"apiVersion": "dnsproxy/v1", "metadata": {"name": name, "labels": {"app": name}}}
        documents += [head | {"kind": "Endpoint", "spec": {"addresses": [address]}}] if allowed else []
        spec = {
            "endpointSelector": {"matchLabels": {"app": name}},
            "allow": [f"{each}:443" for each in allowed],
            "mode": "audit" if name == "speaker" else "enforce",
        }
        documents += [head | {"kind": "EgressPolicy", "spec": spec}] if allowed else []
    (made.policies / "endpoints.yaml").write_text(EVERYBODY)
    (made.policies / "policy.yaml").write_text(yaml.safe_dump_all(documents))
    trusted = authority(made.directory)
    monkeypatch.setenv("SSL_CERT_FILE", trusted.cafile)
    monkeypatch.setenv("SECRET", "a password")
    listener = made.router.call(lambda: socket.create_server(("127.0.0.1", 0)))
    (made.policies / "home.yaml").write_text(RECORD.format(listener.getsockname()[1]))
    server = HTTPServer(listener.getsockname(), Provider, bind_and_activate=False)
    server.socket.close()
    server.socket = trusted.context.wrap_socket(listener, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    zones = ("example.com", "example.net", "example.org")
    made.nsd(
        {
            zone: "\n".join(f"{'*.' * deep}{zone}. A 198.51.100.{at + 1}" for deep in (0, 1))
            for at, zone in enumerate(zones)
        }
    )


def live_at_home(made, seconds, sleep):
    """Let the clients ask for their names, and the camera and the runner connect where they may not."""
    chance = random.Random(5)
    sockets = {}
    for address, _, _ in HOME.values():
        namespace, server = (made.client, "10.1.0.1") if "10.1." in address else (made.other, "10.2.0.1")
        sockets[address] = namespace.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        sockets[address].bind((address, 0))
        sockets[address].connect((server, 53))
    for tick in range(int(seconds * 20)):
        address, allowed, others = chance.choice(list(HOME.values()))
        known = [
            each.replace("*", f"{chance.choice(['cdn', 'core'])}{chance.randrange(40)}") for each in allowed
        ]
        name = chance.choice([*known * 4, *others])
        wire = struct.pack(">6H", tick, 0x100, 1, 0, 0, 0) + names.from_text(name) + b"\0\1\0\1"
        sockets[address].send(wire)
        if tick % 150 == 20:
            with suppress(OSError):
                open_connection(made.other, "198.51.100.77", chance.choice([443, 8883]), timeout=0.1)
            with suppress(OSError):
                open_connection(made.client, "198.51.100.1", 22, timeout=0.1)
        sleep(50)
    for sock in sockets.values():
        sock.close()


def review_speaker(made, page, picture):
    """End the audit of the speaker on a phone, with a picture of the review."""
    curl = "curl", "--noproxy", "*", "--max-time", "1", "--interface", "10.2.0.7"
    for server in WWW, OTHER:
        made.other.run(*curl, f"{server}:443", check=False)
    wait_for(lambda: OTHER in str(made.admin("GET", "/v1/seen?endpoint=speaker")), "the connections")
    size = page.viewport_size
    page.set_viewport_size({"width": 360, "height": 780})
    page.emulate_media(color_scheme="dark")
    page.locator("#audited").get_by_role("button", name="Review").click()
    page.get_by_label("stats.example.net").uncheck()
    page.screenshot(path=picture)
    page.get_by_role("button", name="Enforce").click()
    page.get_by_role("table").wait_for()
    page.get_by_role("button", name="Close").click()
    page.set_viewport_size(size)


@pytest.mark.deep
def test_it_looks_as_the_manual_shows_it(tmp_path, monkeypatch):
    folder = Path(os.environ.get("DNSPROXY_SCREENSHOTS", tmp_path))
    with site() as made, chromium(made) as browser:
        at_home(made, monkeypatch)
        with made.serve():
            made.start()
            page = log_in(made, browser, viewport={"width": 1440, "height": 900}, device_scale_factor=1)
            live_at_home(made, 40, page.wait_for_timeout)
            review_speaker(made, page, folder / "page-review.png")
            refusal(page, "telemetry.example.org").get_by_role("button", name="Allow").click()
            page.locator("#grants li").wait_for()
            page.locator("#records li").filter(has_text="home.example.net").wait_for()
            page.locator("#notice").click()
            page.get_by_role("button", name="5 min").click()
            page.mouse.move(0, 0)
            live_at_home(made, 10, page.wait_for_timeout)
            for scheme in ("light", "dark"):
                page.emulate_media(color_scheme=scheme)
                page.screenshot(path=folder / f"page-{scheme}.png")
            page.set_viewport_size({"width": 360, "height": 780})
            page.screenshot(path=folder / "page-phone.png")
            assert page.evaluate("document.documentElement.scrollWidth") <= 360
    for picture in folder.glob("page-*.png"):
        if shutil.which("pngquant"):
            subprocess.run(["pngquant", "--force", "--output", picture, "64", picture], check=True)


def test_a_record_that_waits_for_its_turn_is_no_fault(gateway):
    waiting = {"phase": "spaced", "lastResult": False, "nextRun": "2026-12-01T14:05:00Z"}
    statuses = {
        "waiting.test": waiting,
        "new.test": {"phase": "pending", "mode": "Dynamic"},
        "halted.test": {"phase": "halted", "lastResult": False, "message": "badauth"},
    }
    records = [{"spec": {"fqdn": name}, "status": status} for name, status in statuses.items()]
    with chromium(gateway) as browser:
        page = log_in(gateway, browser, timezone_id="UTC")
        page.route("**/v1/domains", lambda route: route.fulfill(json=records))
        page.reload()
        page.locator("#records li").first.wait_for()
        rows = page.locator("#records li").all()
        assert [(row.locator(".soft").text_content(), row.get_attribute("data-well")) for row in rows] == [
            ("next update at 14:05", "true"),
            ("finding the public address", "true"),
            ("halted", "false"),
        ]


def test_a_list_is_one_row_until_the_filter_finds_its_lines(gateway):
    (gateway.policies / "names.txt").write_text("www.shut.test\nnas.shut.test\nother.shut.test\n")
    entries = "[{file: names.txt, except: [other.shut.test]}]"
    with_list = AUDIT.format("client").replace("mode: audit, ", "").replace("[]", entries)
    (gateway.policies / "listed.yaml").write_text(with_list)
    gateway.admin("POST", "/v1/reload")
    assert ask(gateway.client, "www.shut.test") == [OTHER]
    with chromium(gateway) as browser:
        page = log_in(gateway, browser)
        page.evaluate("showEndpoint('default/client')")
        rows = page.locator("#rules tr")
        assert "1 of 3 lines used" in rows.filter(has_text="names.txt").text_content()
        assert "except other.shut.test" in rows.filter(has_text="names.txt").text_content()
        page.locator("#filter").fill("nas.")
        assert "names.txt:2" in rows.filter(has_text="nas.shut.test").text_content()
        assert page.context.faults == []
