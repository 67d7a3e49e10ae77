"""Finds the learned ports that are only guesses.

The firewall sees addresses, and no names. So a name gets every port that was used or open at its address,
even if another name with that address is the one that needs it.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from dnsproxy.rules import icmp
from dnsproxy.rules.ports import PING

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from dnsproxy.explain.learn.learn import Observation, Ports


class PortGuesses:
    """Tells which ports of an entry were only seen at addresses that it shares with other names."""

    def __init__(self, record: Iterable[Observation]) -> None:
        # By name and port number: the names that the address had, for each connection to that port.
        self._connections: defaultdict[tuple[str, str], list[tuple[str, ...]]] = defaultdict(list)
        self._opened_by_others: set[tuple[str, str]] = set()
        for seen in record:
            for name in seen.names:
                self._opened_by_others.update((name, _number(port)) for port in seen.open_ports)
                if seen.port is not None:
                    number = PING if seen.port in icmp.PINGS else str(seen.port[1])
                    self._connections[name, number].append(seen.names)

    def about(self, names: Collection[str], ports: Ports) -> str:
        """Return the part of the comment that names the guesses, for an entry that stands for some names."""
        numbers = dict.fromkeys(map(_number, ports or ()))
        guesses = [number for number in numbers if self._is_guess(set(names), number)]
        if not guesses:
            return ""
        *others, last = guesses
        if others:
            subject = f"ports {', '.join(others)} and {last} are guesses"
        else:
            subject = "ping is a guess" if last == PING else f"port {last} is a guess"
        return f"; {subject}, since another name has the same address"

    def _is_guess(self, names: set[str], number: str) -> bool:
        is_shared = False
        for name in names:
            is_shared |= (name, number) in self._opened_by_others
            for names_of_address in self._connections.get((name, number), ()):
                if names.issuperset(names_of_address):
                    return False  # Whichever name this connection was for, the entry has it.
                is_shared = True
        return is_shared


def _number(port: str) -> str:
    return port.partition("/")[0]
