"""A random life of a router with two links and a tunnel, and a model of the policies that its machines get.

Nothing here uses the package. A machine with the number 5 on link 1 has 10.1.0.5 and fd00:1::5.
"""

import json
import random
import re
from dataclasses import dataclass, field, replace
from ipaddress import ip_network
from itertools import product

NAMES = ["a.test", "b.test", "c.test"]
LINKS, TUNNEL = (1, 2), 3


@dataclass
class Machine:
    name: str
    link: int
    number: int
    mac: str | None  # None in the tunnel, and behind the repeater, where no file may list it
    is_on: bool = True
    other_end: "Machine | None" = field(default=None, repr=False)  # the same machine on a second link

    def address(self, version=4):
        return f"10.{self.link}.0.{self.number}" if version == 4 else f"fd00:{self.link}::{self.number:x}"


@dataclass(eq=False)
class Listing:
    """A short file, or an Endpoint with the one long policy that selects it. `rules` may then be empty."""

    clients: list[str]
    rules: dict
    is_endpoint: bool = False


@dataclass
class Gift:
    """A granted or saved name. It is for a `file`, or for the `machine` that had an `address` at the time."""

    name: str
    is_saved: bool
    file: Listing | None = None
    machine: Machine | None = None
    address: str = ""

    def may_end_by(self, machine):
        return not self.is_saved and machine is not self.machine and machine.address() == self.address


# -- the model


def lists(listing, network):
    networks = (ip_network(each) for each in listing.clients if "." in each)
    return [each.prefixlen for each in networks if ip_network(network).subnet_of(each)]


def endpoint_of(listings, network):
    around = [each for each in listings if each.is_endpoint and lists(each, network)]
    return sorted(around, key=lambda each: max(lists(each, network)))[-1:]


def enforces(listing):
    return "allow" in listing.rules and listing.rules["mode"] == "enforce"


def policies_of(machine, listings):
    """Return the listings that apply to a machine in full, and those that only restrict it."""
    files = [each for each in listings if not each.is_endpoint]
    if machine == "host":
        return [each for each in files if "host" in each.clients], []
    by_mac = [each for each in listings if machine.mac in each.clients]
    has_endpoint = any(each.is_endpoint for each in by_mac)

    def around(network):
        found = by_mac + [each for each in files if lists(each, network)]
        return found if has_endpoint else found + endpoint_of(listings, network)

    ends = [machine, machine.other_end] if machine.other_end else [machine]
    at_addresses = [each for end in ends for each in around(end.address())]
    if any(map(enforces, by_mac)):
        return [each for end in ends for each in around(f"10.{end.link}.0.0/24")], at_addresses
    return at_addresses, []


def may_resolve(machine, listings, name):
    whole, restricting = policies_of(machine, listings)
    enforced = [each for each in whole + restricting if each.rules.get("mode") == "enforce"]
    if any(name in each.rules.get("deny", ()) for each in enforced):
        return False
    return not any(map(enforces, whole)) or any(name in each.rules.get("allow", ()) for each in whole)


def is_restricted(machine, listings):
    return any(map(enforces, policies_of(machine, listings)[0]))


def has_gift(machine, listings, gift):
    """Tell whether a restricted machine has a name. None where that depends on how the machine is known."""
    if gift.file is not None:
        return any(each is gift.file for each in policies_of(machine, listings)[0])
    is_same, is_at_address = machine is gift.machine, machine.address() == gift.address
    return is_same if is_same == is_at_address else None


def is_freed_by(file, machine, listings):
    """Tell whether the audit of a file frees a restricted machine. None where its endpoint's name decides."""
    whole, restricting = policies_of(machine, listings)
    if file not in whole + restricting:
        return False
    if machine.mac in file.clients:
        return None
    own = max(lists(file, machine.address()))
    others = [each for each in listings if each is not file]
    rivals = [length for each in others for length in lists(each, machine.address())]
    if any(machine.mac in each.clients for each in others) or max(rivals) > own:
        return False  # It is like a camera with a file of its own.
    networks = [each for each in file.clients if "." in each]
    # If different listings are around its clients, the file has parts, and only one of them has its name.
    is_plain = all(len({bool(lists(each, network)) for network in networks}) == 1 for each in others)
    return True if is_plain and max(rivals) < own else None


# -- the walk


def endpoint_document(name, clients):
    macs = [each for each in clients if each.startswith("02:")]
    spec = {"macs": macs} if macs else {"addresses": clients}
    metadata = {"name": name, "labels": {"app": name}}
    return {"apiVersion": "dnsproxy/v1", "kind": "Endpoint", "metadata": metadata, "spec": spec}


def policy_document(name, rules):
    spec = {"endpointSelector": {"matchLabels": {"app": name}}, **rules}
    return {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "metadata": {"name": name}, "spec": spec}


@dataclass
class Walk:
    """Chooses steps, and takes them with a `router`, which is the real one or has the same methods."""

    seed: int
    machines: list[Machine] = field(init=False)
    listings: dict[str, Listing] = field(init=False)

    def __post_init__(self):
        self.rolls = random.Random(self.seed)
        self.machines = [
            Machine("tv", 1, 5, "02:00:00:00:00:05"),
            Machine("pc", 1, 20, "02:00:00:00:00:06"),
            Machine("phone", 2, 6, "02:00:00:00:00:07", is_on=False),
            Machine("left", 2, 7, None),
            Machine("right", 2, 30, None),
            Machine("peer", TUNNEL, 2, None),
        ]
        self.listings = {"everybody": Listing(["0.0.0.0/0", "::/0"], {}, is_endpoint=True)}
        self.added = set()  # the names of the Endpoints that no file has
        self.new_names = (f"n{number}.test" for number in range(1000))
        self.saved = []  # the names that were saved
        self.granted = []
        self.gifts = []  # those since the last edit
        self.steps = []
        self.refused = {}  # who was really refused each name of `check_why`, and at which address

    def files(self):
        """Return the texts of the policy files by their names."""
        texts = {}
        for name, listing in self.listings.items():
            if not listing.is_endpoint:
                documents = [{"clients": listing.clients, **listing.rules}]
            else:
                documents = [] if name in self.added else [endpoint_document(name, listing.clients)]
                documents += [policy_document(name, listing.rules)] if listing.rules else []
            if documents:
                texts[f"{name}.yaml"] = "\n---\n".join(map(json.dumps, documents))
        return texts

    def _clients(self):
        machine, link = self.rolls.choice(self.machines), self.rolls.choice([*LINKS, TUNNEL])
        network = f"10.{link}.0.0/24"
        choices = [
            [machine.address()],
            [machine.address(), machine.address(6)],
            [network],
            [f"10.{link}.0.0/29"],
        ]
        choices.append([network, f"fd00:{link}::/64"])
        return self.rolls.choice(choices + [[machine.mac]] * 3 * bool(machine.mac))

    def _rules(self):
        names = self.rolls.sample(NAMES, self.rolls.randint(1, 2))
        mode = self.rolls.choice(["enforce"] * 4 + ["audit"])
        return {self.rolls.choice(["allow", "allow", "deny"]): names, "mode": mode}

    def write_file(self, router):
        clients = [each for _ in range(self.rolls.choice([1, 1, 2, 3])) for each in self._clients()]
        clients += ["host"] * (self.rolls.random() < 0.2)
        self.listings[f"file{self.rolls.randrange(5)}"] = Listing(list(dict.fromkeys(clients)), self._rules())
        self._edit(router)

    def write_endpoint(self, router):
        name, clients = f"device{self.rolls.randrange(3)}", self._clients()
        taken = {
            each for listing in self.listings.values() if listing.is_endpoint for each in listing.clients
        }
        if name in self.listings or taken.intersection(clients):
            return
        self.listings[name] = Listing(clients, self.rolls.choice([{}, self._rules()]), is_endpoint=True)
        if self.rolls.random() < 0.4:
            self.added.add(name)
            router.add(name, clients)
        self._edit(router)

    def remove(self, router):
        name = self.rolls.choice(sorted(self.listings))
        if name != "everybody":
            del self.listings[name]
            self._edit(router)
        if name in self.added:
            self.added.remove(name)
            router.remove(name)

    def _edit(self, router):
        """Write the files. The saved ones go, since they would outlast the policies of the model."""
        for path in router.policies.glob("allowed_*"):
            path.unlink()
        self.gifts = []
        router.edit(self.files())

    def reorder(self, router):
        router.edit(self.files())  # This takes out a name that was saved in one of them.
        self.gifts = [gift for gift in self.gifts if not gift.is_saved]
        before = router.endpoints(), self._further_names(router, self.saved + self.granted)
        for listing in self.listings.values():
            self.rolls.shuffle(listing.clients)
        router.edit(self.files())
        assert (router.endpoints(), self._further_names(router, self.saved + self.granted)) == before

    def restart(self, router):
        before = router.endpoints(), self._further_names(router, self.saved + self.granted)
        router.restart()
        assert (router.endpoints(), self._further_names(router, self.saved + self.granted)) == before

    def move(self, router):
        machine = self.rolls.choice(self.machines[:3])
        link, number = self.rolls.choice(LINKS), self.rolls.choice([3, 4, 5, 6, 20, 21])
        if any((each.link, each.number) == (link, number) for each in self.machines):
            return
        before = self._further_names(router, self.saved + self.granted, apart_from=machine)
        machine.link, machine.number, machine.is_on = link, number, True
        # A grant may end when another machine takes its address, and does not return with its own.
        self.gifts = [each for each in self.gifts if not each.may_end_by(machine)]
        router.place(machine)
        router.await_result(self.check)
        assert self._further_names(router, self.saved + self.granted, apart_from=machine) == before

    def join_trunk(self, router):
        """Put a machine on the other link too, and take it from there again."""
        machine = self._listed_by_mac()
        machine.other_end = other = self._on_other_link(machine, f"{machine.name}-trunk")
        router.plug(other)
        router.await_result(self.check)
        for name in NAMES:
            assert router.resolves(other, 4, name) == may_resolve(machine, self.listings.values(), name)
        router.unplug(other)
        machine.other_end = None
        # It leaves without a sign. If both links give the same verdicts, no check would wait for that.
        router.await_departure(other)

    def return_quickly(self, router):
        """Visit the other link, and come back before any entry could fail. Nothing may lag behind."""
        machine = self._listed_by_mac()
        away = self._on_other_link(machine, machine.name)
        for former, now in (machine, away), (away, machine):
            router.unplug(former)
            router.plug(now)
            for name in NAMES:
                expected = may_resolve(now, self.listings.values(), name)
                assert router.resolves(now, 4, name) == expected, f"{now} and {name}"

    def travel(self, router, rounds):
        """Let machines use both links, under files that keep changing. One must be listed by MAC address."""
        changes = [self.write_file] * 3 + [self.write_endpoint, self.move, self.grant]
        for _ in range(rounds):
            for step in self.rolls.choice(changes), self.rolls.choice([self.join_trunk, self.return_quickly]):
                self._take_step(router, step)

    def _listed_by_mac(self):
        clients = {client for listing in self.listings.values() for client in listing.clients}
        return self.rolls.choice([each for each in self._present() if each.mac in clients])

    def _on_other_link(self, machine, name):
        (link,) = set(LINKS) - {machine.link}
        return replace(machine, name=name, link=link, number=self.rolls.choice([2, 40]))

    def save(self, router):
        self._allow(router, router.save, self.saved)

    def grant(self, router):
        self._allow(router, router.grant, self.granted)

    def _allow(self, router, command, given):
        if not (restricted := self._restricted()):
            return
        machine, gift = self.rolls.choice(restricted), Gift(next(self.new_names), given is self.saved)
        whole, _ = policies_of(machine, self.listings.values())
        files = [name for name, each in self.listings.items() if not each.is_endpoint and each in whole]
        if files and self.rolls.random() < 0.4:
            name = self.rolls.choice(files)
            gift.file = self.listings[name]
            assert command(name, gift.name)
        elif self._command_for(machine, lambda text: command(text, gift.name)):
            gift.machine, gift.address = machine, machine.address()
        given.append(gift.name)
        self.gifts.append(gift)

    def audit(self, router):
        if restricted := self._restricted():
            machine, name = self.rolls.choice(restricted), next(self.new_names)
            audited = [machine] if self._command_for(machine, router.audit) else []
            assert [each for each in restricted if router.resolves(each, 4, name)] == audited
            others = (each for each in restricted if each.mac and each not in audited)
            assert not any(router.resolves(each, 6, name) for each in others)
            router.end_audits()
            assert not router.resolves(machine, 4, name)

    def audit_file(self, router):
        listings, restricted = list(self.listings.values()), self._restricted()
        files = {name: each for name, each in self.listings.items() if not each.is_endpoint}
        expected = {
            name: [is_freed_by(each, m, listings) for m in restricted] for name, each in files.items()
        }
        if not (effective := [name for name, verdicts in expected.items() if True in verdicts]):
            return
        file, name = self.rolls.choice(effective), next(self.new_names)
        assert router.audit(file)
        for machine, is_freed in zip(restricted, expected[file], strict=True):
            assert is_freed in (None, router.resolves(machine, 4, name)), f"{machine} in the audit of {file}"
        router.end_audits()
        assert not any(router.resolves(machine, 4, name) for machine in restricted)

    def _command_for(self, machine, command):
        """Run a command with one of a machine's addresses. It may be refused only behind the repeater."""
        is_done = command(self.rolls.choice([machine.address(), machine.mac or machine.address()]))
        assert is_done or (machine.mac is None and machine.link != TUNNEL)
        return is_done

    def _restricted(self):
        return [each for each in self._present() if is_restricted(each, self.listings.values())]

    def _present(self):
        return [machine for machine in self.machines if machine.is_on]

    def _further_names(self, router, names, apart_from=None):
        machines = (each for each in self._present() if each is not apart_from)
        return {(each.name, name) for each in machines for name in names if router.resolves(each, 4, name)}

    def check(self, router):
        """Compare each verdict with the model."""
        listings, is_enforcing = list(self.listings.values()), router.is_enforcing()
        for name in NAMES:
            assert router.resolves("host", 4, name) == may_resolve("host", listings, name), name
        for machine in self._present():
            for name in NAMES:
                expected, what = may_resolve(machine, listings, name), f"{machine} and {name}"
                assert router.resolves(machine, 4, name) == expected, what
                for version in (4, 6) if is_enforcing or machine.mac else (4,):
                    assert expected or not router.resolves(machine, version, name), (
                        f"{what} over IPv{version}"
                    )
                    if is_restricted(machine, listings) and not expected:
                        assert not router.connects(machine, version, name), f"{what} over IPv{version}"
                if expected and machine.mac and not self._may_keep_network(machine):
                    assert router.resolves(machine, 6, name), f"{what} over IPv6"
        self._check_gifts(router)

    def _check_gifts(self, router):
        for machine, gift in product(self._restricted(), self.gifts):
            expected = has_gift(machine, self.listings.values(), gift)
            for version in (4, 6) if machine.mac else (4,):
                has_name = router.resolves(machine, version, gift.name)
                assert expected in (None, has_name), f"{machine} and {gift} over IPv{version}"

    def check_why(self, router):
        """Let each machine ask for a new name, and compare what is on record with what it was refused."""
        machines, number = self._present(), len(self.steps)
        for machine in machines:
            name = f"{machine.name}-{number}.why.test"
            if not router.answers(machine, 4, name):
                self.refused[name] = machine, machine.address()

        def names_in(text):
            return set(re.findall(r"\w+-\d+\.why\.test", text))

        for machine in machines:
            own = {name: address for name, (other, address) in self.refused.items() if other is machine}
            at_this_address = {name for name, address in own.items() if address == machine.address()}
            recorded = names_in(router.refusals(machine.address()))
            assert not at_this_address - recorded, f"{machine} lacks {at_this_address - recorded}"
            assert recorded <= own.keys(), f"{machine} has {recorded - own.keys()}"
            if machine is machines[number % len(machines)]:  # It takes longer, so the machines take turns.
                latest = {f"{machine.name}-{number}.why.test"} & own.keys()
                assert latest <= names_in(router.why(machine.address())) <= own.keys(), machine

    def _may_keep_network(self, machine):
        """A guess lifts no policy, so an Endpoint that refuses nothing has that of a wider one in IPv6."""
        whole, _ = policies_of(machine, self.listings.values())
        return not any(each.rules.get("mode") == "enforce" for each in whole) and any(
            each.is_endpoint and each.rules for each in self.listings.values()
        )

    def take(self, router, steps, *, with_why=False):
        """Take some steps, and check the result of each. Only a router that gets queries can tell `why`."""
        choices = [self.write_file] * 4 + [self.move] * 3 + [self.write_endpoint] * 2
        choices += [self.remove, self.reorder, self.restart, self.audit, *[self.save, self.grant] * 2]
        choices += [self.audit_file] * 2
        for _ in range(steps):
            self._take_step(router, self.rolls.choice(choices), with_why=with_why)

    def _take_step(self, router, step, *, with_why=False):
        self.steps.append(step.__name__)
        try:
            step(router)
            router.await_result(self.check)
            if with_why:
                self.check_why(router)
        except AssertionError as error:
            error.add_note("\n".join(map(str, [self.steps, *self.listings.items(), router.endpoints()])))
            raise
