"""What `why` says of an allowed name that is in none of the user's sets."""

import pytest
from helpers.commands.admin_world import CI, POLICY, World

from dnsproxy.admin.why import why

ADDRESS = "93.184.216.34"
RECIPE = """---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: recipe}
spec:
  endpointSelector: {matchLabels: {app: ci}}
  allow: [{name: video.example.com, set: "4#inet#t#mine"}, api.example.com]
"""


@pytest.mark.parametrize(("more", "fine"), [("", False), ('  resolve: ["*"]', True)], ids=["restrict", "vpn"])
async def test_it_fails_only_if_the_sets_restrict(monkeypatch, more, fine):
    async def count_rules(specs=None):
        return 0 if specs else 1

    world = World(POLICY.partition("---")[0] + RECIPE + more)
    monkeypatch.setattr(world.sets, "count_rules", count_rules)
    world.learn(CI, "api.example.com", ADDRESS)
    async with world.writing():
        found = await why(world.state, f"{ADDRESS}:443", CI)
    assert "none of your sets" in found.answer + found.advice
    assert found.fine == fine
