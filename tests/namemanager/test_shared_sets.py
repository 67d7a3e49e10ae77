"""Edits of a few among many endpoints that fill the same sets."""

import random
from math import inf

import pytest
from helpers.counting import calls_of
from helpers.engine.fakes import Writer
from helpers.engine.folder import Folder
from helpers.router.home import document

from dnsproxy.namemanager import plan
from dnsproxy.namemanager.worklist import Worklist
from dnsproxy.rules.snapshot import InForce
from dnsproxy.wire.names import from_text

pytestmark = pytest.mark.virtual

ZONES = ("a.test", "b.test")
NAMES = [f"n{number}.{zone}" for zone in ZONES for number in range(3)]


def address(number):
    return (0x1400_0001 + number).to_bytes(4)


class Site(Writer):
    """`fills` has, for each endpoint, the set into which each of its allowed zones goes."""

    def __init__(self, fills):
        self.fills, self.folder = fills, Folder()
        super().__init__("", repair_interval=inf, collect_interval=inf, zombies_per_endpoint=100)

    def rules(self, documents):
        texts = {}
        for number, sets in self.fills.items():
            allow = [{"pattern": f"*.{zone}", **self.options(name)} for zone, name in sets.items()]
            selector = {"matchLabels": {"app": f"e{number}"}}
            texts[f"{number}.yaml"] = document("Endpoint", f"e{number}", addresses=[f"10.0.0.{number + 1}"])
            texts[f"{number}.yaml"] += document(
                "EgressPolicy", f"e{number}", endpointSelector=selector, allow=allow
            )
        endpoints, policy = self.folder.load(texts)
        return InForce(policy, endpoints)

    def options(self, set_name):
        return {"set": set_name}

    async def edit(self):
        self.swap("")
        await self.manager.in_force()

    def shared(self):
        return {
            (spec.name, key)
            for spec, keys in self.sets.kernel.items()
            for key in keys
            if not spec.name.startswith("ep.")
        }

    def model(self):
        """Return what the shared sets should have, by asking each endpoint for each of its names."""
        return {
            (f"{set_name}4", each)
            for number, sets in self.fills.items()
            for name, addresses in self.plan.places[f"default/e{number}"].walk()
            for zone, set_name in sets.items()
            for each in addresses
            if name.endswith(from_text(zone))
        }


class SiteWithTwin(Site):
    """All entries fill the twin of one set, in which a port takes the place of each set of a `Site`."""

    PORTS = (("red", 1), ("blue", 2))
    SET = "4#inet#own#allowed"

    def __init__(self, fills):
        super().__init__(fills)
        self.plan.with_ports = [self.SET]
        self.folder = Folder()  # So all endpoints count as changed, and get the twin.
        self.swap("")
        for spec in self.plan.shared_sets():
            self.sets.kernel.setdefault(spec, {})

    def options(self, set_name):
        return {"set": self.SET, "ports": [f"{dict(self.PORTS)[set_name]}/TCP"]}

    def shared(self):
        names = {port: f"{name}4" for name, port in self.PORTS}
        return {(names[int.from_bytes(key[8:10])], key[:4]) for _, key in super().shared()}


each_site = pytest.mark.parametrize("site_with", [Site, SiteWithTwin])


@each_site
@pytest.mark.parametrize("seed", range(6))
async def test_after_random_edits_the_sets_are_as_a_full_repair_leaves_them(seed, monkeypatch, site_with):
    monkeypatch.setattr(plan, "STEP", 4)
    chance = random.Random(seed)

    def random_sets():
        return {zone: chance.choice(["red", "blue"]) for zone in ZONES if chance.random() < 0.8}

    async with site_with({number: random_sets() for number in range(5)}).running() as site:
        for _ in range(25):
            for _ in range(8):
                number, name = chance.choice(list(site.fills)), chance.choice(NAMES)
                if name[3:] in site.fills[number]:
                    site.ask(name, address(chance.randrange(25)), who=f"e{number}")
            for number in chance.sample(range(5), chance.randint(1, 2)):
                site.fills[number] = random_sets()
                if chance.random() < 0.3 and len(site.fills) > 2:
                    del site.fills[number]
            await site.edit()
            assert site.shared() == site.model()
        before = {spec: dict(content) for spec, content in site.in_kernel().items()}
        await site.manager.resync()
        assert site.in_kernel() == before


@each_site
@pytest.mark.parametrize("is_removed", [False, True], ids=["edited", "removed"])
async def test_an_address_that_leaves_its_cache_just_before_the_edit_leaves_the_former_set(
    site_with, is_removed
):
    fills = {0: {"a.test": "red"}, 1: {"a.test": "blue"}, 2: {"b.test": "red"}}
    async with site_with(fills).running() as site:
        site.ask("n.a.test", address(0), who="e1")
        zombies = site.plan.places["default/e0"].zombies
        zombies.add(from_text("n.a.test"), address(0), site.clock())
        await site.manager.resync()
        assert ("red4", address(0)) in site.shared()
        zombies.forget(from_text("n.a.test"), address(0), site.clock())  # The next collection reports that.
        site.fills[0] = {}
        if is_removed:
            del site.fills[0]
        await site.edit()
        await site.manager.collect()
        assert site.shared() == {("blue4", address(0))}


async def test_an_edit_revokes_the_address_of_an_endpoint_that_the_next_edit_has_removed_meanwhile():
    async with Site({0: {"a.test": "red"}, 1: {"a.test": "blue"}, 2: {"b.test": "red"}}).running() as site:
        for endpoint in "e0", "e1":
            site.ask("n.a.test", address(0), who=endpoint)
        await site.manager.resync()
    site.fills[0] = {"a.test": "blue"}
    site.swap("")
    under_way, site.plan.worklist = site.plan.worklist, Worklist()
    del site.fills[0]
    site.swap("")
    suspects = await site.manager._courier.stepwise(site.plan.suspects_of_edit(under_way))
    assert [list(keys) for spec, keys in suspects.items() if spec.name == "red4"] == [[address(0)]]


async def test_an_endpoint_that_learns_an_address_during_a_long_search_keeps_its_element(monkeypatch):
    monkeypatch.setattr(plan, "STEP", 4)
    async with Site({0: {"a.test": "red"}, 1: {"a.test": "red"}}).running() as site:
        for number in range(5):
            site.ask(f"n{number}.a.test", address(0), address(1), who="e0")
        await site.manager.resync()
    site.fills[0] = {}
    site.swap("")
    (red,) = (spec for spec in site.plan.shared_sets() if spec.name == "red4")
    review = site.plan.review([(red, address(0)), (red, address(1))], 100)
    next(review)
    site.observe("n0.a.test", address(1), who="e1")
    assert [element.key for deletes, _ in review for element in deletes] == [address(0)]


async def work_of_edit(monkeypatch, endpoints, edited, site_with=Site, *, removes=False):
    """Return how often an edit that revokes 10 names of some endpoints asks an endpoint about an address."""
    fills = {number: dict.fromkeys(ZONES, "red") for number in range(endpoints)}
    async with site_with(fills).running() as site:
        for number in range(10 * endpoints):
            site.ask(f"n{number}.a.test", address(number), who=f"e{number // 10}")
        await site.manager.resync()
        calls = calls_of(monkeypatch, plan.Place, "names")
        for number in range(edited):
            del fills[number]["a.test"]
            if removes:
                del fills[number]
        await site.edit()
        assert len(site.shared()) == 10 * (endpoints - edited)
        return len(calls)


@each_site
@pytest.mark.parametrize("removes", [False, True], ids=["edited", "removed"])
async def test_the_edit_of_one_endpoint_asks_as_much_on_a_larger_site(monkeypatch, site_with, removes):
    on_small_site = await work_of_edit(monkeypatch, 2, 1, site_with, removes=removes)
    assert await work_of_edit(monkeypatch, 20, 1, site_with, removes=removes) == on_small_site


async def test_the_work_of_an_edit_for_all_grows_no_faster_than_the_site(monkeypatch):
    assert 10 * await work_of_edit(monkeypatch, 2, 2) == await work_of_edit(monkeypatch, 20, 20)
