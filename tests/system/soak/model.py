"""What exists in the world, and what each client must see of it."""

from __future__ import annotations

from contextlib import contextmanager
from typing import NamedTuple

from helpers.policies.huge_policies import DESTINATIONS, HUGE

VERSIONS = (4, 6)
COLOURS = ("red", "green", "blue")  # the services that policies gain and lose
SERVICES = (*COLOURS, "granted", "forbidden", "long")
LONG_PORT, CLOSED_PORT = 22, 80
FRESH_ADDRESSES = 750
LEASE, GRACE = 5, 12  # seconds
PROGRAMS = ("sleeper", "poller", "mover")  # see programs.py
MOVING_ZONE, MOVING_SERVER = "mover.red.test", ("192.0.2.53", 5353)
MOVED_TO = {4: "198.51.100.99", 6: "2001:db8:1::99"}  # no program ever gets these


class Target(NamedTuple):
    """A destination. If it has a name, clients ask for that first."""

    address: str
    port: int
    name: str = ""

    @property
    def version(self):
        return 6 if ":" in self.address else 4

    @property
    def service(self):
        return self.name.split(".")[-2]


def _address(number, version):
    return f"198.51.{100 + number // 256}.{number % 256}" if version == 4 else f"2001:db8:1::{number:x}"


def _port(service):
    return LONG_PORT if service == "long" else 443


def service_target(service, version):
    return Target(_address(1 + SERVICES.index(service), version), _port(service), f"www.{service}.test")


def fresh_target(label, number, version):
    """Return a name of the service "fresh", which has one for any label."""
    number %= FRESH_ADDRESSES
    return Target(_address(256 + number, version), 443, f"{label}.n{number}.fresh.test")


def once_target(program, version, label="www"):
    """Return the name of a program that looks it up only once."""
    return Target(_address(50 + PROGRAMS.index(program), version), 443, f"{label}.{program}.red.test")


NAMED = [service_target(service, version) for service in SERVICES for version in VERSIONS]
RECORDS = NAMED + [
    fresh_target("*", number, version) for number in range(FRESH_ADDRESSES) for version in VERSIONS
]
RECORDS += [once_target(program, version) for program in PROGRAMS for version in VERSIONS]
TARGETS = [
    *(target for target in NAMED if target.service != "long"),
    *(Target(service_target("red", version).address, CLOSED_PORT) for version in VERSIONS),
    *(Target(*destination) for destination in DESTINATIONS),
]


class Access(NamedTuple):
    """What one machine may reach. The default is that of a machine without an endpoint."""

    services: tuple[str, ...] = ()
    huge: str | None = None
    granted: bool = False

    def allows(self, target):
        if target.name:
            return target.service in self.services or (self.granted and target.service == "granted")
        return self.huge is not None and (target.address, target.port) in HUGE[self.huge].opened

    def entries(self):
        """Return the `allow` list of its policy."""
        names = [f"**.{service}.test:{_port(service)}/TCP" for service in self.services]
        return names + (HUGE[self.huge].entries if self.huge else [])


BYSTANDER = Access((*COLOURS, "granted", "long", "fresh"))


class Timeline:
    """A value that one thread changes and others watch. During a change, the old and the new one may hold."""

    def __init__(self, value):
        self.value = value
        self._periods = [{value}]

    @contextmanager
    def changing(self, value):
        self._periods.append({self.value, value})
        yield
        self.value = value
        self._periods.append({value})

    @contextmanager
    def perhaps(self, value):
        """Let another value hold too, during the body only."""
        self._periods.append({self.value, value})
        yield
        self._periods.append({self.value})

    def watch(self):
        """Return a function that gives all values which may have held from now until it is called."""
        first = len(self._periods) - 1
        return lambda: set().union(*self._periods[first:])
