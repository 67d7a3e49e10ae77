"""Whose names may come from Avahi, and when the policy has to be opened for it."""

import pytest
from helpers.router.home import document

from dnsproxy.explain.status import multicast_dns
from dnsproxy.linux import avahi
from dnsproxy.sources.documents.loading import load

CLIENT = document("Endpoint", "client", addresses=["10.1.0.5"])
UNIT = document("Endpoint", "avahi", units=[avahi.UNIT])
HOST = {"reserved:host": ""}
GROUP = "224.0.0.251:5353/UDP"


def policy(labels, **spec):
    return document("EgressPolicy", "p", endpointSelector={"matchLabels": labels}, **spec)


@pytest.mark.parametrize(
    ("name", "who", "is_running", "expected"),
    [
        ("printer.local", "host", True, True),
        ("printer.local.", "avahi", True, True),
        ("printer.local", "client", True, False),
        ("printer.local", "host", False, False),
        ("db.cluster.local", "host", True, False),
    ],
)
def test_only_this_host_gets_a_single_label_from_avahi(monkeypatch, name, who, is_running, expected):
    monkeypatch.setattr(avahi, "is_running", lambda: is_running)
    table, _ = load([("p.yaml", CLIENT + UNIT)])
    (endpoint,) = (each for each in table.endpoints if each.name == who)
    assert multicast_dns.may_resolve(name, endpoint) == expected


@pytest.mark.parametrize(
    ("documents", "is_filtered", "opened"),
    [
        (policy(HOST, allow=["a.test"]), True, "default/host"),
        (UNIT + policy({"app": "avahi"}, allow=["a.test"]), True, "default/avahi"),
        (policy(HOST, allow=["a.test"]), False, ""),
        (policy(HOST, allow=[GROUP]), True, ""),
        (policy(HOST, allow=["a.test"], deny=[GROUP]), True, ""),
        (CLIENT, True, ""),
    ],
    ids=["host", "unit", "no firewall", "allowed", "denied", "no policy"],
)
def test_a_command_is_offered_only_where_an_entry_is_missing(documents, is_filtered, opened):
    table, rules = load([("p.yaml", documents)])
    command = multicast_dns.opening_command(rules, table, lambda _: is_filtered)
    assert command.partition(" -e ")[2].removesuffix(" --save") == opened
