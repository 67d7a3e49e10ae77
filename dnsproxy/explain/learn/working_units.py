"""The services that may do the work of one whose audit has recorded nothing."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Final

from dnsproxy.linux import systemd

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.rules.endpoints import Endpoint, EndpointTable

# systemd knows of no relation between these.
KNOWN_WORKERS: Final = {"unattended-upgrades.service": ("apt-daily.service", "apt-daily-upgrade.service")}


def warnings(endpoint: Endpoint, table: EndpointTable) -> Iterator[str]:
    """Yield lines about the related services of an endpoint that belong to no endpoint themselves."""
    related = {other for unit in endpoint.units for other in _related(unit)}
    free = sorted(unit for unit in related if unit.endswith(".service") and table.of_unit(unit) is None)
    if free:
        yield f"Its work may be done by {', '.join(free)}, outside of this policy. To audit that too:"
        yield f"  dnsproxy init unit {shlex.join(free)}"
    elif endpoint.units:
        yield "If a timer or cron does its work, that stays unrestricted: see `systemctl list-timers`."


def _related(unit: str) -> Iterator[str]:
    """Yield the parts of a service, its instances, and what the timers that are named after it start."""
    yield from KNOWN_WORKERS.get(unit, ())
    stem = unit.removesuffix(".service").partition("@")[0]
    for pattern, name in (unit, "ConsistsOf"), (f"{stem}@*.service", "Id"), (f"{stem}-*.timer", "Triggers"):
        for value in systemd.show(pattern, [name]).get(name, ()):
            yield from value.split()
