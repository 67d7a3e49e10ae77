"""Which endpoints a grant reaches, beside or instead of the one whose key it has.

    for a machine     the endpoint that has this machine alone (rules/singling.py)
    for an endpoint   that one, and the machines that are singled out from it
    for a file        all restricted machines that get the short file, in whatever endpoint

A timed audit and a grant of `*` free their clients, so they are never for a file. Nor do they reach a machine
that was singled out before they began. But one that is singled out later keeps them, like all else it had.

For example, runners.yaml lists 10.1.0.5 and 10.1.0.6, and gpu.yaml lists the latter too, which is therefore
in the endpoint `gpu`. A name that is granted to `runners` holds for both. An audit holds only for the first.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.rules.clients import as_text, from_text
from dnsproxy.rules.default_sets import default_sets
from dnsproxy.rules.singling import has_proved_to_be_two, is_one_machine, mac_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.statements import Statement


class Reach(NamedTuple):
    """Whom a grant is for. Clients are texts. Without a `machine` or a `file`, it is for its endpoint."""

    machine: str = ""
    file: str = ""  # the name of a short file
    listed: tuple[str, ...] = ()  # the clients of that file at the time; the grant ends with the last of them
    left_out: tuple[str, ...] = ()  # the machines that were singled out before a grant that frees
    fills_sets: bool = False  # It is an audit under the user's own rules, which admit only by their sets.
    mac: str = ""  # It has led to the address in `machine`. The grant ends when that address has another one.

    @classmethod
    def of_file(cls, file: Statement) -> Reach:
        """Return the reach of a grant for a short file."""
        assert file.clients is not None
        return cls(file=file.name, listed=tuple(map(as_text, file.clients.machines)))


def frees(name: str) -> bool:
    """Tell whether the name of a grant is that of an audit, or stands for every name."""
    return name != "." and not name.strip("*.")


def short_files(stated: Iterable[Statement]) -> dict[str, Statement]:
    """Return the policies in short form that list machines, by their names."""
    return {each.name: each for each in stated if each.clients and each.clients.machines}


def reached_by_file(policy: Policy, endpoints: Iterable[Endpoint], file: Statement) -> list[Endpoint]:
    """Return the endpoints of a short file, and the other restricted ones that get it, but not the host."""
    return [
        each
        for each in endpoints
        if policy.gives_whole(file, each)
        and (each.short_file == file.name or (policy.selection(each).is_enforced and not each.is_host))
    ]


class Receivers:
    """Finds the endpoints for each `Reach` in some rules. `stated` are the policies as they are written.

    `neighbours` has the MAC address of each packed address. Its owner changes it.
    """

    def __init__(
        self,
        endpoints: EndpointTable,
        policy: Policy,
        stated: Iterable[Statement],
        neighbours: Mapping[bytes, bytes],
    ) -> None:
        self._endpoints, self._policy, self._neighbours = endpoints, policy, neighbours
        self._files = short_files(stated)
        self._by_origin: dict[str, list[Endpoint]] = {}
        for endpoint in endpoints.endpoints:
            if endpoint.origin:
                self._by_origin.setdefault(endpoint.origin, []).append(endpoint)

    def keys(self, key: str, reach: Reach) -> list[str]:
        """Return the keys of the endpoints that get a grant which has a key."""
        if file := self._files.get(reach.file):
            return [each.key for each in reached_by_file(self._policy, self._endpoints.endpoints, file)]
        machines = self.machines_of(key)
        return [key, *(own for machine, own in machines.items() if machine not in reach.left_out)]

    def sets_of_file(self, key: str, reach: Reach) -> tuple[str, ...]:
        """Return the user's sets that a grant for a file fills for an endpoint."""
        file = self._files.get(reach.file)
        return default_sets(self._policy, self._endpoints.claims[key], file).names if file else ()

    def machines_of(self, key: str) -> dict[str, str]:
        """Return the machines that are singled out from an endpoint, each with the key of its own."""
        return {as_text(each.machine): each.key for each in self._by_origin.get(key, ()) if each.machine}

    def present_key(self, key: str, reach: Reach) -> str | None:
        """Return the key that a grant for a machine or a file has now, or None if its clients are gone."""
        if reach.machine:
            return self.key_of_machine(reach)
        file = self._files.get(reach.file)
        return key if file and not set(reach.listed).isdisjoint(Reach.of_file(file).listed) else None

    def key_of_machine(self, reach: Reach) -> str | None:
        """Return the key of the endpoint that has the machine of a grant and no other, if there is one."""
        machine = from_text(reach.machine)
        if reach.mac and mac_of(machine, self._neighbours).hex(":") not in ("", reach.mac):
            return None
        owner = self._endpoints.claims.get(machine)
        # A container may have got the address, or the machine may have no endpoint any more.
        if owner is None or owner.managed or owner.is_host:
            return None
        return (
            owner.key if is_one_machine(owner) and not has_proved_to_be_two(owner, self._neighbours) else None
        )
