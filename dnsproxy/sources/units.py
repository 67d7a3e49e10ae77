"""What this host knows of the units and users that documents list: their slices, and their ways around us.

The firewall knows the services of an endpoint by their systemd slice. Their *gate* is a unit that keeps them
from starting before the kernel has the rules for that slice. A *caveat* says why a policy may not work.
`shown` are the properties from `systemctl show`, and are empty if systemd does not answer.
"""

from __future__ import annotations

import asyncio
import os
import pwd
import re
import shlex
import time
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem
from dnsproxy.linux import cgroups, ip_filter, nss, resolved_copy, subuid, systemd
from dnsproxy.rules.endpoints import Caveat, EndpointTable
from dnsproxy.rules.units import (
    UNKNOWN_USER,
    UNKNOWN_USER_FIX,
    User,
    gate_name,
    slice_name,
    slice_path,
    stood_for,
    template_of,
    user_id,
)
from dnsproxy.sources import unit_work
from dnsproxy.sources.unit_work import Coverage, Remark
from dnsproxy.util import resolver_file
from dnsproxy.util.beat import until_beat

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence

    from dnsproxy.config import Config
    from dnsproxy.linux.systemd import Properties
    from dnsproxy.rules.endpoints import Endpoint

POLL: Final = 2.0  # seconds between two looks at the control groups
# Seconds after which systemd is asked again, although it has not reloaded and no unit has started or stopped.
# That takes two processes for each service.
RECHECK: Final = 600.0
RECHECK_CAVEATS: Final = 30.0  # the same, while something is wrong

RESOLVED_FOLDER: Final = resolved_copy.ORIGINAL
NSCD_FOLDER: Final = Path("/run/nscd")
_RESOLV_CONF: Final = Path("/etc/resolv.conf")
_SYSTEM_BUS: Final = Path("/run/dbus/system_bus_socket")  # At boot, the daemon starts before it exists.

_PROPERTIES: Final = (
    "LoadState", "Slice", "Requires", "PAMName", "TriggeredBy", "TemporaryFileSystem", "InaccessiblePaths",
    "ConsistsOf", "BindReadOnlyPaths", *unit_work.PROPERTIES, *ip_filter.PROPERTIES,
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
            problems.append(Problem(endpoint.file, 0, 0, "", message, code=UNKNOWN_USER))
    return problems


def _unknown_names(endpoint: Endpoint) -> list[str]:
    return [user.name for user in endpoint.users if user.uid is None]


class LocalEndpoints:
    """Gives the endpoints with units or users the numbers of their slices and users, and their caveats."""

    def __init__(self, config: Config | None = None) -> None:
        self._has_containers = config is not None and config.docker is not None
        self._subordinates: Mapping[str, tuple[range, ...]] = {}  # by the key of the endpoint
        self._prepared: dict[frozenset[Endpoint], Mapping[str, tuple[range, ...]]] = {}  # see `prepare`
        self._uids: Mapping[str, int | None] = {}  # by the names in the documents
        self._findings: Mapping[str, Sequence[Caveat | Remark]] = {}
        self._completed: dict[Endpoint, Endpoint] = {}  # by the endpoint as its document has it
        self._has_news = asyncio.Event()
        self._examined: object = None  # the state of the machine in which the caveats were found
        self._examining = asyncio.Lock()

    async def prepare(self, table: EndpointTable) -> None:
        """Look up the subordinate IDs of coming endpoints in a thread, since that can ask a directory."""
        coming = frozenset(table.local)
        if coming != self._completed.keys():
            self._prepared = {coming: await asyncio.to_thread(self._look_up_subordinates, table.local)}

    def complete(self, table: EndpointTable) -> EndpointTable:
        """Return the same endpoints as they are now. Unchanged ones stay the same objects."""
        former, self._completed = self._completed, {}
        if set(table.local) != former.keys():  # The first rules for a user must have all of its IDs.
            prepared = self._prepared.pop(frozenset(table.local), None)
            # Nothing is prepared at the start, when no query is being answered yet.
            self._subordinates = prepared or self._look_up_subordinates(table.local)
        for endpoint in table.local:
            present, known = self._present(endpoint), former.get(endpoint)
            self._completed[endpoint] = known if known and _is_same(known, present) else present
        if self._completed != former:
            self._has_news.set()
        if not self._completed:
            return table
        return EndpointTable([self._completed.get(each, each) for each in table.endpoints], table.host)

    def _present(self, endpoint: Endpoint) -> Endpoint:
        """Return an endpoint with the present number of its slice, its user IDs and its caveat."""
        number = cgroups.number(slice_path(endpoint.key)) if endpoint.units else 0
        return replace(
            endpoint,
            users=self._users(endpoint),
            cgroup=number,
            subordinate_ids=self._subordinates.get(endpoint.key, ()),
            caveat=_joined_caveat(self._findings.get(endpoint.key, ())),
        )

    def _users(self, endpoint: Endpoint) -> tuple[User, ...]:
        return tuple(User(name, self._uids.get(name, uid)) for name, uid in endpoint.users)

    def _look_up_subordinates(self, endpoints: Sequence[Endpoint]) -> dict[str, tuple[range, ...]]:
        present = [replace(endpoint, users=self._users(endpoint)) for endpoint in endpoints]
        return subordinate_ids(present)

    def remarks(self, key: str) -> list[Remark]:
        """Return the remarks on an endpoint, as of the last examination."""
        return [finding for finding in self._findings.get(key, ()) if isinstance(finding, Remark)]

    def with_dns_filter(self) -> list[str]:
        """Return the services whose own packet filter drops their queries."""
        remarks = [remark for endpoint in list(self._completed) for remark in self.remarks(endpoint.key)]
        return [remark.dns_filter_of for remark in remarks if remark.dns_filter_of]

    def are_outdated(self) -> bool:
        """Tell whether `complete` would change an endpoint now."""
        return not all(_is_same(known, self._present(known)) for known in self._completed.values())

    async def examine(self, users_with_policy: Mapping[int, str], *, anew: bool = False) -> None:
        """Find the caveats of all endpoints, if they may have changed, or in any case with `anew`."""
        async with self._examining:
            endpoints = list(self._completed)
            running = await asyncio.to_thread(_running, endpoints)
            self._uids = await asyncio.to_thread(self._look_up_users, endpoints)
            subordinates = await asyncio.to_thread(self._look_up_subordinates, endpoints)
            if endpoints == list(self._completed):  # Otherwise a reload has brought newer ones meanwhile.
                self._subordinates = subordinates
            coverage = Coverage(users_with_policy, self._has_containers)
            # Asking systemd is expensive, so it is done only if one of these cheap signs has changed.
            # `period` changes by itself when a recheck is due.
            helpers = _shared_resolvers(), os.access(_SYSTEM_BUS, os.F_OK)
            has_caveats = any(map(_joined_caveat, self._findings.values()))
            period = time.monotonic() // (RECHECK_CAVEATS if has_caveats else RECHECK)
            state = endpoints, running, self._uids, helpers, coverage, systemd.reload_stamp(), period
            if anew or state != self._examined:
                present = [self._present(endpoint) for endpoint in endpoints]
                self._findings = await asyncio.to_thread(_findings_by_key, present, coverage)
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
                await asyncio.wait_for(self._has_news.wait(), until_beat(POLL) if self._completed else None)


def _is_same(known: Endpoint, present: Endpoint) -> bool:
    changing = attrgetter("users", "subordinate_ids", "cgroup", "caveat")
    return changing(known) == changing(present)


def subordinate_ids(endpoints: Sequence[Endpoint]) -> dict[str, tuple[range, ...]]:
    """Return the subordinate IDs of each endpoint's users. Listed IDs and our own are left out."""
    taken = {os.geteuid()}.union(*(endpoint.uids for endpoint in endpoints))
    return {endpoint.key: subuid.ranges_of(endpoint.uids, without=taken) for endpoint in endpoints}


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


def _findings_by_key(endpoints: Sequence[Endpoint], coverage: Coverage) -> dict[str, list[Caveat | Remark]]:
    return {endpoint.key: findings(endpoint, coverage) for endpoint in endpoints}


def _joined_caveat(found: Sequence[Caveat | Remark]) -> Caveat | None:
    """Return one caveat with the problems and fixes of all that were found."""
    caveats = [finding for finding in found if isinstance(finding, Caveat)]
    if not caveats:
        return None
    problems = dict.fromkeys(caveat.problem for caveat in caveats)
    fixes = dict.fromkeys(caveat.fix for caveat in caveats)
    return Caveat(", and ".join(problems), "; ".join(fixes), gap=any(caveat.gap for caveat in caveats))


def findings(endpoint: Endpoint, coverage: Coverage) -> list[Caveat | Remark]:
    """Return the ways in which an endpoint gets around its policy, and remarks on it. This blocks."""
    resolvers = _shared_resolvers()
    running = _running([endpoint])
    found: list[Caveat | Remark] = []
    for unit in endpoint.units:
        # systemd shows no template, but it shows any instance of one.
        shown = systemd.show(unit.replace("@.service", "@dnsproxy.service"), _PROPERTIES)
        found += _caveats_of_unit(endpoint.key, unit, shown, running, resolvers)
        if shown.get("LoadState") == ["loaded"]:
            found += unit_work.findings(unit, shown, coverage)
            found += filter_remarks(endpoint.key, unit, shown, _name_servers())
            found += _resolv_conf_remarks(unit, shown, running)
    for name in _unknown_names(endpoint):
        problem = f"lists the unknown user {name!r}"
        found.append(Caveat(problem, UNKNOWN_USER_FIX, gap=True, code=UNKNOWN_USER))
    if endpoint.users:
        found += _caveats_of_users(endpoint.users[0].name, resolvers)
    return list(dict.fromkeys(found))


def filter_remarks(key: str, unit: str, shown: Properties, servers: Sequence[str]) -> Iterator[Remark]:
    """Yield a remark if a service's own packet filter drops its queries to the host's `servers`."""
    if missing := ip_filter.of_service(shown, slice_path(key)).missing_for_dns(servers):
        yield Remark(
            f"has {unit}, whose IPAddressDeny= drops DNS queries on their way to the proxy",
            f"if it needs DNS and may reach the programs that listen there, add `IPAddressAllow="
            f"{' '.join(missing)}` with `systemctl edit {unit}`, and restart it",
            dns_filter_of=unit,
        )


def _name_servers() -> list[str]:
    """Return the valid addresses in the host's resolv.conf."""
    servers = []
    with suppress(OSError):
        for text in resolver_file.parse(_RESOLV_CONF.read_text(errors="replace")).nameservers:
            with suppress(ValueError):
                servers.append(str(ip_address(text)))
    return servers


def _resolv_conf_remarks(unit: str, shown: Properties, running: Mapping[str, str]) -> Iterator[Remark]:
    """Yield a remark if a service sees a copy of systemd-resolved's files that is not kept up to date."""
    problem = f"has {unit}, whose resolv.conf does not follow the host's while it runs"
    mounts = _mounts(shown)
    if mounts.get(RESOLVED_FOLDER) == resolved_copy.COPY:
        is_running = any(unit in (name, template_of(name)) for name in running)
        if is_running and resolved_copy.UNIT not in running:
            yield Remark(problem, f"run `systemctl start {resolved_copy.UNIT}`")


def _mounts(shown: Properties) -> dict[Path, Path]:
    """Return the source of each read-only bind mount of a service, by its target."""
    mounts = {}
    for entry in systemd.words(shown, "BindReadOnlyPaths"):  # [-]SOURCE[:TARGET[:OPTIONS]]
        source, _, rest = entry.removeprefix("-").partition(":")
        mounts[Path(rest.partition(":")[0] or source)] = Path(source)
    return mounts


def _caveats_of_users(name: str, resolvers: Sequence[Path]) -> Iterator[Caveat]:
    set_up = f"run `dnsproxy init user {shlex.quote(name)}`, and the steps that it prints"
    if RESOLVED_FOLDER in resolvers:
        problem = "has users whose lookups go through nss-resolve, around the proxy"
        yield Caveat(problem, f"to take `resolve` out of {nss.NSSWITCH}, {set_up}", gap=True)
    if NSCD_FOLDER in resolvers:
        problem = "has users whose lookups go through nscd, around the proxy"
        yield Caveat(problem, f"to turn off the cache of hosts in {nss.NSCD_SETTINGS}, {set_up}", gap=True)


def _running(endpoints: Sequence[Endpoint]) -> dict[str, str]:
    """Return the control group of each running service of these endpoints, and that of their helper."""
    listed = {unit for endpoint in endpoints for unit in endpoint.units}
    services = cgroups.running_services() if listed else ()
    listed.add(resolved_copy.UNIT)
    return {name: group for name, group in services if name in listed or template_of(name) in listed}


def _shared_resolvers() -> list[Path]:
    """Return the folders with the sockets through which the C library lets another process look names up."""
    helpers, found = nss.inspect(), []
    if helpers.resolve and RESOLVED_FOLDER.exists():
        found.append(RESOLVED_FOLDER)
    if helpers.nscd and (NSCD_FOLDER / "socket").exists():
        found.append(NSCD_FOLDER)
    return found


def _caveats_of_unit(
    key: str, unit: str, shown: Properties, running: Mapping[str, str], resolvers: Sequence[Path]
) -> Iterator[Caveat]:
    set_up = f"run `dnsproxy init unit {unit}`, and the steps that it prints"
    if not shown and systemd.is_running():
        # D-Bus turns away the temporary user of DynamicUser=, so `init unit` gives the daemon a lasting one.
        problem = "is not checked for ways around its policy, because systemd does not answer over D-Bus"
        yield Caveat(problem, f"make sure that dbus runs, stop the daemon, {set_up}")
    if shown.get("LoadState") == ["not-found"]:
        yield Caveat(f"lists {unit}, which is not installed", "install it, or remove it from `units`")
        return
    if parts := " ".join(stood_for(shown.get("ExecStart", ()), systemd.words(shown, "ConsistsOf"))):
        problem = f"lists {unit}, which runs no program and only stands for {parts}"
        yield Caveat(problem, f"replace it in `units`, and run `dnsproxy init unit {parts}`", gap=True)
        return
    required = systemd.words(shown, "Requires")
    is_gated = slice_name(key) in shown.get("Slice", ()) and gate_name(key) in required
    outside = [
        name
        for name, group in running.items()
        if unit in (name, template_of(name)) and not group.startswith(f"{slice_path(key)}/")
    ]
    if outside:
        fix = f"run `systemctl restart {' '.join(outside)}`" if is_gated else set_up
        yield Caveat(f"has {', '.join(outside)} running outside {slice_name(key)}", fix, gap=True)
    elif shown and not is_gated and shown.get("LoadState") != ["masked"]:  # A masked unit cannot start.
        yield Caveat(f"has {unit}, which would start without its slice or its gate", set_up, gap=True)
    if systemd.words(shown, "PAMName"):
        problem = f"has {unit}, which PAMName= moves out of its slice"
        yield Caveat(problem, "remove that setting, or list its user under `users` instead", gap=True)
    if shown and is_gated:  # Otherwise `init unit` has to be run anyway, which also mends these.
        for name in _loose_sockets(key, unit, shown):
            yield Caveat(f"has {unit}, which gets a socket from {name} outside its slice", set_up, gap=True)
        for folder in resolvers:
            if not _hides(shown, folder):
                resolver = "nscd" if folder == NSCD_FOLDER else "nss-resolve"
                yield Caveat(
                    f"has {unit}, whose lookups go through {resolver}, around the proxy", set_up, gap=True
                )


def _loose_sockets(key: str, unit: str, shown: Properties) -> Iterator[str]:
    """Yield the socket units that make IP sockets for a service in another slice."""
    names = [name for name in systemd.words(shown, "TriggeredBy") if name.endswith(".socket")]
    if "@" in unit:  # A socket with Accept=yes starts instances, and is no trigger of the template.
        names.append(f"{unit.partition('@')[0]}.socket")
    for name in dict.fromkeys(names):
        socket = systemd.show(name, ("Slice", "Listen"))
        has_ip = any(not _LOCAL_SOCKET.match(address) for address in socket.get("Listen", ()) if address)
        if has_ip and slice_name(key) not in socket.get("Slice", ()):
            yield name


def _hides(shown: Properties, folder: Path) -> bool:
    """Tell whether a service cannot see the content of a folder."""
    if _mounts(shown).get(folder) == resolved_copy.COPY:
        # Without the copy, systemd skips the mount. Its unit makes it before the service starts.
        if resolved_copy.COPY.exists():
            return True
        return systemd.show(resolved_copy.UNIT, ["LoadState"]).get("LoadState") == ["loaded"]
    entries = *systemd.words(shown, "TemporaryFileSystem"), *systemd.words(shown, "InaccessiblePaths")
    return any(folder.is_relative_to(entry.lstrip("-+").partition(":")[0]) for entry in entries)
