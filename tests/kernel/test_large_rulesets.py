"""The daemon beside large sets, and many rules or chains, of the user's."""

import asyncio
import subprocess
import threading

import pytest
from helpers.engine.fakes import Writer
from helpers.netns import network_namespace
from helpers.patience import PATIENCE, soon, until
from helpers.router.firewall_world import endpoint, force
from helpers.router.home import document

from dnsproxy.firewall.assembly import wanted
from dnsproxy.firewall.settings import Settings
from dnsproxy.namemanager.elements import Element, SetSpec
from dnsproxy.namemanager.sweep import BUDGET, Sweep
from dnsproxy.nftables import messages
from dnsproxy.nftables.ruleset import NftFirewall
from dnsproxy.nftables.sets import NftSets

pytestmark = pytest.mark.kernel


@pytest.fixture(autouse=True)
def namespace():
    with network_namespace():
        yield


@pytest.fixture
async def sets():
    made = NftSets()
    yield made
    await made.close()


def nft(text):
    subprocess.run(["nft", "-f", "-"], input=text, text=True, check=True)


@pytest.mark.parametrize(("flags", "end"), [("", "1"), ("flags interval;", "0/25"), ("timeout 1h;", "1")])
async def test_the_routine_repair_counts_the_users_elements_in_its_portions(sets, flags, end):
    elements = ",".join(f"10.{number // 250}.{number % 250}.{end}" for number in range(4 * BUDGET))
    nft(f"table ip mine {{ set big {{ type ipv4_addr; {flags} elements = {{ {elements} }}; }}; }}")
    allow = [{"name": "a.test", "set": "ip#mine#big"}]
    text = document("Endpoint", "ci", addresses=["192.0.2.1"])
    text += document("EgressPolicy", "ci", endpointSelector={}, allow=allow)
    async with Writer(text, sets).running() as writer:
        sweep = Sweep(writer.plan)
        assert 1 <= sum(sweep.next_portion().shared_sets for _ in range(10)) <= 2


async def test_no_answer_waits_while_the_users_rules_are_counted(sets, monkeypatch):
    spec = SetSpec("inet", "dnsproxy", "web", 4, ports=False, ours=True)
    await sets.ensure([spec])
    nft("table inet dnsproxy { chain mine { ip daddr @web accept; }; }")
    has_begun, may_end, read_rule = threading.Event(), threading.Event(), messages.sets_in_rule

    def read_slowly(body):
        has_begun.set()
        may_end.wait(2 * PATIENCE)
        return read_rule(body)

    monkeypatch.setattr(messages, "sets_in_rule", read_slowly)
    counting = asyncio.ensure_future(sets.count_rules())
    try:
        await until(has_begun.is_set)
        await soon(sets.commit([], [Element(spec, bytes(4), "a.test.")]))
    finally:
        may_end.set()
    assert await counting == 1


async def test_new_rules_replace_the_old_ones_although_other_chains_go_while_ours_are_listed(sets):
    nft("add table inet other\n" + "".join(f"add chain inet other c{number}\n" for number in range(3000)))
    tv, settings = endpoint("tv", "10.0.0.5"), Settings(inside=("br0",), port=5353)
    firewall, dump = NftFirewall(sets, ("inet", "dnsproxy"), bridges=False), sets.lister.dump
    await firewall.enforce(wanted(force(tv, restricted=[]), settings))

    def interrupted_dump(request):
        bodies = dump(request)
        if request.kind == messages.GET_CHAINS:
            sets.lister.dump = dump
            yield next(bodies)
            nft("delete table inet other")
        yield from bodies

    sets.lister.dump = interrupted_dump
    firewall.doubt()
    restricted = wanted(force(tv, restricted=["tv"]), settings)
    await firewall.enforce(restricted)
    assert await firewall.check(restricted) == []
