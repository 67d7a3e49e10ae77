"""`dnsproxy status`."""

from __future__ import annotations

import json
from dataclasses import asdict

import pytest
from helpers.commands.admin_world import POLICY, World, plain

from dnsproxy.admin.status import status
from dnsproxy.config import read
from dnsproxy.errors import Finding
from dnsproxy.explain.status.findings import FIREWALL, headline

STATUS = plain(status(World(now=12.0).state))
DEAD = {"server": "192.0.2.53:53", "failures": 3, "usable": False, "problem": "", "health": "down"}
HALTED = [row for row in STATUS["findings"] if row["code"] == "dyndns-failing"]
FINE = STATUS | {"state": "enforcing", "meaning": "it was read back", "findings": HALTED}


def finding(severity, message, code="any"):
    return {"code": code, "severity": severity, "subject": "", "message": message, "fix": ""}


def changed(**change):
    """Return a status with the headline that the daemon would give it."""
    found = FINE | change
    findings = [Finding(**row) for row in found["findings"]]
    return found | {"headline": asdict(headline(found["state"], found["meaning"], found["modes"], findings))}


def told(dnsproxy, daemon, **change) -> tuple[int, dict[str, str]]:
    daemon.says("GET /v1/status", changed(**change))
    code, out, err = dnsproxy("status")
    assert err == ""
    return code, dict(line.split("   ", 1) for line in out.splitlines())


@pytest.mark.parametrize(
    ("change", "code", "first"),
    [
        ({}, 0, "ENFORCING: it was read back"),
        ({"state": "shown, not enforced"}, 0, "SHOWN, NOT ENFORCED: "),
        ({"state": "starting"}, 1, "STARTING: "),
        ({"state": "not enforcing", "meaning": "no right"}, 1, "NOT ENFORCING: no right"),
        ({"findings": [finding("critical", "a:1: x")]}, 1, "ENFORCING: "),
        ({"findings": [finding("error", "a record is halted")]}, 0, "ENFORCING: "),
    ],
)
def test_code_and_first_line_tell_whether_all_is_well(dnsproxy, daemon, change, code, first):
    daemon.says("GET /v1/status", changed(**change))
    found, out, _ = dnsproxy("status")
    assert found == code
    assert out.splitlines()[0].split(None, 1)[1].startswith(first)
    assert json.loads(dnsproxy("status", "-o", "json")[1]) == changed(**change)


def test_a_failure_for_unused_sets_comes_with_its_fix(dnsproxy, daemon):
    unused = finding("critical", "no firewall rule uses the sets", "sets-unused")
    unused |= {"subject": FIREWALL, "fix": "load your own rules"}
    code, lines = told(dnsproxy, daemon, state="sets only", findings=[unused])
    assert (code, lines["ERROR"].strip(), lines["fix"].strip()) == (1, unused["message"], unused["fix"])


def test_what_is_wrong_stands_out(dnsproxy, daemon):
    sets = FINE["sets"] | {"failing": {"inet d s": "full"}, "doubted": 3, "failures": 4}
    conntrack = FINE["conntrack"] | {"observing": False, "problem": "no right"}
    store = {"age": 1.0, "batches": 1, "problem": "disk full"}
    reload = {"succeeded": False, "at": None}
    _, lines = told(
        dnsproxy, daemon, sets=sets, conntrack=conntrack, upstreams=[DEAD], store=store, reload=reload
    )
    lines = {word: line.strip() for word, line in lines.items()}
    assert lines["ERROR"] == "DynDNS: Domain default/www: halted"
    assert lines["upstreams"] == "192.0.2.53:53 FAILING (3 failures)"
    assert lines["connections"].startswith("NOT OBSERVED (no right): ")
    assert lines["store"] == "FAILING: disk full"
    assert lines["reload"].startswith("FAILED")
    assert "3 IN DOUBT" in lines["sets"]
    assert "; since the start: 4 failed calls to the kernel" in lines["sets"]


def test_it_fits_on_a_screen_and_has_no_raw_numbers(dnsproxy, daemon):
    conntrack = FINE["conntrack"] | {"completed": 2, "seconds": 0.0123456, "entries": 17}
    store = {"age": 2.51234, "batches": 1, "problem": None}
    queries = FINE["queries"] | {"queries": 7, "denied": 0, "failures": 2}
    _, lines = told(dnsproxy, daemon, conntrack=conntrack, store=store, queries=queries)
    lines = {word: line.strip() for word, line in lines.items()}
    assert len(lines) < 20
    assert lines["connections"].startswith("17 in the conntrack table, last read ")
    assert lines["store"] == "state written to disk 3 s ago"
    assert lines["queries"] == "7 queries, 0 denied, 2 failed upstream"
    assert lines["remembered"].endswith(" for 3 endpoints")
    assert "strangers" not in lines
    _, lines = told(dnsproxy, daemon, queries=queries | {"strangers": 2})
    assert lines["strangers"].startswith("  2 queries refused to clients without an Endpoint")
    _, lines = told(dnsproxy, daemon, store=None, sets=FINE["sets"] | {"state": "shown, not enforced"})
    assert lines["sets"].strip().startswith("0 elements shown")
    assert lines["store"].strip().startswith("none")


def test_counters_that_also_grow_while_all_is_well_are_left_to_json(dnsproxy, daemon):
    ordinary = dict.fromkeys(("forwarded", "answers", "held", "strays", "joined", "misses", "retries"), 5)
    queries = FINE["queries"] | ordinary | {"queries": 9, "denied": 1, "hits": 3}
    _, lines = told(dnsproxy, daemon, queries=queries, sets=FINE["sets"] | {"applied": 2, "drift": 4})
    lines = {word.strip(): line.strip() for word, line in lines.items()}
    assert lines["queries"] == "9 queries, 1 denied, 3 from the cache"
    assert lines["sets"] == "2 elements in the kernel"


EVERYBODY = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: everybody}
spec: {addresses: [0.0.0.0/0, "::/0"]}
"""
WEB_LIST = 'allow: ["**.example.org"]'
ONE_AUDITED = POLICY.replace(WEB_LIST, f"{WEB_LIST}\n  mode: audit")
ONE_DENIES = POLICY.replace(WEB_LIST, "deny: [ads.example.org]")
ROUTER, STRANGERS = "inside: [br0]", "; clients without an Endpoint are blocked"


@pytest.mark.parametrize(
    ("documents", "firewall", "state", "first", "second"),
    [
        (
            f"{POLICY}---{EVERYBODY}",
            ROUTER,
            "enforcing",
            "ENFORCING: ",
            "2 enforced, 0 audited, 2 unrestricted",
        ),
        (ONE_DENIES, ROUTER, "enforcing", "ENFORCING: ", f"2 enforced, 0 audited, 1 unrestricted{STRANGERS}"),
        (
            ONE_AUDITED,
            ROUTER,
            "auditing",
            "AUDITING: 1 endpoint is audited, and 1 is enforced",
            f"1 enforced, 1 audited, 1 unrestricted{STRANGERS}",
        ),
        (EVERYBODY, ROUTER, "enforcing", "NOTHING RESTRICTED: ", "0 enforced, 0 audited, 2 unrestricted"),
        ("", ROUTER, "enforcing", "ENFORCING: ", f"0 enforced, 0 audited, 1 unrestricted{STRANGERS}"),
        (
            POLICY,
            "host: true",
            "enforcing",
            "ENFORCING: ",
            "0 enforced, 0 audited, 1 unrestricted, 2 with a policy but outside the firewall",
        ),
        (POLICY, "", "sets only", "SETS ONLY: ", "2 with a policy to enforce, 0 audited, 1 unrestricted"),
    ],
    ids=["router", "only deny", "mixed", "all free", "only strangers", "outside", "sets only"],
)
def test_the_top_counts_the_endpoints(dnsproxy, daemon, documents, firewall, state, first, second):
    world = World(documents)
    world.state.settings = read(f"firewall: {{{firewall}}}", "dnsproxy.yaml")
    code, lines = told(dnsproxy, daemon, state=state, modes=plain(status(world.state))["modes"])
    assert (code, list(lines)[:2]) == (0, ["state", "endpoints"])
    assert lines["state"].strip().startswith(first)
    assert lines["endpoints"].strip() == second


def test_a_count_of_one_has_the_singular(dnsproxy, daemon):
    queries = FINE["queries"] | {"queries": 1, "denied": 1}
    _, lines = told(dnsproxy, daemon, queries=queries, sets=FINE["sets"] | {"timeouts": 1})
    assert lines["queries"].strip() == "1 query, 1 denied"
    assert lines["sets"].endswith("1 answer lost to a slow kernel")


def test_only_the_json_repeats_a_note_on_a_unit(dnsproxy, daemon):
    findings = [
        finding("note", "runs as root", "unit-uncovered"),
        finding("warning", "uses su", "unit-uncovered"),
    ]
    _, lines = told(dnsproxy, daemon, findings=findings)
    assert "note" not in lines
    assert "uses su" in lines["warning"]
    assert "runs as root" in dnsproxy("status", "-o", "json")[1]


def test_the_brief_form_for_init_keeps_the_problems(dnsproxy, daemon):
    daemon.says("GET /v1/status", changed())
    out = dnsproxy("status", "--brief")[1]
    assert "ENFORCING" in out
    assert "halted" in out
    assert "in flight" not in out


def test_a_long_fix_has_its_command_its_comment_and_each_rule_on_lines_of_their_own(dnsproxy, daemon):
    comment = "add this to the table inet filter in your file of rules, with rules for what is needed"
    chains = "chain a { ct state new accept; tcp dport { 80, 443 } accept; }; chain b { jump a; }"
    fix = f"nft list chains   # {comment} without a name: {chains}"
    daemon.says("GET /v1/status", changed(findings=[finding("critical", "it is open") | {"fix": fix}]))
    assert (
        "fix           nft list chains\n"
        f"              # {comment}\n"
        "              # without a name:\n"
        "\n"
        "              chain a {\n"
        "                  ct state new accept\n"
        "                  tcp dport { 80, 443 } accept\n"
        "              }\n"
        "\n"
        "              chain b {\n"
        "                  jump a\n"
        "              }\n"
    ) in dnsproxy("status")[1]
