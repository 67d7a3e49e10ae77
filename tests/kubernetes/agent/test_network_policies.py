"""Which NetworkPolicies refuse a connection, by the rules of their API."""

import json
import shlex

import pytest
import yaml
from helpers.pods.cluster_world import CLIENT, World

from dnsproxy.explain.why.network_policies import beside
from dnsproxy.explain.why.surroundings import CONNECTION, QUERIES, Obstacle
from dnsproxy.kubernetes.agent import objects
from dnsproxy.kubernetes.agent.network_policies import NetworkPolicies
from dnsproxy.rules.compiled import Destination, Flow
from dnsproxy.wire.addresses import from_text

DB, DB_POD, SITE = "10.96.0.9", "10.244.1.9", "203.0.113.1"


def pod(namespace, app, address):
    metadata = {
        "name": app,
        "namespace": namespace,
        "uid": app,
        "labels": {"app": app, "version": "1"},
        "creationTimestamp": "",
    }
    spec = {"containers": [{"ports": [{"name": "sql", "containerPort": 5432}]}]}
    return {"metadata": metadata, "spec": spec, "status": {"podIPs": [{"ip": address}]}}


class Api:
    """An API server with the pod shop/db, and one NetworkPolicy."""

    def __init__(self, namespace, spec):
        self.namespace, self.policy = namespace, {"metadata": {"name": "p"}, "spec": spec}

    async def request(self, method, path, query=None):
        if path.endswith("/networkpolicies"):
            return {"items": [self.policy] if f"/{self.namespace}/" in path else []}
        finds_db = query.get("labelSelector") == "app=db" or query["fieldSelector"] == "spec.nodeName=n1"
        return {"items": [pod("shop", "db", DB_POD)] if finds_db else []}


async def refusals(namespace, spec, address, port):
    world = World("allow: []", "EgressPolicy")
    world.tell("namespaces", "shop", {"team": "sales"})
    ports = [{"protocol": "TCP", "port": 15432, "targetPort": "sql"}]
    world.tell("services", "shop/sql", spec={"clusterIPs": [DB], "selector": {"app": "db"}, "ports": ports})
    policies = NetworkPolicies(world.cluster, Api(namespace, yaml.safe_load(f"{{{spec}}}")))
    client = objects.pod(pod("default", "client", "10.244.1.5"))
    return await policies.refusals(client, Destination(from_text(address), (6, port)))


@pytest.mark.parametrize(
    ("rule", "address", "port", "allowed"),
    [
        ("{}", SITE, 443, True),
        ("{ports: [{port: 443}]}", SITE, 443, True),
        ("{ports: [{port: 443, protocol: UDP}]}", SITE, 443, False),
        ("{ports: [{protocol: TCP}]}", SITE, 443, True),
        ("{ports: [{port: 400, endPort: 443}]}", SITE, 443, True),
        ("{ports: [{port: 400, endPort: 442}]}", SITE, 443, False),
        ("{ports: [{port: sql}]}", DB, 15432, True),
        ("{ports: [{port: sql}]}", SITE, 5432, False),
        ("{ports: [{port: 15432}]}", DB, 15432, False),
        ("{to: [{ipBlock: {cidr: 203.0.113.0/24}}]}", SITE, 443, True),
        ("{to: [{ipBlock: {cidr: 203.0.113.0/24, except: [203.0.113.0/30]}}]}", SITE, 443, False),
        ("{to: [{ipBlock: {cidr: '::/0'}}]}", SITE, 443, False),
        ("{to: [{podSelector: {}}]}", DB_POD, 5432, False),
        ("{to: [{namespaceSelector: {}}]}", DB_POD, 5432, True),
        ("{to: [{namespaceSelector: {}}]}", SITE, 443, False),
        ("{to: [{namespaceSelector: {matchLabels: {team: sales}}}]}", DB, 15432, True),
        (
            "{to: [{namespaceSelector: {matchExpressions: [{key: team, operator: DoesNotExist}]}}]}",
            DB,
            15432,
            False,
        ),
        ("{to: [{namespaceSelector: {}, podSelector: {matchLabels: {app: web}}}]}", DB_POD, 5432, False),
    ],
)
async def test_an_egress_rule(rule, address, port, allowed):
    found = await refusals(
        "default", f"podSelector: {{}}, policyTypes: [Egress], egress: [{rule}]", address, port
    )
    assert [refusal.direction for refusal in found] == ([] if allowed else ["egress"])


@pytest.mark.parametrize(
    ("namespace", "spec", "directions"),
    [
        ("default", "podSelector: {}, policyTypes: [Ingress]", []),
        ("default", "podSelector: {matchLabels: {app: web}}, policyTypes: [Egress]", []),
        ("shop", "podSelector: {}, policyTypes: [Egress]", []),
        (
            "shop",
            "podSelector: {}, policyTypes: [Ingress], ingress: [{from: [{podSelector: {}}]}]",
            ["ingress"],
        ),
        ("shop", "podSelector: {}, policyTypes: [Ingress], ingress: [{from: [{namespaceSelector: {}}]}]", []),
    ],
)
async def test_only_a_policy_for_that_end_and_direction_refuses(namespace, spec, directions):
    assert [refusal.direction for refusal in await refusals(namespace, spec, DB, 15432)] == directions


TO_SITE = Flow(Destination(from_text(SITE), (6, 443)))


class Closed:
    """A network in which one NetworkPolicy refuses all egress."""

    def __init__(self, selector="{}"):
        self.spec = f"podSelector: {selector}, policyTypes: [Egress]"

    async def plugin_refusals(self, endpoint, destination):
        return await refusals("default", self.spec, SITE, 443)


async def test_a_dropped_connection_shows_that_the_queries_are_refused_too():
    dropped = Obstacle("another table drops the packets", "nft", subject=CONNECTION)
    first, second = await beside([dropped], Closed(), CLIENT, TO_SITE, [], by_name=True)
    assert first.problem.startswith(QUERIES)
    assert (first.certain, second.certain) == (True, True)


@pytest.mark.parametrize(
    ("selector", "proposed"),
    [
        ("{}", "{matchLabels: {app: client}}"),
        ("{matchLabels: {version: '1'}}", "{matchLabels: {app: client, version: '1'}}"),
        (
            "{matchExpressions: [{key: canary, operator: DoesNotExist}]}",
            "{matchLabels: {app: client}, matchExpressions: [{key: canary, operator: DoesNotExist}]}",
        ),
    ],
)
async def test_the_advice_selects_no_pod_that_is_free_so_far(selector, proposed):
    """A NetworkPolicy would close everything else for such a pod."""
    (obstacle,) = await beside([], Closed(selector), CLIENT, TO_SITE, [], by_name=False)
    assert json.loads(shlex.split(obstacle.fix)[1])["spec"]["podSelector"] == yaml.safe_load(proposed)
