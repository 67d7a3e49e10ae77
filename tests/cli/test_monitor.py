"""`dnsproxy monitor`."""

from __future__ import annotations

import json

import yaml

HEAD = {
    "ts": "2026-12-01T01:02:03.004005Z",
    "endpoint": "default/ci",
    "client": "10.1.0.5",
    "protocol": "udp",
    "name": "a.test.",
    "qtype": "A",
}
REQUEST = HEAD | {"type": "request", "verdict": "denied", "reason": "no rule allows this name", "rule": None}
RESPONSE = HEAD | {
    "type": "response",
    "rcode": "NOERROR",
    "addresses": ["192.0.2.1"],
    "cnames": ["b.test."],
    "ttl": 60,
    "upstream_ms": 1.25,
    "hold_ms": 0.5,
    "server": "192.0.2.53:53",
    "cause": "",
    "not_learned": [],
}
FAILED = RESPONSE | {
    "rcode": "SERVFAIL",
    "addresses": [],
    "cnames": [],
    "ttl": None,
    "cause": "no answer",
    "server": "",
    "not_learned": ["10.0.0.1"],
}
REFUSED = {
    "ts": HEAD["ts"],
    "type": "connection",
    "endpoint": "default/ci",
    "client": "10.1.0.5",
    "protocol": "tcp",
    "address": "192.0.2.1",
    "port": 80,
    "verdict": "denied",
    "reason": "the policy refuses this connection",
    "names": [{"name": "a.test.", "until": "2026-12-01T02:00:00.000000Z"}],
}
EVENTS = [
    REQUEST,
    REQUEST | {"verdict": "allowed", "endpoint": ""},
    RESPONSE,
    FAILED,
    RESPONSE | {"addresses": ["10.0.0.1"], "not_learned": ["10.0.0.1"]},
    RESPONSE | {"addresses": [], "rcode": "NXDOMAIN"},
    RESPONSE | {"server": "stale cache"},
    REFUSED,
    REFUSED | {"endpoint": "", "protocol": "icmp", "port": None, "reason": "unknown client", "names": []},
    {
        "ts": HEAD["ts"],
        "type": "grant",
        "endpoint": None,
        "name": "a.test.",
        "port": 443,
        "until": "2026-12-01T02:00:00.000000Z",
        "by": "root",
        "change": "granted",
    },
    {"ts": HEAD["ts"], "type": "dropped", "count": 9},
]


def test_each_query_and_each_refused_connection_is_one_line(dnsproxy, daemon):
    daemon.says("GET /v1/events", "".join(f"{json.dumps(event)}\n" for event in EVENTS))
    code, out, _ = dnsproxy("monitor", "-e", "ci", "--name", "*.test", "--verdict", "denied")
    assert code == 0
    *lines, grant, lost = out.splitlines()
    assert [line.partition(" ")[2] for line in lines] == [
        "denied  default/ci a.test A (no rule allows this name)",
        "ok      default/ci a.test A 192.0.2.1",
        "failed  default/ci a.test A SERVFAIL (no answer)",
        "ok      default/ci a.test A 10.0.0.1 (private, stays closed: 10.0.0.1)",
        "ok      default/ci a.test A NXDOMAIN",
        "stale   default/ci a.test A 192.0.2.1",
        "denied  default/ci 192.0.2.1 port 80 tcp (a.test)",
        "denied  10.1.0.5 192.0.2.1 icmp (unknown client)",
    ]
    assert grant.partition(" ")[2].startswith("granted everybody a.test port 443 until ")
    assert lost == "-- 9 events were dropped because they were not read fast enough"
    assert daemon.asked == ["GET /v1/endpoints", "GET /v1/events?endpoint=ci&name=%2A.test&verdict=denied"]


def test_json_is_the_events(dnsproxy, daemon):
    daemon.says("GET /v1/events", "".join(f"{json.dumps(event)}\n" for event in EVENTS))
    assert [json.loads(line) for line in dnsproxy("monitor", "-o", "json")[1].splitlines()] == EVENTS


def test_yaml_is_one_document_for_each_event(dnsproxy, daemon):
    daemon.says("GET /v1/events", "".join(f"{json.dumps(event)}\n" for event in EVENTS))
    out = dnsproxy("monitor", "-o", "yaml")[1]
    assert list(yaml.safe_load_all(out)) == EVENTS
    assert out.startswith("---\n")
