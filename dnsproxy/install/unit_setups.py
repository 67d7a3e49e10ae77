"""The files and next steps of `dnsproxy init unit` and `dnsproxy init user`."""

from __future__ import annotations

import json
import shlex
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.settings import HOST_INTERFACE
from dnsproxy.install import drop_ins, installed, service, setups, unit_obstacles
from dnsproxy.install.errors import ChoiceError
from dnsproxy.linux import cgroups, nss
from dnsproxy.rules import units
from dnsproxy.sources import unit_work
from dnsproxy.sources.units import filter_remarks

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path

    from dnsproxy.install.machine import Machine
    from dnsproxy.install.setups import Setup
    from dnsproxy.install.unit_obstacles import Service
    from dnsproxy.rules.endpoints import Caveat, Endpoint

# It differs from the name of the temporary user, which cannot be added while the daemon runs.
DAEMON_USER: Final = "_dnsproxy"
_ENGINES: Final = "docker.service", "containerd.service", "podman.service", "crio.service"


def for_units(
    machine: Machine, program: Sequence[str], names: Sequence[str], upstream: Sequence[str], root: Path
) -> Setup:
    """Restrict some services, each as an endpoint of its own, and leave all other programs free."""
    is_preview = root != root.parent
    setup = _proxy(machine, program, upstream, service.cannot_restrict_units(), is_preview=is_preview)
    setup.files[setups.GATE_UNIT] = setups.gate_unit(program)
    if machine.lookup_helpers.resolve:
        setup.files[setups.RESOLV_UNIT] = setups.resolv_unit(program)
    _give_the_daemon_a_user(setup)
    endpoints = _Endpoints(setup, root)
    found = [unit_obstacles.find(name, must_exist=not is_preview) for name in names]
    restarts = []
    for unit in {unit.name: unit for unit in found}.values():
        key = endpoints.of_unit(unit.name)
        unit_obstacles.check(unit, key, machine)
        _add_drop_ins(setup, root, unit, key, machine.lookup_helpers)
        if unit.details:
            _add_notes(setup, key, unit_work.findings(unit.name, unit.details, endpoints.coverage()))
            _add_notes(setup, key, filter_remarks(key, unit.name, unit.details, machine.resolvers))
        if not _runs_as_set_up(setup, root, unit, key):
            commands = _commands_to_restart(unit)
            restarts += commands
            if unit.name in _ENGINES or (machine.docker and unit.name == machine.docker.unit):
                setup.manual |= dict.fromkeys(commands, "restarts a container engine")
    # The last step shows the status.
    setup.steps[-1:-1] = restarts
    endpoints.describe()
    return setup


def for_users(
    machine: Machine, program: Sequence[str], names: Sequence[str], upstream: Sequence[str], root: Path
) -> Setup:
    """Restrict some users, each as an endpoint of its own, and leave all others free."""
    setup = _proxy(machine, program, upstream, cgroups.unsupported(), is_preview=root != root.parent)
    endpoints = _Endpoints(setup, root)
    resolvers = {units.user_id(user) for user in machine.resolver_users}
    for name in names:
        try:
            uid = units.user_id(name)
        except units.UnknownUserError:
            raise ChoiceError(f"unknown user {name!r}: check the name, or create the user first") from None
        except ValueError as error:
            raise ChoiceError(str(error)) from None
        is_asked = uid in resolvers and any(map(machine.is_local_resolver, machine.asked_servers()))
        if is_asked or name == "systemd-resolve":
            raise ChoiceError(
                f"nothing was written, because the user {name} looks names up for all programs of this host. "
                "To restrict those, use `dnsproxy init host`"
            )
        endpoints.of_user(name, uid)
    if helpers := machine.lookup_helpers.names:
        setup.notes.append(
            f"with {helpers}, the proxy cannot tell which user asks, so the first steps let all programs "
            "send their own queries"
        )
        setup.steps[:0] = nss.commands_to_stop_using(machine.lookup_helpers)
        setup.manual[setup.steps[0]] = "changes how all programs of this machine look names up"
    endpoints.describe()
    return setup


def _add_notes(setup: Setup, key: str, findings: Iterable[Caveat | unit_work.Remark]) -> None:
    setup.notes += [f"{key} {finding.problem}; {finding.fix}" for finding in findings]


def _proxy(
    machine: Machine, program: Sequence[str], upstream: Sequence[str], obstacle: str, *, is_preview: bool
) -> Setup:
    """Return the settings and the units of the daemon. A preview may be meant for another machine."""
    if obstacle and not is_preview:
        raise ChoiceError(f"nothing was written, because {obstacle}")
    setup = setups.proxy("unit", machine, program, [setups.ASIDE], upstream)
    setup.required.append(("firewall", "units"))
    setup.client_interfaces = [HOST_INTERFACE]
    if obstacle:
        setup.notes.append(f"these files would not work here, because {obstacle}")
    return setup


def _give_the_daemon_a_user(setup: Setup) -> None:
    """Let the daemon run as a user that D-Bus knows, unless the operator has chosen one."""
    # With DynamicUser= alone, systemd shows the name of the unit.
    if service.show("dnsproxy.service").get("User", "") not in ("", "dnsproxy", DAEMON_USER):
        return
    setup.files[f"{setups.PROXY_UNIT}.d/units.conf"] = setups.fill("units.conf", user=DAEMON_USER)
    setup.steps.insert(0, f"systemd-sysusers --inline 'u {DAEMON_USER}'   # the user of the daemon")


class _Endpoints:
    """Finds the endpoint of a unit or a user in the policies below a root, or adds one to a set-up."""

    def __init__(self, setup: Setup, root: Path) -> None:
        self._setup, self._root = setup, root
        self._installation = installed.find(root) or installed.empty(root)
        self._texts = self._installation.policies()
        self._table, self._policy = installed.load(root, self._texts)
        self._new: list[str] = []
        self._keys: list[str] = []

    def coverage(self) -> unit_work.Coverage:
        """Return what has policies here."""
        settings = self._installation.settings
        return unit_work.Coverage(
            unit_work.users_with_policy(self._table, self._policy),
            containers=settings.docker is not None,
        )

    def of_unit(self, name: str) -> str:
        """Return the key of the endpoint that lists a service, or its template."""
        endpoint = self._table.of_unit(name)
        if endpoint is None:
            return self._add("unit", name, name)
        self._keys.append(endpoint.key)
        return endpoint.key

    def of_user(self, name: str, uid: int) -> str:
        """Return the key of the endpoint that lists a user."""
        for endpoint in self._table.endpoints:
            if any(user.uid == uid for user in endpoint.users):
                self._keys.append(endpoint.key)
                return endpoint.key
        return self._add("user", name, uid if name.isdecimal() else name)

    def _add(self, kind: str, wish: str, member: str | int) -> str:
        name = self._free_name(kind, wish)
        path = self._path(kind, name)
        text = setups.fill("unit-policy.yaml", kind=kind, name=name, members=json.dumps([member]))
        self._setup.files[path] = self._texts[path] = text
        self._table, self._policy = installed.load(self._root, self._texts)
        key = f"default/{name}"
        self._new.append(key)
        self._keys.append(key)
        return key

    def _path(self, kind: str, name: str) -> str:
        return f"{self._installation.policy_folder}/{kind}-{name}.yaml"

    def _free_name(self, kind: str, wish: str) -> str:
        """Return a valid name like `wish` that neither an endpoint nor a file has."""
        taken = {endpoint.key for endpoint in self._table.endpoints}
        return next(
            name
            for name in units.endpoint_names(wish)
            if f"default/{name}" not in taken and not self._installation.has(self._path(kind, name))
        )

    def describe(self) -> None:
        """Add the command that restricts each endpoint, and notes on what changes for it at once."""
        setup, table = self._setup, self._table
        host_is_restricted = self._installation.settings.firewall.host and self._is_enforced(table.host)
        for endpoint in table.endpoints:
            if endpoint.key not in self._keys:
                continue
            name = endpoint.key.removeprefix("default/")
            if not self._is_enforced(endpoint):
                setup.examples.append(f"dnsproxy learn {name} --apply   # after it has done its usual work")
            if endpoint.key not in self._new:
                continue
            if self._is_enforced(endpoint):
                self._accept_own_policy(endpoint)
            elif host_is_restricted:
                setup.notes.append(f"{name} leaves the host's policy, and is free until you apply its own")

    def _accept_own_policy(self, endpoint: Endpoint) -> None:
        """Stop if a policy for other endpoints would restrict a new one. One that was written for it may."""
        stranger = replace(endpoint, labels={})
        for statement in self._policy.selection(stranger).deciding:
            if not statement.audit:
                raise ChoiceError(
                    f"nothing was written, because the policy in {statement.place.file} would restrict "
                    f"{endpoint.name} at once. Narrow its endpointSelector, or write the Endpoint yourself, "
                    "and run this again"
                )
        self._setup.notes.append(f"a policy selects {endpoint.name} already, so the steps restrict it")

    def _is_enforced(self, endpoint: Endpoint) -> bool:
        return self._policy.restricts(endpoint) and not self._policy.selection(endpoint).audited


def _add_drop_ins(setup: Setup, root: Path, unit: Service, key: str, helpers: nss.Helpers) -> None:
    texts = {drop_ins.path_of(unit.name): drop_ins.for_service(key, helpers)}
    for socket in unit.sockets():
        texts[drop_ins.path_of(socket)] = drop_ins.for_socket(key)
    for path, text in texts.items():
        setup.files[path] = text
        present = installed.empty(root).read(path)
        if present.startswith(drop_ins.HEADER):
            setup.replaced.add(path)
        elif present:
            raise ChoiceError(
                f"nothing was written, because {root / path} is not from `dnsproxy init`: rename it, and run "
                "this again"
            )
    if not unit.properties:
        setup.notes.append(f"systemd does not know {unit.name} here, so its settings were not checked")
    elif helpers.names and not unit.has_mount_namespace:
        setup.notes.append(
            f"{unit.name} gets a mount namespace that hides {helpers.names}, so other programs would not see "
            "a file system that it mounts"
        )


def _runs_as_set_up(setup: Setup, root: Path, unit: Service, key: str) -> bool:
    """Tell whether a restart would change nothing, because an earlier `init` and its steps have done all."""
    paths = map(drop_ins.path_of, (unit.name, *unit.sockets()))
    is_written = all(installed.empty(root).read(path) == setup.files[path] for path in paths)
    return is_written and f"/{units.slice_name(key)}/" in unit.properties.get("ControlGroup", "")


def _commands_to_restart(unit: Service) -> list[str]:
    """Return the commands that bring a running service and its sockets into the slice."""
    commands = []
    pattern = shlex.quote(unit.name.replace("@.", "@*."))
    sockets = [name for name in unit.sockets() if service.show(name).get("ActiveState") == "active"]
    if sockets and not unit.is_template:
        # A socket refuses to start while its service runs.
        was_running = service.is_active(unit.properties)
        commands.append(f"systemctl stop {pattern} {shlex.join(sockets)}")
        commands.append(f"systemctl start {shlex.join(sockets)}{f' {pattern}' if was_running else ''}")
        return commands
    if sockets:
        commands.append(f"systemctl restart {shlex.join(sockets)}")
    # A job is in the slice from its next run on. A restart would cut it off, or run it once more.
    if unit.properties.get("Type") != "oneshot":
        commands.append(f"systemctl try-restart {pattern}")
    return commands
