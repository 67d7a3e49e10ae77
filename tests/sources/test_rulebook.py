"""Changes of the rules leave nothing behind, and cost unchanged endpoints none of their verdicts."""

import json
import math

import pytest
from helpers.router.home import document

from dnsproxy import config
from dnsproxy.sources.files import load_documents
from dnsproxy.sources.grants import AUDIT
from dnsproxy.sources.rulebook import Rulebook
from dnsproxy.wire.names import from_text

NAME = from_text("a.test")


def endpoint(name, **spec):
    metadata = {"name": name, "labels": {"app": name}}
    return {"apiVersion": "dnsproxy/v1", "kind": "Endpoint", "metadata": metadata, "spec": spec}


class Site:
    """Endpoints of several kinds, each with a policy of its own."""

    def __init__(self, folder):
        self.folder = folder
        endpoints = [endpoint("laptop", addresses=["10.0.0.1"]), endpoint("audited", addresses=["10.0.0.2"])]
        endpoints.append(endpoint("user", users=["nobody"]))
        (folder / "endpoints.json").write_text("\n".join(map(json.dumps, endpoints)))
        for name in ("laptop", "audited", "user", "added"):
            self.write_policy(name, 443)
        self.settings = config.read("policy: {directory: .}", str(folder / "settings"))
        self.loaded = load_documents(self.settings)
        self.rules = Rulebook(self.settings.policy, self.loaded, ())

    def write_policy(self, name, port):
        selector = {"matchLabels": {"app": name}}
        text = document("EgressPolicy", name, endpointSelector=selector, allow=[f"a.test:{port}"])
        (self.folder / f"{name}.yaml").write_text(text)

    def change_policy(self, name, port):
        self.write_policy(name, port)
        self.loaded = load_documents(self.settings, self.loaded)
        self.rules.change(self.settings.policy, self.loaded)

    def view(self, name):
        force = self.rules.force
        return force.policy.view(force.endpoints.claims[f"default/{name}"])


@pytest.fixture
async def site(tmp_path):
    site = Site(tmp_path)
    await site.rules.add(endpoint("added", addresses=["10.0.0.3"]), math.inf)
    await site.rules.grants.add("default/audited", AUDIT, None, 600, "root")
    return site


@pytest.mark.parametrize("name", ["added", "audited", "user"])
async def test_an_endpoint_keeps_its_verdicts_until_its_own_policy_changes(site, name):
    verdict = site.view(name).verdict(NAME)
    site.change_policy("laptop", 80)
    assert site.view(name).verdict(NAME) is verdict
    site.change_policy(name, 80)
    (grant,) = site.view(name).grants(NAME).grants
    assert grant.ports == {(6, 80), (17, 80)}


async def test_a_query_that_is_judged_by_the_former_rules_leaves_nothing_behind(site):
    await site.rules.grants.add("default/laptop", "a.test", 22, 600, "root")
    for port in range(1000, 1005):
        former = site.view("laptop")
        site.change_policy("laptop", port)
        assert former.verdict(NAME).allowed
    del former
    assert site.rules.force.policy.memo.count == 0
