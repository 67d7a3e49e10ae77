"""Queries that were on their way to the proxy and did not arrive, as the kernel has counted them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from dnsproxy.errors import Finding
from dnsproxy.firewall.settings import HOST_INTERFACE

# The command of a loss that may concern single pods.
ASK_FOR_POD: Final = "kubectl dnsproxy POD why NAME:PORT"


class Loss(NamedTuple):
    """The queries from one interface that are lost for one `cause`, and the `command` that lets them in."""

    interface: str
    transports: frozenset[str]
    versions: frozenset[int]
    cause: str
    command: str
    managed: bool = False  # pods or containers are behind the interface

    @property
    def problem(self) -> str:
        """The loss and its cause, as a sentence."""
        sender = "this host" if self.interface == HOST_INTERFACE else self.interface
        limits = ["IPv6"] if self.versions == {6} else []
        if "UDP" not in self.transports:
            limits.append("TCP")
        over = f" over {' and '.join(limits)}" if limits else ""
        return f"DNS queries from {sender}{over} do not reach the proxy: {self.cause}"

    def finding(self) -> Finding:
        """Return it as a finding."""
        return Finding("queries-lost", "critical", self.interface, str(self), self.command)

    def __str__(self) -> str:
        return f"{self.problem}. To fix it, run: {self.command}"


@dataclass
class Arrivals:
    """The numbers of queries that were `sent` to the proxy and that were `lost`, and the current losses."""

    sent: int = 0
    lost: int = 0
    losses: list[Loss] = field(default_factory=list)

    def by_interface(self) -> dict[str, str]:
        """Return a sentence for each interface whose queries are lost."""
        return {loss.interface: loss.problem for loss in self.losses}
