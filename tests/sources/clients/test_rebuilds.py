"""A rebuild starts from its last result, and must give the same rules as one that starts from nothing."""

from dataclasses import replace
from ipaddress import ip_address, ip_network
from unittest.mock import patch

import pytest
from helpers.commands.admin_world import World
from helpers.policies.machine_walk import LINKS, Walk
from helpers.policies.paper_router import LOCAL, PREFIXES, ROUTES, PaperRouter, paper_router
from helpers.variants import exhaustive_after

from dnsproxy.linux import routes
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.sources.clients import arrangement
from dnsproxy.sources.files import load_documents


class ComparedRouter(PaperRouter):
    """A router whose rules a plan follows. Whenever it has come to rest, it works them out anew."""

    def __init__(self, folder, loop):
        super().__init__(folder, loop)
        self.world = World()

    def apply(self, force):
        self.world.enforce(force)

    def reload(self, texts):
        """Load some texts as the daemon does, which keeps the objects of the unchanged files."""
        for name, text in texts.items():
            if (self.policies / name).read_text() != text:
                (self.policies / name).write_text(text)
        self.rules.change(self.settings.policy, load_documents(self.settings, self.rules._loaded))
        self.settle()

    def settle(self):
        super().settle()
        self._compare_endpoints()
        self._compare_places()

    def _compare_endpoints(self):
        rules, machines = self.rules, self.rules.machines
        with patch.object(arrangement, "_arranger", arrangement._Arranger):
            anew = rules.beside_others(rules._loaded).endpoints
        assert list(map(content_of, rules.force.endpoints.endpoints)) == list(map(content_of, anew.endpoints))

        table = rules._combined().arrangement.table(machines.locator.in_force, rules.grants.machines())
        exposure = machines._exposure_of(table, rules.force.policy, rules._local)
        assert set(machines.exposed) == exposure.endpoints
        assert machines.found == machines._find(exposure)

    def _compare_places(self):
        policy, plan = self.rules.force.policy, self.world.plan
        for endpoint in self.rules.force.endpoints.endpoints:
            place = plan.places[endpoint.key]
            assert place.selection is policy.selection(endpoint)
            assert place.view.limits == policy.view(endpoint).limits
            assert plan._rules[endpoint] == plan._rules_of(endpoint)

    def await_result(self, _check):
        """Leave out the model of the walk, which knows nothing of this host's own changes."""
        super().await_result(lambda _: None)


def content_of(endpoint):
    return endpoint.key, endpoint.clients, endpoint.labels, endpoint.surroundings, endpoint.choice


class Life(Walk):
    """A walk with few edits, since those start from nothing, and with changes of the host itself."""

    def change_entries(self, router):
        """Edit a policy, and leave its clients as they are."""
        self.rolls.choice([each for each in self.listings.values() if each.rules]).rules = self._rules()
        router.reload(self.files())

    def add_for_a_moment(self, router):
        mac = self.rolls.choice(self.machines[:3]).mac
        if not any(each.is_endpoint and mac in each.clients for each in self.listings.values()):
            router.add("guest", [mac])
            router.remove("guest")

    def change_limits(self, router):
        router.rules.set_dns(DnsSettings(limits=QueryLimits(strict=self.rolls.random() < 0.5)))
        router.settle()

    def switch_ipv6(self, router):
        sizes = self.rolls.choice([{4}, {4, 16}])
        router.rules.on_host([address for address in LOCAL if len(address) in sizes])
        router.settle()

    def renumber(self, router):
        link, prefix = self.rolls.choice(LINKS), ip_network(f"fd01:{len(self.steps)}::/64")
        router.links[link] = replace(router.links[link], prefixes=(*PREFIXES[link], prefix))
        router.rules.on_host([*LOCAL, prefix[1].packed])
        router.settle()

    def route_for_a_moment(self, router):
        """Make a machine the router of a further network, so that its MAC address proves nothing."""
        machine = self.rolls.choice(self.machines[:3])
        gateway = ip_address(machine.address()).packed
        route = routes.InsideRoute(
            ip_network("10.9.0.0/24"), f"x{machine.link}", gateway, has_neighbours=False
        )
        for table in [*ROUTES, route], ROUTES:
            with patch.object(routes, "inside_routes", return_value=table):
                router.rules.machines.forget_routes()
                router.settle()

    def wander(self, router):
        machine = self.rolls.choice(self.machines[:3])
        place = self.rolls.choice(LINKS), self.rolls.choice([3, 5, 6, 20])
        if all((each.link, each.number) != place for each in self.machines):
            (machine.link, machine.number), machine.is_on = place, True
            router.place(machine)

    def start_audit(self, router):
        if restricted := self._restricted():
            router.audit(self.rolls.choice(restricted).address())

    def leave(self, router):
        machine = self.rolls.choice(self.machines[:2])
        router.unplug(machine)
        router.await_departure(machine)
        router.plug(machine)

    def revoke(self, router):
        for grant in list(router.rules.grants)[:1]:
            router.run(router.rules.grants.revoke(grant, "test"))
            router.settle()

    def live(self, router, rounds):
        """Make a few edits and then many other changes in each round."""
        changes = [self.wander] * 4 + [self.leave, self.grant, self.revoke, self.start_audit]
        changes += [self.change_entries, self.add_for_a_moment, self.route_for_a_moment]
        changes += [self.change_limits, self.switch_ipv6, self.renumber]
        for _ in range(rounds):
            for step in self.write_file, self.write_file, self.write_endpoint:
                self._take_step(router, step)
            for step in self.rolls.choices(changes, k=15):
                self._take_step(router, step)


@pytest.mark.parametrize("seed", exhaustive_after(4, range(16)))
def test_the_rules_after_each_change_are_those_that_are_worked_out_anew(tmp_path, seed):
    life = Life(seed)
    with paper_router(tmp_path, ComparedRouter) as router:
        for machine in life.machines:
            if machine.is_on:
                router.place(machine)
        router.edit(life.files())
        life.live(router, rounds=3)
