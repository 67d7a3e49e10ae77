"""The notes of `check` on the ways by which data can leave in queries."""

import pytest
from helpers.router.home import ENDPOINTS, RED, cilium, dns_rule, document, native

from dnsproxy.explain.check import query_limits
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.sources.documents.loading import load

EVERY_NAME = dns_rule(names="*", toEndpoints=[{"matchLabels": {"k8s-app": "kube-dns"}}])
RESOLVES_ALL = "connections are restricted, but every name is resolved"
SELECTOR = {"matchLabels": {"app": "app"}}


def notes(policy, endpoints=ENDPOINTS, **settings):
    table, compiled = load([("policy.yaml", endpoints + policy)])
    compiled.limit_queries(QueryLimits(**settings))
    found = query_limits.notes(compiled, table.endpoints)
    return list(dict.fromkeys((note.path, note.message.partition(", so")[0]) for note in found))


@pytest.mark.parametrize("endpoints", [ENDPOINTS, ""], ids=["of a device", "of pods"])
@pytest.mark.parametrize(
    ("policy", "path"),
    [
        (cilium("app", EVERY_NAME), "spec.egress[0].toPorts[0].rules.dns[0]"),
        (cilium("app", dns_rule(names=None, toEntities=["world"])), "spec.egress[0].toPorts[0]"),
        (document("EgressPolicy", "app", endpointSelector=SELECTOR, resolve=["*"]), "spec.resolve[0]"),
    ],
)
def test_a_restricted_endpoint_that_resolves_everything_has_a_note_until_it_is_limited(
    policy, path, endpoints
):
    assert notes(policy, endpoints) == [(path, RESOLVES_ALL)]
    assert notes(policy, endpoints, strict=True) == notes(policy, endpoints, budget=65_536) == []
    annotated = policy.replace("metadata:", 'metadata:\n  annotations: {dnsproxy/dns-strict: "true"}')
    assert notes(annotated, endpoints) == []


@pytest.mark.parametrize(
    "policy",
    [
        native("app", "**.example.com"),
        native("app", "*:443"),
        cilium("app", EVERY_NAME, {"toEntities": ["world"]}),
        cilium("app", EVERY_NAME, enableDefaultDeny={"egress": False}),
    ],
)
def test_there_is_no_note_if_names_are_listed_or_connections_are_free(policy):
    assert notes(policy) == []


def test_the_exemptions_are_named():
    ((path, message),) = notes(native("app", f"{RED}:53"), budget=512)
    assert (path, message.partition(",")[0]) == (
        "spec.allow[0]",
        f"queries to {RED} are exempt from dns.strict and dns.budget",
    )
    assert notes(cilium("app", EVERY_NAME, {"toEntities": ["world"]}), strict=True) == [
        ("spec.egress[1]", "dns.strict denies no name here, because this rule opens the whole internet")
    ]
