"""What the log and `why` say of an address that stays out of the sets."""

import pytest
from helpers.commands.admin_world import CI, POLICY, World
from structlog.testing import capture_logs

from dnsproxy.admin.why import why
from dnsproxy.namemanager.elements import SetSpec

NAME = "video.example.com"
RECIPE = """---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: recipe}
spec:
  endpointSelector: {matchLabels: {app: ci}}
  allow: [{name: video.example.com, set: "4#inet#t#mine"}, {name: only.example.com, ports: []}]
"""


@pytest.fixture
def world():
    world = World(POLICY.partition("---")[0] + RECIPE)
    world.sets.kernel[SetSpec("inet", "t", "mine", version=4, ports=False, ours=False)] = {}
    return world


async def test_the_log_names_each_address_once_and_only_ten(world):
    private = [f"10.9.0.{number}" for number in range(1, 30)]
    with capture_logs() as lines:
        world.learn(CI, "only.example.com", "10.8.0.1")
        world.learn(CI, NAME, "93.184.216.35", "93.184.216.35")
        for address in ("0.0.0.0", "::", "93.184.216.34", private[0], *private):
            world.learn(CI, NAME, address)
    assert [line["address"] for line in lines] == private[:10]
    assert ["further ones" in line["event"] for line in lines] == [False] * 9 + [True]

    world.now += 600
    with capture_logs() as lines:
        world.learn(CI, NAME, private[0])
        world.learn(CI, NAME, private[10])
    assert [line["address"] for line in lines] == [private[10]]


async def test_one_answer_takes_one_line_of_the_log_in_any_order(world):
    private = [f"10.9.0.{number}" for number in range(1, 13)]
    with capture_logs() as lines:
        world.learn(CI, NAME, *private)
        world.learn(CI, NAME, *reversed(private))
        world.learn(CI, NAME, "0.0.0.0", "10.9.1.1")
    assert [line["address"] for line in lines] == ["10.9.0.1", "10.9.1.1"]


@pytest.mark.parametrize(
    ("address", "entry"),
    [
        ("192.0.2.7", f'{{name: "{NAME}", cidrs: ["192.0.2.7"], set: ["4#inet#t#mine"]}}'),
        ("127.0.0.9", None),
        ("169.254.7.7", None),
        ("0.0.0.0", None),
    ],
)
async def test_the_offer_keeps_the_set_and_spares_the_clients_own_addresses(world, address, entry):
    world.learn(CI, NAME, address)
    async with world.writing():
        found = await why(world.state, address, CI)
    assert address in found.answer
    assert found.entry == entry
