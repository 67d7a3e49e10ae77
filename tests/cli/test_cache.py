"""`dnsproxy cache`, `names`, `zombies`."""

from __future__ import annotations

import io
import json
import time

import pytest

from dnsproxy.util import times

LONG_AGO = times.to_text(time.time() - 864_000)
LOOKUP = {
    "endpoint-id": "default/ci",
    "source": "lookup",
    "fqdn": "a.test.",
    "ttl": 60,
    "lookup-time": LONG_AGO,
    "expiration-time": LONG_AGO,
    "ips": ["192.0.2.1", "2001:db8::1"],
    "connection": None,
    "stage": None,
}


def test_the_list_has_ciliums_columns(dnsproxy, daemon):
    shared = {
        **LOOKUP,
        "endpoint-id": "default/tv",
        "source": "connection",
        "expiration-time": None,
        "connection": "live",
        "stage": "in use",
        "stage-ends-at": LONG_AGO,
    }
    daemon.says("GET /v1/lookups", [LOOKUP, shared])
    code, out, err = dnsproxy("cache", "list", "-e", "ci", "-p", "*.test", "-s", "lookup", "--cidr", "::/0")
    assert (code, err) == (0, "")
    assert out.splitlines() == [
        "Endpoint     Source       FQDN      TTL   Expires       IPs                     Connection   Stage",
        "default/ci   lookup       a.test.   60    10 days ago   192.0.2.1,2001:db8::1   -            -",
        "default/tv   connection   a.test.   60    10 days ago   192.0.2.1,2001:db8::1   live         in use",
    ]
    (asked,) = daemon.asked
    assert asked == "GET /v1/lookups?endpoint=ci&matchpattern=%2A.test&cidr=%3A%3A%2F0&source=lookup"


def test_no_entries_are_the_heading_alone(dnsproxy, daemon):
    daemon.says("GET /v1/lookups", [])
    code, out, _ = dnsproxy("cache", "list")
    assert (code, out.split()) == (
        0,
        ["Endpoint", "Source", "FQDN", "TTL", "Expires", "IPs", "Connection", "Stage"],
    )


def test_json_is_the_rows(dnsproxy, daemon):
    daemon.says("GET /v1/lookups", [LOOKUP])
    assert json.loads(dnsproxy("cache", "list", "-o", "json")[1]) == [LOOKUP]


@pytest.mark.parametrize(("answer", "code"), [("y\n", 0), ("n\n", 1), ("", 1)])
def test_clean_shows_what_will_go_and_asks(dnsproxy, daemon, monkeypatch, answer, code):
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    daemon.says("DELETE /v1/lookups?matchpattern=%2A.test&dry-run=true", [LOOKUP])
    daemon.says("DELETE /v1/lookups?matchpattern=%2A.test", {"pairs": 2})
    found, out, err = dnsproxy("cache", "clean", "-p", "*.test")
    assert (found, err.strip()) == (code, "dnsproxy: this command was cancelled" if code else "")
    assert "Forget it? (--force skips this question)" in out
    assert "default/ci   lookup   a.test." in out
    assert ("forgotten: 2 pairs of name and address" in out) == (code == 0)
    assert len(daemon.asked) == (2 if code == 0 else 1)


def test_clean_by_force_asks_nobody(dnsproxy, daemon):
    daemon.says("DELETE /v1/lookups", {"pairs": 1})
    code, out, _ = dnsproxy("cache", "clean", "-f", "-e", "ci")
    assert (code, out) == (0, "forgotten: 1 pair of name and address\n")
    assert daemon.asked == ["DELETE /v1/lookups?endpoint=ci&matchpattern=%2A"]


def test_cutting_connections_has_to_be_asked_for_and_is_shown(dnsproxy, daemon, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    kept = {**LOOKUP, "source": "connection", "ips": ["192.0.2.3"], "connection": "live"}
    what = "DELETE /v1/lookups?matchpattern=%2A&connections=true"
    daemon.says("GET /v1/status", {"state": "enforcing"})
    daemon.says(f"{what}&dry-run=true", [LOOKUP, kept, {**kept, "fqdn": "b.test."}])
    daemon.says(what, {"pairs": 3})
    code, out, _ = dnsproxy("cache", "clean", "--cut-connections")
    assert code == 0
    assert "10 days ago 192.0.2.3 live" in " ".join(out.split())
    assert "Connections to these addresses will be CUT." in out
    assert "established" not in out
    daemon.says("DELETE /v1/lookups?matchpattern=%2A&dry-run=true", [LOOKUP])
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    out = dnsproxy("cache", "clean")[1]
    assert "stay open while connections use them" in out
    assert "CUT" not in out


def test_nothing_to_forget_is_no_question(dnsproxy, daemon):
    daemon.says("GET /v1/status", {"state": "enforcing"})
    daemon.says("DELETE /v1/lookups", [])
    assert dnsproxy("cache", "clean") == (
        0,
        "nothing to forget; --cut-connections also forgets addresses past their lease\n",
        "",
    )
    assert dnsproxy("cache", "clean", "--cut-connections")[:2] == (0, "nothing to forget\n")
    assert all("dry-run=true" in asked for asked in daemon.asked if "DELETE" in asked)


def test_addresses_of_several_names_are_marked(dnsproxy, daemon):
    other = {**LOOKUP, "fqdn": "b.test.", "ips": ["192.0.2.1"]}
    daemon.says("GET /v1/lookups", [LOOKUP, LOOKUP, other, {**other, "endpoint-id": "default/x"}])
    out = dnsproxy("cache", "list")[1]
    assert [line.split()[-3] for line in out.splitlines()[1:]] == [
        "192.0.2.1*,2001:db8::1",
        "192.0.2.1*,2001:db8::1",
        "192.0.2.1*",
        "192.0.2.1",
    ]


def test_names_are_the_selectors_with_their_numbers(dnsproxy, daemon):
    daemon.says("GET /v1/selectors", [{"selector": "*.test.", "names": 1, "ips": 2, "endpoints": 3}])
    assert dnsproxy("names")[1].splitlines()[1].split() == ["*.test.", "1", "2", "3"]


@pytest.mark.parametrize(("seconds_left", "shown"), [(-29, "collection due"), (3600, "leased")])
def test_only_the_table_says_that_an_ended_lease_awaits_its_collection(dnsproxy, daemon, seconds_left, shown):
    end = times.to_text(time.time() + seconds_left)
    row = LOOKUP | {"stage": "leased", "stage-ends-at": end, "expiration-time": end}
    daemon.says("GET /v1/lookups", [row])
    _, table, _ = dnsproxy("cache", "list")
    assert table.endswith(f"  {shown}\n")
    _, as_json, _ = dnsproxy("cache", "list", "-o", "json")
    assert json.loads(as_json) == [row]
