"""What is in force while the engine has never been listed: at a first boot, or after the state was lost.

The daemon cannot wait for the engine, which starts after it. So it judges by the links of this host, and by
the firewall that it finds in the kernel. No container gets more than it had.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.linux import interfaces
from dnsproxy.rules.endpoints import ManagedInterface, OtherPorts
from dnsproxy.sources.docker import networks
from dnsproxy.sources.docker.objects import GATEWAY_NETWORK, Inventory
from dnsproxy.sources.source import Contribution

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from dnsproxy.config import DockerSection
    from dnsproxy.linux.veths import Veth
    from dnsproxy.sources.source import FormerFirewall

FREE: Final = "containers are not restricted until the engine responds"


def usual_bridges(settings: DockerSection, here: networks.Host) -> list[str]:
    """Return the patterns for the bridges of either engine."""
    of_docker = networks.bridges(Inventory(), here)
    of_podman = networks.bridges(Inventory(podman=True), here)
    return list(dict.fromkeys(("docker0", GATEWAY_NETWORK, *of_docker, *of_podman, *settings.interfaces)))


class Unlisted:
    """The containers as far as the kernel shows them. `are_running` tells whether there are any."""

    def __init__(
        self, settings: DockerSection, here: networks.Host, links: Sequence[Veth], former: FormerFirewall
    ) -> None:
        self._holds = settings.unknown == "hold"
        self._former = former
        self._bridges = usual_bridges(settings, here)
        # These bridges have containers that the firewall of an earlier process knew.
        self._governed = sorted(
            {link.master for link in links if link.master and link.addresses & former.addresses}
        )
        self.are_running = bool(self._governed) or any(
            interfaces.matches(link.master, self._bridges) for link in links
        )

    def contribution(self) -> Contribution:
        """Return the bridges, behind which every sender is unknown."""
        if self._governed:
            # Their policies are lost. They are no new containers, so `docker.unknown` must not free them.
            return _behind(dict.fromkeys((*self._bridges, *self._governed)), hold=True)
        if self.are_running and not self._former.had_sources:
            # At the first start, a wrong `docker.host` must not cut off containers that were always free.
            return Contribution(gaps=(FREE,))
        return _behind(self._bridges, hold=self._holds)


def _behind(bridges: Iterable[str], *, hold: bool) -> Contribution:
    # No veth is known to be another program's. A bridge with a name of its own may get other ports yet.
    managed = tuple(
        ManagedInterface(name, hold, others=OtherPorts(bridges=frozenset([name]))) for name in bridges
    )
    return Contribution(interfaces=managed, gaps=() if hold else (FREE,))
