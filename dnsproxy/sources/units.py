"""What this host knows of the units and users that documents list: their slices, and their ways around us."""

from __future__ import annotations

import asyncio
import os
import pwd
import re
import shlex
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem
from dnsproxy.linux import cgroups, nss, systemd
from dnsproxy.rules.endpoints import Caveat, EndpointTable
from dnsproxy.rules.units import (
    UNKNOWN_USER_FIX,
    User,
    gate_name,
    slice_name,
    slice_path,
    stood_for,
    template_of,
    user_id,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence

    from dnsproxy.config import Config
    from dnsproxy.linux.systemd import Properties
    from dnsproxy.rules.endpoints import Endpoint

POLL: Final = 2.0  # seconds between two looks at the control groups
RECHECK: Final = 30.0  # seconds after which systemd is asked again although no unit has started or stopped

RESOLVED_FOLDER: Final = Path("/run/systemd/resolve")
NSCD_FOLDER: Final = Path("/run/nscd")
_SYSTEM_BUS: Final = Path("/run/dbus/system_bus_socket")  # At boot, the daemon starts before it exists.

_PROPERTIES: Final = (
    "LoadState", "Slice", "Requires", "PAMName", "TriggeredBy", "TemporaryFileSystem", "InaccessiblePaths",
    "ExecStart", "ConsistsOf",
)  # fmt: skip
_LOCAL_SOCKET: Final = re.compile(r"[/@]|.*\((Netlink|FIFO|Special|MessageQueue)\)$")


def unusable(config: Config, endpoints: EndpointTable, daemon_user: int | None = None) -> list[Problem]:
    """Return an error for each endpoint whose units or users this daemon could not restrict."""
    if not endpoints.local:
        return []
    reason = cgroups.unsupported()
    if not config.firewall.governs:
        reason = "set `firewall: {units: true}` in the settings, and restart the daemon"
    problems = []
    for endpoint in endpoints.local:
        own = [user.name for user in endpoint.users if daemon_user is not None and user.uid == daemon_user]
        if reason:
            message = f"cannot restrict the units and users of {endpoint.key}: {reason}"
        elif own and not config.firewall.host:  # With that, the daemon is exempt by its control group.
            message = (
                f"cannot restrict the user {own[0]} of {endpoint.key}, because the daemon runs as that user: "
                "give the daemon a user of its own"
            )
        else:
            continue
        problems.append(Problem(endpoint.file, 0, 0, "", message))
    return problems


def unknown_users(endpoints: EndpointTable) -> list[Problem]:
    """Return an error for each listed user that this host does not know. The daemon runs in spite of them."""
    problems = []
    for endpoint in endpoints.local:
        for name in _unknown_names(endpoint):
            message = f"unknown user {name!r} in {endpoint.key}: {UNKNOWN_USER_FIX}"
            problems.append(Problem(endpoint.file, 0, 0, "", message))
    return problems


def _unknown_names(endpoint: Endpoint) -> list[str]:
    return [user.name for user in endpoint.users if user.uid is None]


class LocalEndpoints:
    """Gives the endpoints with units or users the numbers of their slices and users, and their caveats."""

    def __init__(self) -> None:
        self._uids: Mapping[str, int | None] = {}  # by the names in the documents
        self._caveats: Mapping[str, Caveat] = {}
        self._completed: dict[Endpoint, Endpoint] = {}  # by the endpoint as its document has it
        self._has_news = asyncio.Event()
        self._examined: object = None  # the state of the machine in which the caveats were found
        self._examining = asyncio.Lock()

    def complete(self, table: EndpointTable) -> EndpointTable:
        """Return the same endpoints as they are now. Unchanged ones stay the same objects."""
        former, self._completed = self._completed, {}
        for endpoint in table.local:
            present, known = self._present(endpoint), former.get(endpoint)
            self._completed[endpoint] = known if known and _is_same(known, present) else present
        if self._completed != former:
            self._has_news.set()
        if not self._completed:
            return table
        return EndpointTable([self._completed.get(each, each) for each in table.endpoints], table.host)

    def _present(self, endpoint: Endpoint) -> Endpoint:
        number = cgroups.number(slice_path(endpoint.key)) if endpoint.units else 0
        return replace(
            endpoint, users=self._users(endpoint), cgroup=number, caveat=self._caveats.get(endpoint.key)
        )

    def _users(self, endpoint: Endpoint) -> tuple[User, ...]:
        return tuple(User(name, self._uids.get(name, uid)) for name, uid in endpoint.users)

    def are_outdated(self) -> bool:
        """Tell whether `complete` would change an endpoint now."""
        return not all(_is_same(known, self._present(known)) for known in self._completed.values())

    async def examine(self, *, anew: bool = False) -> None:
        """Find the caveats of all endpoints, if they may have changed, or in any case with `anew`."""
        async with self._examining:
            endpoints = list(self._completed)
            running = await asyncio.to_thread(_running, endpoints)
            self._uids = await asyncio.to_thread(self._look_up_users, endpoints)
            helpers = _shared_resolvers(), os.access(_SYSTEM_BUS, os.F_OK)
            state = endpoints, running, self._uids, helpers, time.monotonic() // RECHECK
            if anew or state != self._examined:
                present = [self._present(endpoint) for endpoint in endpoints]
                self._caveats = await asyncio.to_thread(_caveats_by_key, present)
                self._examined = state

    def _look_up_users(self, endpoints: Sequence[Endpoint]) -> dict[str, int | None]:
        uids = {}
        for endpoint in endpoints:
            for user in self._users(endpoint):
                uids[user.name] = _present_id(user)
        return uids

    async def follow(self, refresh: Callable[[], Awaitable[None]]) -> None:
        """Call `refresh` whenever the endpoints may be outdated."""
        while True:
            self._has_news.clear()
            await refresh()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._has_news.wait(), POLL if self._completed else None)


def _is_same(known: Endpoint, present: Endpoint) -> bool:
    return (known.users, known.cgroup, known.caveat) == (present.users, present.cgroup, present.caveat)


def _present_id(user: User) -> int | None:
    """Look the ID of a user up again. This blocks."""
    with suppress(ValueError):
        return user_id(user.name)
    if user.uid is None:
        return None
    # Its programs may still run, and a directory server may just be down. So it keeps its last ID, unless
    # that has gone to somebody else.
    try:
        pwd.getpwuid(user.uid)
    except KeyError:
        return user.uid
    return None


def _caveats_by_key(endpoints: Sequence[Endpoint]) -> dict[str, Caveat]:
    """Return one caveat for each endpoint that has any, with all its problems and fixes. This blocks."""
    joined = {}
    for endpoint in endpoints:
        if found := caveats(endpoint):
            problems = dict.fromkeys(caveat.problem for caveat in found)
            fixes = dict.fromkeys(caveat.fix for caveat in found)
            has_gap = any(caveat.gap for caveat in found)
            joined[endpoint.key] = Caveat(", and ".join(problems), "; ".join(fixes), gap=has_gap)
    return joined


def caveats(endpoint: Endpoint) -> list[Caveat]:
    """Return the ways in which the units and users of an endpoint get around its policy. This blocks."""
    resolvers = _shared_resolvers()
    running = _running([endpoint])
    found: list[Caveat] = []
    for unit in endpoint.units:
        found += _of_unit(endpoint.key, unit, running, resolvers)
    for name in _unknown_names(endpoint):
        found.append(Caveat(f"lists the unknown user {name!r}", UNKNOWN_USER_FIX, gap=True))
    if endpoint.users:
        found += _of_users(endpoint.users[0].name, resolvers)
    return found


def _of_users(name: str, resolvers: Sequence[Path]) -> Iterator[Caveat]:
    set_up = f"run `dnsproxy init user {shlex.quote(name)}`, and the steps that it prints"
    if RESOLVED_FOLDER in resolvers:
        problem = "has users whose lookups go through nss-resolve, around the proxy"
        yield Caveat(problem, f"to take `resolve` out of {nss.NSSWITCH}, {set_up}", gap=True)
    if NSCD_FOLDER in resolvers:
        problem = "has users whose lookups go through nscd, around the proxy"
        yield Caveat(problem, f"to turn off the cache of hosts in {nss.NSCD_SETTINGS}, {set_up}", gap=True)


def _running(endpoints: Sequence[Endpoint]) -> dict[str, str]:
    """Return the control group of each running service that is among the units of these endpoints."""
    listed = {unit for endpoint in endpoints for unit in endpoint.units}
    services = cgroups.running_services() if listed else ()
    return {name: group for name, group in services if name in listed or template_of(name) in listed}


def _shared_resolvers() -> list[Path]:
    """Return the folders with the sockets through which the C library lets another process look names up."""
    helpers, found = nss.inspect(), []
    if helpers.resolve and RESOLVED_FOLDER.exists():
        found.append(RESOLVED_FOLDER)
    if helpers.nscd and (NSCD_FOLDER / "socket").exists():
        found.append(NSCD_FOLDER)
    return found


def _of_unit(key: str, unit: str, running: Mapping[str, str], resolvers: Sequence[Path]) -> Iterator[Caveat]:
    set_up = f"run `dnsproxy init unit {unit}`, and the steps that it prints"
    # systemd shows no template, but it shows any instance of one.
    shown = systemd.show(unit.replace("@.service", "@dnsproxy.service"), _PROPERTIES)
    if not shown and systemd.is_running():
        # D-Bus turns away the temporary user of DynamicUser=, so `init unit` gives the daemon a lasting one.
        problem = "is not checked for ways around its policy, because systemd does not answer over D-Bus"
        yield Caveat(problem, f"make sure that dbus runs, stop the daemon, {set_up}")
    if shown.get("LoadState") == ["not-found"]:
        yield Caveat(f"lists {unit}, which is not installed", "install it, or remove it from `units`")
        return
    if parts := " ".join(stood_for(shown.get("ExecStart", ()), _words(shown, "ConsistsOf"))):
        problem = f"lists {unit}, which runs no program and only stands for {parts}"
        yield Caveat(problem, f"replace it in `units`, and run `dnsproxy init unit {parts}`", gap=True)
        return
    is_gated = slice_name(key) in shown.get("Slice", ()) and gate_name(key) in _words(shown, "Requires")
    outside = [
        name
        for name, group in running.items()
        if unit in (name, template_of(name)) and not group.startswith(f"{slice_path(key)}/")
    ]
    if outside:
        fix = f"run `systemctl restart {' '.join(outside)}`" if is_gated else set_up
        yield Caveat(f"has {', '.join(outside)} running outside {slice_name(key)}", fix, gap=True)
    elif shown and not is_gated and shown.get("LoadState") != ["masked"]:
        yield Caveat(f"has {unit}, which would start without its slice or its gate", set_up, gap=True)
    if _words(shown, "PAMName"):
        problem = f"has {unit}, which PAMName= moves out of its slice"
        yield Caveat(problem, "remove that setting, or list its user under `users` instead", gap=True)
    if shown and is_gated:
        for name in _loose_sockets(key, unit, shown):
            yield Caveat(f"has {unit}, which gets a socket from {name} outside its slice", set_up, gap=True)
        for folder in resolvers:
            if not _hides(shown, folder):
                resolver = "nscd" if folder == NSCD_FOLDER else "nss-resolve"
                yield Caveat(
                    f"has {unit}, whose lookups go through {resolver}, around the proxy", set_up, gap=True
                )


def _words(shown: Properties, name: str) -> list[str]:
    return " ".join(shown.get(name, ())).split()


def _loose_sockets(key: str, unit: str, shown: Properties) -> Iterator[str]:
    """Yield the socket units that make IP sockets for a service in another slice."""
    names = [name for name in _words(shown, "TriggeredBy") if name.endswith(".socket")]
    if "@" in unit:  # A socket with Accept=yes starts instances, and is no trigger of the template.
        names.append(f"{unit.partition('@')[0]}.socket")
    for name in dict.fromkeys(names):
        socket = systemd.show(name, ("Slice", "Listen"))
        has_ip = any(not _LOCAL_SOCKET.match(address) for address in socket.get("Listen", ()) if address)
        if has_ip and slice_name(key) not in socket.get("Slice", ()):
            yield name


def _hides(shown: Properties, folder: Path) -> bool:
    """Tell whether a service cannot see the content of a folder."""
    entries = *_words(shown, "TemporaryFileSystem"), *_words(shown, "InaccessiblePaths")
    return any(folder.is_relative_to(entry.lstrip("-+").partition(":")[0]) for entry in entries)
