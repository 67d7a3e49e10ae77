"""A good word of `status`, `doctor` or `why` needs evidence."""

import json

import pytest
from helpers.commands.command_line import DEMO
from helpers.router import sites
from helpers.router.gateway import OTHER, WWW, ZONES, ask, command, said
from helpers.router.home import connects
from helpers.router.sites import ENDPOINTS, mac_of, site
from helpers.router.unit_site import change, unit_site

pytestmark = pytest.mark.kernel


@pytest.fixture
def router():
    """The interface `other` is not listed."""
    with site() as made:
        made.write(firewall={"inside": ["client"]})
        made.nsd(ZONES)
        with made.serve():
            yield made


def codes(place):
    return [finding["code"] for finding in place.admin("GET", "/v1/status")["findings"]]


def test_a_device_behind_an_unlisted_interface_is_outside_until_the_restart(router):
    router.start()
    router.client.run("ip", "address", "add", "10.2.0.5/32", "dev", "lo")
    forged = "dig", "@10.1.0.1", "-b", "10.2.0.5", "+tries=1", "+time=1", "www.open.test"
    router.client.run(*forged, check=False)
    assert codes(router) == [], "the device itself has sent nothing yet"

    assert connects(router.other, OTHER)
    for words in (["status"], ["doctor"], ["why", OTHER, "-e", "other"]):
        code, text = said(router, *words)
        assert (code, "behind the interface other" in text) == (1, True), text
    _, text = said(router, "status")
    assert text.startswith("state NOT ENFORCING: ")
    assert "1 enforced, 0 audited, 1 unrestricted, 1 with a policy but outside the firewall" in text
    metrics = router.admin("GET", "/metrics")
    assert 'findings{code="outside-firewall",severity="critical"} 1' in metrics
    assert 'sets_state{state="not enforcing"} 1' in metrics
    assert router.admin("GET", "/v1/status")["sets"]["state"] == "not enforcing"
    assert router.admin("GET", "/readyz")["status"] == "ok"

    router.amend(firewall={"inside": ["client", "other"]})
    router.admin("POST", "/v1/reload")
    assert "wait for a restart: firewall.inside" in said(router, "status")[1]


def test_outsiders_are_found_by_their_mac_and_behind_routers_but_not_behind_the_uplink(router):
    def codes_with(claim):
        (router.policies / "endpoints.yaml").write_text(ENDPOINTS.replace("addresses: [10.2.0.5]", claim))
        router.admin("POST", "/v1/reload")
        return codes(router)

    router.router.route("default", "192.0.2.53")
    router.router.route("10.3.0.0/24", "10.2.0.5")
    router.start()
    assert connects(router.other, OTHER)
    for claim in (f'macs: ["{mac_of(router.other)}"]', "addresses: [10.2.0.0/24]", "addresses: [10.3.0.5]"):
        assert codes_with(claim) == ["outside-firewall"], claim
    for address in ("10.9.0.5", "192.0.2.53", "10.2.0.6", "0.0.0.0/0"):
        assert codes_with(f"addresses: [{address}]") == [], address
    assert ask(router.other, "www.open.test", "10.2.0.1") == [WWW]
    assert codes(router) == ["outside-firewall"]


def test_the_notes_on_exceptions_last_as_long_as_the_name_stays_in_the_list(router):
    (router.policies / "names.txt").write_text("open.test\n")
    router.start()
    notes = {
        "other.test": "matches nothing",
        "open.test": 'add "**.open.test"',
        'open.test, "**.open.test"': "",
    }
    for excepted, note in notes.items():
        entry = f"{{file: names.txt, subdomains: true, except: [{excepted}]}}"
        (router.policies / "policy.yaml").write_text(sites.POLICY.replace('"*.open.test:443/TCP"', entry))
        router.admin("POST", "/v1/reload")
        done = command(router, "check")
        text = " ".join((done.stdout + done.stderr).split())
        assert note in text
        assert ("`except`" in text) == (ask(router.client, "www.open.test") == [WWW]) == bool(note)


def test_a_server_is_ok_only_after_an_answer(router):
    router.start()
    code, text = said(router, "status")
    assert (code, "192.0.2.53:53 not asked yet" in text) == (0, True)
    ask(router.client, "www.open.test")
    assert "192.0.2.53:53 ok" in said(router, "status")[1]


def test_a_reply_of_our_own_is_no_answer_of_the_server(router):
    loop = "chain back { type nat hook output priority -100; udp dport 53 dnat to 10.1.0.1; }"
    router.router.run("nft", f"table ip loop {{ {loop}; }}")
    router.start()
    assert [row["result"] for row in router.admin("POST", "/v1/upstreams/probe")["servers"]] == ["loop"]
    assert router.admin("GET", "/v1/status")["upstreams"][0]["health"] != "ok"


def test_an_audit_does_not_hide_a_wrong_encrypted_server(tmp_path):
    upstream = {"servers": ["https://192.0.2.53:444/dns-query#typo.test"], "routes": {"test": ["192.0.2.53"]}}
    with unit_site(tmp_path, host=True, upstream=upstream) as place:
        assert "audit-unencrypted" not in codes(place)
        change(place, host={"mode": "audit"})
        assert "audit-unencrypted" in codes(place)
        rows = json.loads(command(place, "doctor", "-o", "json", check=False).stdout)
        assert [row["result"] for row in rows if row["check"] == "upstream"] == ["fail", "ok"]


def test_firewall_on_says_that_removed_rules_are_gone(router):
    router.start()
    assert "were not switched off" in said(router, "firewall", "on")[1]
    router.stop()
    command(router, "firewall", "off")
    code, text = said(router, "firewall", "on")
    assert "rules are gone" in text
    assert code == 0, "`dnsproxy firewall on && systemctl start dnsproxy` has to go on, as in 0.5.0"


def test_without_a_policy_the_headline_is_not_green(router):
    (router.policies / "policy.yaml").unlink()
    (router.policies / "endpoints.yaml").write_text(ENDPOINTS.replace("10.2.0.5", '0.0.0.0/0, "::/0"'))
    router.start()
    headline = router.admin("GET", "/v1/status")["headline"]
    assert (headline["word"], headline["tone"]) == ("nothing restricted", "warn")
    code, text = said(router, "status")
    assert (code, text.startswith("state NOTHING RESTRICTED: ")) == (0, True)


def test_doctor_does_not_warn_about_the_built_in_server():
    with sites.site() as demo:
        demo.write(upstream={"servers": [], "zone": str(DEMO.with_suffix(".zone"))})
        demo.start()
        said = demo.dnsproxy("doctor", "--config", demo.config, check=False).stdout
        assert "works for the daemon" in said
        assert "with an error" not in said
