"""The rules of a router with two links and a tunnel, whose neighbour table and routes the test writes."""

import asyncio
from contextlib import contextmanager, suppress
from ipaddress import ip_address, ip_network
from itertools import count
from math import inf
from unittest.mock import patch

from dnsproxy import config
from dnsproxy.daemon import last_machines
from dnsproxy.daemon.moves import keeping_addresses
from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.entries import recipients, saving
from dnsproxy.explain.entries.versions import PolicyVersions
from dnsproxy.explain.why.why import why
from dnsproxy.linux import neighbours, routes
from dnsproxy.rules.clients import from_text
from dnsproxy.sources import inputs
from dnsproxy.sources.clients import machines, sightings
from dnsproxy.sources.clients.whereabouts import Link
from dnsproxy.sources.files import load_documents
from dnsproxy.sources.grants import AUDIT
from dnsproxy.sources.reach import reached_by_file, short_files
from dnsproxy.sources.rulebook import Rulebook
from dnsproxy.wire import names
from helpers.commands.admin_world import World
from helpers.policies.machine_walk import LINKS, TUNNEL, endpoint_document

SETTINGS = (
    "{listen: ['0.0.0.0:53'], policy: {directory: policies}, firewall: {inside: [x*]}, state: {directory: .}}"
)
PREFIXES = {
    link: (ip_network(f"10.{link}.0.0/24"), ip_network(f"fd00:{link}::/64")) for link in (*LINKS, TUNNEL)
}
ROUTES = [
    routes.InsideRoute(prefix, f"x{link}", None, has_neighbours=link != TUNNEL)
    for link, prefixes in PREFIXES.items()
    for prefix in prefixes
]
LOCAL = [prefix[1].packed for prefixes in PREFIXES.values() for prefix in prefixes]
REPEATER = "02:00:00:00:00:99"


def packed(mac):
    return bytes.fromhex(mac.replace(":", ""))


class PaperNeighbours:
    """Stands for `Neighbours`. Each entry of the router's `table` answers, unless it is `silent`."""

    def __init__(self, router, macs, changed, answered):
        self._router, self.macs, self._changed, self._answered = router, macs, changed, answered
        self.arrivals, self.waiting = {}, []
        router.followers.append(self)

    def start(self):
        self.catch_up()

    def catch_up(self):
        table = self._router.table
        for address in [*self.macs.keys() - table.keys(), *table]:
            if self.arrivals.get(address) != ((table[address],) if address in table else None):
                self.macs.pop(address, None)
                self.arrivals.pop(address, None)
                if address in table:
                    self.macs[address], self.arrivals[address] = table[address].mac, (table[address],)
                self._changed(address)

    def verify(self, address):
        if address in self.macs and address not in self._router.silent:
            self._answered(address, self.macs[address])

    def ask_anew(self, entries, then):
        table = self._router.table
        for address, link in entries:
            self.arrivals[address], mac = (), table.pop(address).mac
            if address not in self._router.silent:
                table[address] = neighbours.Arrival(mac, link, next(self._router.clock))
        self.waiting.append(then)

    def search(self, *addresses):
        self._router.searches += addresses


class PaperRouter:
    def __init__(self, folder, loop):
        self.policies, self.run = folder / "policies", loop.run_until_complete
        self.policies.mkdir()
        self.settings = config.read(SETTINGS, str(folder / "settings"))
        self.table, self.followers, self.searches, self.memo = {}, [], [], {}
        self.rules, self.rebuilds = None, 0
        self.silent, self.clock = set(), count()
        self._addresses, self._written = {}, set()

    # These two make it the rulebook's enforcer, and the third its keeper.
    def apply(self, _force):
        self.rebuilds += 1

    async def applied(self):
        pass

    async def remember(self, key, value):
        self.memo = {name: each for name, each in (self.memo | {key: value}).items() if each is not None}

    def restart(self):
        state = self.settings.state.directory
        if self.rules is not None:
            self.run(self.rules.grants.store())
        self.followers.clear()
        known = machines.Machines(["x*"], last_machines.load(state).memory())
        self.rules = Rulebook(self.settings.policy, load_documents(self.settings), LOCAL, machines=known)
        self.rules.connect(self, self)
        self.run(self._restore())
        self.settle()

    async def _restore(self):
        self.rules.restore(self.memo)

    def settle(self):
        """Do what the daemon's task does after news."""
        for _ in range(10):
            for follower in self.followers:
                follower.catch_up()
                while follower.waiting:
                    follower.waiting.pop()()
            if self.rules.machines.news.is_set():
                self.rules.machines.news.clear()
                self.run(self.rules.update_machines())
        assert not self.rules.machines.news.is_set(), "the daemon never comes to rest"
        known = last_machines.KnownMachines.of(self.rules.machines.memory(), self.rules.added.documents())
        last_machines.store(self.settings.state.directory, known)

    def edit(self, texts):
        for name in self._written - texts.keys():
            (self.policies / name).unlink()
        for name, text in texts.items():
            (self.policies / name).write_text(text)
        self._written = set(texts)
        if self.rules is None:
            self.restart()
        else:
            self.rules.change(self.settings.policy, load_documents(self.settings))
            self.settle()

    def see(self, mac, link, *addresses):
        """Give a machine these addresses in the neighbour table, and none that it had before."""
        self.table = {address: entry for address, entry in self.table.items() if entry.mac != packed(mac)}
        self.hear(mac, link, *addresses)

    def hear(self, mac, link, *addresses):
        """Let a machine speak from some addresses. As in the kernel, that changes no entry that it has."""
        for address in (ip_address(each).packed for each in addresses):
            self.silent.discard(address)
            if self.table.get(address, ())[:2] != (packed(mac), link):
                self.table[address] = neighbours.Arrival(packed(mac), link, next(self.clock), is_unasked=True)
        for follower in self.followers:
            follower.catch_up()
        if self.rules is not None:
            self.settle()

    def unplug(self, machine):
        """Take a machine from its link. Its entries stay until `await_result`."""
        self.silent.update(ip_address(machine.address(version)).packed for version in (4, 6))

    def await_departure(self, _machine):
        self.await_result(lambda _: None)

    def plug(self, machine):
        """Connect a machine, and let it speak. It keeps the entries that it has elsewhere."""
        self.hear(machine.mac, machine.link, machine.address(), machine.address(6))

    def place(self, machine):
        if machine.link != TUNNEL:
            self._addresses[machine.name] = machine.mac or REPEATER, machine.address(), machine.address(6)
            mac = machine.mac or REPEATER
            shared = (own for other, *own in self._addresses.values() if other == mac)
            self.see(mac, machine.link, *(address for own in shared for address in own))

    def add(self, name, clients):
        self.run(self.rules.add(endpoint_document(name, clients), inf))
        self.settle()

    def remove(self, name):
        self.run(self.rules.added.remove(f"default/{name}"))
        self.settle()

    def endpoint_at(self, address):
        return self.rules.force.endpoints.find(ip_address(address).packed)

    def recipient(self, text):
        """Return whom a command means by the name of a file or by an address, or None if it refuses."""
        force, macs = self.rules.force, {address: each.mac for address, each in self.table.items()}
        if text[0].isalpha() and ":" not in text:
            return recipients.by_name(force.endpoints, force.policy, text)
        with suppress(DnsproxyError):
            return recipients.by_address(
                force.endpoints, from_text(text), macs, self.rules.machines.shared_macs
            )

    def grant(self, text, name):
        if who := self.recipient(text):
            key, reach = who.for_grant()
            self.run(self.rules.grants.add(key, name, None, 600, "test", reach=reach))
            self.settle()
        return who

    def audit(self, text):
        if text[0].isalpha() and ":" not in text:  # An audit is never for a whole file.
            key = self.rules.force.endpoints.named(text).key
            return self.run(self.rules.grants.add(key, AUDIT, None, 600, "test"))
        return self.grant(text, AUDIT)

    def end_audits(self):
        for grant in [each for each in self.rules.grants if each.is_audit]:
            self.run(self.rules.grants.revoke(grant, "test"))

    def save(self, text, name):
        return (who := self.recipient(text)) and self._save(who, name)

    def save_at(self, address, name):
        """Save a name for the whole endpoint that has an address."""
        return self._save(recipients.Recipient(self.endpoint_at(address)), name)

    def _save(self, who, name):
        """Take the steps of `allow --save`."""
        texts = dict(inputs.policies(self.settings))
        loaded = inputs.load(list(texts.items()), self.settings)
        table = last_machines.as_in_daemon(*loaded, self.settings, self.rules.grants.machines())
        endpoint = who._replace(endpoint=table.claims[who.endpoint.key]).as_endpoint()
        policy = PolicyVersions(self.settings).policy(texts, table.endpoints)
        if who.file:
            reached_by_file(policy, table.endpoints, short_files(policy.statements)[who.file.name])
        change = saving.change_for([(saving.read_entry(name)[0], "")], texts, policy, endpoint, self.policies)
        change.path.write_text(change.after)
        self.rules.change(self.settings.policy, load_documents(self.settings))
        self.settle()
        return change

    def endpoints(self):
        return {each.key: set(each.written_clients) for each in self.rules.force.endpoints.endpoints}

    def resolves_at(self, address, name):
        verdict = self.rules.force.policy.view(self.endpoint_at(address)).verdict(names.from_text(name))
        return verdict.allowed or verdict.audited

    def resolves(self, machine, version, name):
        return self.resolves_at("127.0.0.1" if machine == "host" else machine.address(version), name)

    def connects(self, machine, version, name):
        endpoint, policy = self.endpoint_at(machine.address(version)), self.rules.force.policy
        return (
            not policy.selection(endpoint).is_enforced
            or policy.view(endpoint).grants(names.from_text(name)).grants
        )

    def is_enforcing(self):
        return not self.rules.force.gaps

    def await_result(self, check):
        if self.silent:
            self.table = {address: each for address, each in self.table.items() if address not in self.silent}
            self.silent.clear()
            self.settle()
        check(self)


class AskedRouter(PaperRouter):
    """A router whose rules a real exchange follows. Its records stay in memory over a restart."""

    def __init__(self, folder, loop):
        super().__init__(folder, loop)
        self.world = World()

    def _follow_rules(self):
        world, machines = self.world, self.rules.machines
        world.state.seen.machines.macs = machines.macs
        world.state.seen.machines.is_shared_mac = machines.shared_macs.__contains__
        world.now += 1
        with keeping_addresses(world.exchange, world.plan, world.now):
            world.enforce(self.rules.force)

    def answers(self, machine, version, name):
        self._follow_rules()
        source = ip_address(machine.address(version)).packed
        self.rules.machines.macs.setdefault(source, b"")  # `Neighbours` finds that it is on no link.
        self.world.exchange.clients.forget(source)
        self.world.ask(name, machine.address(version), peer="a socket")
        return self.resolves(machine, version, name)

    def why(self, address):
        return str(self.run(why(self.world.state, address)))

    def refusals(self, address):
        endpoint, state = self.endpoint_at(address), self.world.state
        entries = state.about_machine(endpoint, ip_address(address).packed).seen.names(endpoint.key)
        return " ".join(names.to_text(each.name) for each in entries if not each.audited)


@contextmanager
def paper_router(folder, kind=PaperRouter):
    loop = asyncio.new_event_loop()
    router = kind(folder, loop)
    router.links = {number: Link(f"x{number}", prefixes) for number, prefixes in PREFIXES.items()}
    with (
        patch.object(neighbours, "Neighbours", lambda *arguments: PaperNeighbours(router, *arguments)),
        patch.object(sightings, "read_links", lambda _: router.links),
        patch.object(routes, "inside_routes", lambda _: ROUTES),
        patch.object(last_machines, "request_saving_boot_rules"),
    ):
        try:
            yield router
        finally:
            loop.run_until_complete(loop.shutdown_default_executor())
            loop.close()
