"""`dnsproxy allow` and `grants`."""

from __future__ import annotations

import time

import pytest

from dnsproxy.util import times


@pytest.fixture
def grant():
    """A grant that ends in an hour; made for each test, since the end is told from now on."""
    return {
        "number": 3, "endpoint-id": "default/ci", "name": "api.example.com", "port": 443,
        "until": times.to_text(time.time() + 3_630), "seconds": 3_630.0, "by": "root", "notes": [],
    }  # fmt: skip


@pytest.mark.parametrize(
    ("words", "asked"),
    [
        (["api.example.com:443", "--for", "8h", "-e", "ci"],
         "endpoint=ci&name=api.example.com&port=443&seconds=28800"),
        (["*.example.com"], "name=%2A.example.com&seconds=600"),
        (["https://example.com/x"], "name=https%3A%2F%2Fexample.com%2Fx&seconds=600"),
        (["2001:db8::1"], "name=2001%3Adb8%3A%3A1&seconds=600"),
    ],
)  # fmt: skip
def test_a_name_is_allowed_with_its_port_and_its_end(words, asked, dnsproxy, daemon, grant):
    daemon.says("POST /v1/grants", grant)
    assert dnsproxy("allow", *words) == (
        0, "grant 3, ends in 60 min: api.example.com port 443 for default/ci\n", "",
    )  # fmt: skip
    assert daemon.asked == [f"POST /v1/grants?{asked}"]


def test_each_port_of_a_list_gets_a_grant(dnsproxy, daemon, grant):
    daemon.says("GET /v1/grants", [])
    daemon.says("POST /v1/grants", grant)
    assert dnsproxy("allow", "a.test:80,443")[0] == 0
    assert daemon.asked[1:] == [f"POST /v1/grants?name=a.test&port={port}&seconds=600" for port in (80, 443)]


@pytest.mark.parametrize(
    ("lasting", "told"),
    [
        ("10", "invalid duration '10': expected one such as 90s"),
        ("10d", "must be at most 24h: to allow the name"),
    ],
)
def test_a_wrong_time_is_told_with_times_that_are_taken(lasting, told, dnsproxy, daemon):
    code, _, err = dnsproxy("allow", "a.test", "--for", lasting)
    assert (code, daemon.asked) == (2, [])
    assert f"Invalid value for --for: {told}" in " ".join(err.replace("'--for'", "--for").split())


def test_a_grant_is_listed_and_revoked_with_its_notes(dnsproxy, daemon, grant):
    daemon.says("GET /v1/grants", [grant])
    daemon.says("DELETE /v1/grants/3", grant | {"endpoint-id": None, "port": None, "notes": ["still open"]})
    _, row = dnsproxy("grants", "list")[1].splitlines()
    assert row.split() == ["3", "default/ci", "api.example.com", "443", "in", "60", "min", "root"]
    said = "revoked: api.example.com for all endpoints\nnote: still open\n"
    assert dnsproxy("grants", "revoke", "3") == (0, said, "")


def test_a_revoked_audit_is_called_an_audit(dnsproxy, daemon, grant):
    daemon.says("DELETE /v1/grants/3", grant | {"audit": True, "port": None, "notes": []})
    assert dnsproxy("grants", "revoke", "3")[1] == "revoked: the audit of default/ci\n"
