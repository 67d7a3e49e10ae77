"""`/v1/policy/diff` on sites with several teams, where most of the work is shared or left out."""

import random
from dataclasses import replace
from ipaddress import ip_network

import pytest
from helpers.commands.admin_world import World, plain
from helpers.counting import calls_of
from helpers.router.home import document

from dnsproxy.admin.policy_diff import compare
from dnsproxy.config import read as read_settings
from dnsproxy.explain.diff.comparison import Comparison
from dnsproxy.explain.diff.sides import EndpointRules
from dnsproxy.explain.use_watcher import UseWatcher
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.grants import AUDIT
from dnsproxy.sources.switched_off import Unrestricted

NAMES = "a.test", "b.test", "www.a.test"
ADDRESSES = "20.0.0.1", "20.0.0.2", "172.16.0.1", "172.16.0.2", "192.168.0.1", "2a00::1"
ENTRIES = [
    *(f"{name}{port}" for name in (*NAMES, "*.test") for port in ("", ":443", ":443/TLS")),
    *("20.0.0.1:443", "172.16.0.1", {"name": "a.test", "cidrs": ["192.168.0.0/16"]}),
]


def documents(teams, devices=2):
    """Return the files and lists of some teams. Each has the `spec` of its policy, and its `lines`."""
    text, lists = "", {}
    for number, team in enumerate(teams):
        for device in range(devices):
            name = f"{team.get('prefix', 'e')}{number}-{device}"
            endpoint = document("Endpoint", name, addresses=[f"10.1.{number}.{device + 1}"])
            text += endpoint.replace(f"app: {name}", f"app: t{number}")
        spec = team["spec"] | {"allow": [*team["spec"]["allow"], {"file": f"{number}.txt"}]}
        text += document(
            "EgressPolicy", f"t{number}", endpointSelector={"matchLabels": {"app": f"t{number}"}}, **spec
        )
        lists[f"{number}.txt"] = "".join(f"{line}\n" for line in ("listed.test", *team["lines"]))
    return {"all.yaml": text}, lists


async def site(files, lists, settings="firewall: {inside: [lan]}"):
    world = World("")
    endpoints, policy = load(files.items(), read_list=lambda _, path: lists[path], server_names=True)
    world.enforce(
        replace(world.force, policy=policy, endpoints=endpoints, private=(ip_network("172.16.0.0/12"),))
    )
    world.state.settings = read_settings(settings, "dnsproxy.yaml")
    await world.state.uses.update()
    return world


def random_team(chance):
    spec = {"allow": chance.sample(ENTRIES, chance.randint(1, 4))}
    spec |= chance.choice([{}, {}, {}, {"mode": "audit"}, {"deny": ["b.test"]}, {"set": "vpn"}])
    return {"spec": spec, "lines": chance.sample(NAMES, chance.randint(0, 3))}


@pytest.mark.parametrize("seed", range(30))
async def test_the_result_is_that_of_judging_each_address_of_each_endpoint(seed, monkeypatch):
    # Some random policies have flaws. They could be in force all the same, so they have to compare alike.
    monkeypatch.setattr("dnsproxy.admin.policy_diff.mistakes_of_edit", lambda *_: [])
    chance = random.Random(seed)
    teams = [random_team(chance) for _ in range(4)]
    world = await site(*documents(teams), chance.choice(["firewall: {inside: [lan]}"] * 3 + ["{}"]))
    devices = [endpoint for endpoint in world.endpoints.endpoints if not endpoint.is_host]
    for _ in range(40):
        world.now += chance.choice([1, 40])
        world.learn(chance.choice(devices).key, chance.choice(NAMES), chance.choice(ADDRESSES))
    if chance.random() < 0.3:
        await world.grants.add(devices[0].key, AUDIT, None, 600, "root")
        world.policy.audit(world.endpoints.endpoints, world.grants.audits((), ()))
    for team in teams[:3]:
        edits = random_team(chance) | {"prefix": "renamed"}
        key = chance.choice(["spec", "spec", "lines", "prefix"])
        team[key] = edits[key]
    quick = plain(await compare(world.state, *documents(teams)))

    def of_address(self, address, own):
        return self._of_ports(address, own, frozenset(self._holders.get(address, [own])))

    monkeypatch.setattr(EndpointRules, "terms", lambda self, _: self)
    monkeypatch.setattr(Comparison, "_of_address", of_address)
    assert quick == plain(await compare(world.state, *documents(teams)))


async def test_only_the_edited_team_is_judged_and_its_devices_share_the_work(monkeypatch):
    async def work(count, devices):
        teams = [{"spec": {"allow": ["*.test:443"]}, "lines": []} for _ in range(count)]
        world = await site(*documents(teams, devices))
        for number, endpoint in enumerate(each for each in world.endpoints.endpoints if not each.is_host):
            for at in range(5):
                world.learn(endpoint.key, f"n{at}.test", f"172.16.{number}.{at + 1}")
        teams[0]["spec"]["allow"] = ["*.test:80"]
        counted = (Comparison, "_of_name"), (Comparison, "_of_ports"), (UseWatcher, "update")
        calls = [calls_of(monkeypatch, *method) for method in counted]
        report = plain(await compare(world.state, *documents(teams, devices)))
        assert sum(len(row["lost"]) for row in report["endpoints"]) == 5 * devices
        return list(map(len, calls))

    small = await work(1, 2)
    assert await work(10, 2) == small
    assert (await work(1, 10))[1:] == small[1:]


def test_a_changed_copy_of_a_statement_does_not_pass_for_its_document():
    files, lists = documents([{"spec": {"allow": ["a.test"]}, "lines": []}])
    endpoints, policy = load(files.items(), read_list=lambda _, path: lists[path])
    _, unrestricted = Unrestricted(admits_strangers=False).rules(endpoints, policy)
    assert unrestricted.statements[0].origin != policy.statements[0].origin
