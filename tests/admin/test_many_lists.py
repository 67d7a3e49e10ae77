"""The selectors of policies with many lists."""

import random
from collections import Counter

import pytest
from helpers.commands.admin_world import World, rows
from helpers.counting import calls_of
from helpers.router.home import document

from dnsproxy.admin.rules import selectors
from dnsproxy.rules.list_table import PackedNames
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire.names import from_text

CI = document("Endpoint", "ci", addresses=["10.1.0.5"])
DOMAINS = [f"{label}{zone}.test" for zone in "abcdef" for label in ("", "www.", "api-1.", "x.www.")]
FRONTS = "", "", "*.", "**.", "api-*.", "*.*.", "x.*."


def site(lists, entries):
    """Return a world whose endpoint has each entry in a policy of its own."""
    selector = {"matchLabels": {"app": "ci"}}
    policies = (
        document("EgressPolicy", f"p{number}", endpointSelector=selector, allow=[entry])
        for number, entry in enumerate(entries)
    )
    endpoints, policy = load([("all.yaml", CI + "".join(policies))], read_list=lambda _, path: lists[path])
    world = World(CI)
    world.enforce(InForce(policy, endpoints))
    return world


@pytest.mark.parametrize("seed", range(12))
def test_the_selectors_are_those_of_all_lines_and_match_as_each_list_says(seed):
    chance = random.Random(seed)

    def patterns(count):
        return [chance.choice(FRONTS) + chance.choice(DOMAINS) for _ in range(count)]

    lists = {
        f"{number}.txt": "\n".join(patterns(chance.choice([1, 3, 5, 30]))) + "\n" for number in range(14)
    }
    options = {}, {}, {"subdomains": True}, {"except": [chance.choice(DOMAINS)]}
    world = site(lists, [*({"file": path} | chance.choice(options) for path in lists), *patterns(6)])
    policy = world.policy
    texts = sorted({pattern.text for statement in policy.statements for pattern, _ in statement.grants})
    assert sorted(policy.selectors) == texts
    assert len(policy.selectors) == len(texts)

    matches = Counter()
    for name in map(from_text, (*DOMAINS, *(f"deep.{domain}" for domain in DOMAINS))):
        world.caches.of("default/ci").learn(name, (bytes((20, 0, 0, 1)),), 300, world.now)
        matches.update(match.text for match in policy.index.match(name))  # This asks every list.
    found = [(row["selector"], row["names"]) for row in rows(selectors(world.state))]
    assert found == [(text, matches[text]) for text in texts]


def test_loading_and_listing_search_no_more_often_for_each_line_if_there_are_more_lists(monkeypatch):
    def searches(count):
        calls = calls_of(monkeypatch, PackedNames, "find")
        lists = {
            f"{at}.txt": "".join(f"n{line}.l{at}of{count}.test\n" for line in range(10))
            for at in range(count)
        }
        world = site(lists, [*({"file": path} for path in lists), *(f"w{at}.test" for at in range(count))])
        for at in range(count):
            world.caches.of("default/ci").learn(
                from_text(f"n1.l{at}of{count}.test"), (bytes(4),), 300, world.now
            )
        assert len(rows(selectors(world.state))) == len(world.policy.selectors) == 11 * count
        return len(calls)

    assert searches(40) <= 4.1 * searches(10)
