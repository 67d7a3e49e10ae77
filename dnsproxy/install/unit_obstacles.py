"""Asks systemd about a service, and stops `dnsproxy init unit` if its drop-in would harm it or not hold."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.install import service
from dnsproxy.install.errors import ChoiceError
from dnsproxy.linux import ip_filter, nss, systemd, unit_commands
from dnsproxy.rules import units
from dnsproxy.sources import unit_work
from dnsproxy.wire.addresses import TAILSCALE

if TYPE_CHECKING:
    from dnsproxy.install.machine import Machine

# The gate or the daemon can start after each of these, so an earlier unit cannot wait for it.
_BEFORE_DAEMON: Final = frozenset((
    "dnsproxy.service", "sysinit.target", "basic.target", "network-pre.target", "network.target",
    "network-online.target", "nftables.service", "systemd-resolved.service",
))  # fmt: skip
_STARTERS: Final = ".timer", ".socket", ".path"
_OTHER_TYPES: Final = ".target", ".slice", ".scope", ".mount", ".automount", ".swap", ".device"
_LIMITS: Final = (
    "MemoryMax", "MemoryHigh", "MemorySwapMax", "TasksMax", "CPUQuotaPerSecUSec", "AllowedCPUs",
    "IOReadBandwidthMax", "IOWriteBandwidthMax", "IPAddressDeny",
)  # fmt: skip
_MOUNT_NAMESPACE: Final = "PrivateTmp", "PrivateMounts", "PrivateDevices", "ProtectSystem", "ProtectHome"
_MOUNTS: Final = re.compile(r"\b(\w*mount\d*|sshfs|s3fs|\w*fuse\w*)\b")
_WHOLE_HOST: Final = "To restrict it together with all other programs, use `dnsproxy init host`"


@dataclass(frozen=True)
class Service:
    """A service or a template. It has no `properties` if systemd does not know it, as with --root."""

    name: str
    properties: service.Unit

    @property
    def is_template(self) -> bool:
        """Whether it stands for all instances of a template."""
        return self.name.endswith("@.service")

    @property
    def has_mount_namespace(self) -> bool:
        """Whether its own settings keep its mounts from other programs already."""
        return any(self.properties.get(key, "no") != "no" for key in _MOUNT_NAMESPACE)

    @cached_property
    def details(self) -> systemd.Properties:
        """The properties that can have several values, such as its commands."""
        names = *unit_work.PROPERTIES, *ip_filter.PROPERTIES
        return systemd.show(self.name.replace("@.", "@dnsproxy."), names) if self.properties else {}

    def sockets(self) -> list[str]:
        """Return the socket units that pass it their sockets."""
        found = [name for name in _names(self.properties, "TriggeredBy") if name.endswith(".socket")]
        # systemd does not connect a template with the socket that starts an instance for each connection.
        accepting = self.name.replace("@.service", ".socket")
        if self.is_template and service.show(accepting).get("Accept") == "yes":
            found.append(accepting)
        if self.is_template:
            found = [name.replace("@dnsproxy.", "@.") for name in found]
        return found


def find(text: str, *, must_exist: bool) -> Service:
    """Return the service that a user means by a name, which may be an alias, a timer or a socket."""
    name = _service_started_by(text) if text.endswith(_STARTERS) else text
    if not name.endswith((".service", *_OTHER_TYPES)):
        name += ".service"
    _check_name(name)
    properties = _show(name)
    state = properties.get("LoadState", "not-found")
    if state == "not-found" and not must_exist:
        return Service(name, {})
    if state == "not-found":
        raise ChoiceError(f"there is no unit {name}: `systemctl list-unit-files --type=service` lists them")
    if state != "loaded":
        raise ChoiceError(f"systemd cannot start {name} ({state}): see `systemctl status {name}`")
    real_name = properties["Id"]
    if name.endswith("@.service"):
        real_name = real_name.replace("@dnsproxy.", "@.")
    _check_name(real_name)
    return Service(real_name, properties)


def _check_name(name: str) -> None:
    try:
        units.checked_unit(name)
    except ValueError as error:
        raise ChoiceError(str(error)) from None


def _show(name: str) -> service.Unit:
    """Return the properties of a unit. systemd shows those of a template only for an instance of it."""
    return service.show(name.replace("@.", "@dnsproxy."))


def _service_started_by(starter: str) -> str:
    stem = starter.rpartition(".")[0]
    _check_name(f"{stem}.service")
    properties = _show(starter)
    if properties.get("Accept") == "yes":
        return f"{stem}@.service"
    triggered = _names(properties, "Triggers")
    return triggered[0].replace("@dnsproxy.", "@.") if triggered else f"{stem}.service"


def _names(properties: service.Unit, key: str) -> list[str]:
    return shlex.split(properties.get(key, ""))


def check(unit: Service, key: str, machine: Machine) -> None:
    """Raise ChoiceError if a service cannot run in the slice of the endpoint `key` as it did before."""
    if not unit.properties:
        return
    obstacle = (
        _stands_for_others(unit)
        or _leaves_the_slice(unit)
        or _starts_before_the_daemon(unit)
        or _resolves_for_the_host(unit, machine)
        or _loses_its_slice(unit, units.slice_name(key))
        or _needs_the_hosts_mounts(unit, machine.lookup_helpers)
        or _filters_its_queries(unit, key, machine)
    )
    if obstacle:
        raise ChoiceError(f"nothing was written, because {unit.name} {obstacle}")


def _stands_for_others(unit: Service) -> str:
    parts = units.stood_for([unit.properties.get("ExecStart", "")], _names(unit.properties, "ConsistsOf"))
    if not parts:
        return ""
    return (
        "runs no program, and only stands for other services. Restrict those instead, with "
        f"`dnsproxy init unit {shlex.join(parts)}`"
    )


def _leaves_the_slice(unit: Service) -> str:
    properties = unit.properties
    if unit_work.is_container(unit.details):
        return (
            "runs a container, and the policy of a service does not apply to a container's packets. Restrict "
            "the container instead, with `dnsproxy init docker`"
        )
    if properties.get("PAMName"):
        user = "NAME" if unit.is_template else properties.get("User") or "NAME"
        return (
            "has PAMName=, which moves it into a login session. Restrict its user instead, with "
            f"`dnsproxy init user {user}`"
        )
    if properties.get("PrivateNetwork") == "yes" or properties.get("NetworkNamespacePath"):
        return (
            "has a network of its own. If that is routed through this machine, use `dnsproxy init router "
            "--inside INTERFACE`"
        )
    return ""


def _filters_its_queries(unit: Service, key: str, machine: Machine) -> str:
    """Name a service that can look names up today, and whose own filter would keep it from the proxy."""
    own_filter = ip_filter.of_service(unit.details, units.slice_path(key))
    missing = own_filter.missing_for_dns(machine.resolvers)
    # If the filter lets no DNS server pass, the service may well need no names. Then it only gets a note.
    has_dns = any(map(own_filter.passes, machine.resolvers))
    if not (missing and has_dns):
        return ""
    return (
        "would lose DNS, even in audit mode: its IPAddressDeny= drops queries on their way to the proxy. If "
        f"it may reach the programs that listen there, add `IPAddressAllow={' '.join(missing)}` with "
        f"`systemctl edit {unit.name}`, and run this again"
    )


def _starts_before_the_daemon(unit: Service) -> str:
    if unit.properties.get("DefaultDependencies") == "no":
        return f"has DefaultDependencies=no, so it may run when the daemon cannot. {_WHOLE_HOST}"
    if "dbus.socket" in unit.sockets():
        return f"is needed to start the daemon, so it cannot wait for the daemon. {_WHOLE_HOST}"
    waiting, seen = _names(unit.properties, "Before"), set()
    while waiting:
        later = waiting.pop(0)
        if later in _BEFORE_DAEMON:
            return f"starts before {later}, so it cannot wait for the daemon. {_WHOLE_HOST}"
        if later not in seen:
            seen.add(later)
            waiting += _names(service.show(later), "Before")
    return ""


def _resolves_for_the_host(unit: Service, machine: Machine) -> str:
    """Name a DNS server that this host asks. The proxy would send its queries back to it."""
    asked = machine.asked_servers()
    is_tailscale = unit.name == "tailscaled.service" and any(server in TAILSCALE for server in asked)
    is_local_resolver = any(map(machine.is_local_resolver, asked)) and any(
        _runs_in(pid, unit.properties.get("ControlGroup", "")) for pid in machine.resolver_programs
    )
    if is_tailscale or is_local_resolver:
        return f"looks names up for all programs of this host. {_WHOLE_HOST}"
    return ""


def _runs_in(pid: int, group: str) -> bool:
    try:
        return bool(group) and f"0::{group}" in Path(f"/proc/{pid}/cgroup").read_text().splitlines()
    except OSError:  # it has ended
        return False


def _loses_its_slice(unit: Service, ours: str) -> str:
    present = unit.properties.get("Slice", "system.slice")
    if present == "system.slice" or present.startswith("system-dnsproxy-"):
        return ""
    template = unit.name.partition("@")[0].replace("-", r"\x2d")
    if "@" not in unit.name or present != f"system-{template}.slice":
        return (
            f"has Slice={present}, and would have to leave that slice. Remove that line, give {ours} the "
            "limits that it needs with `systemctl set-property`, and run this again"
        )
    # systemd gives each template a slice, which matters only if somebody has set limits on it.
    if lost := sorted(_limits(present) - _limits(ours)):
        return (
            f"would lose the limits of {present} ({', '.join(lost)}). Give them to {ours} too, with "
            "`systemctl set-property`, and run this again"
        )
    return ""


def _limits(slice_name: str) -> set[str]:
    properties = service.show(slice_name)
    return {key for key in _LIMITS if properties.get(key, "") not in ("", "infinity")}


def _needs_the_hosts_mounts(unit: Service, helpers: nss.Helpers) -> str:
    """Name a service from which the `helpers` cannot be hidden. That takes a mount namespace."""
    if not helpers.names:
        return ""
    if helpers.resolve and not helpers.has_dns:
        reason = f"has to send its own queries, and `hosts` in {nss.NSSWITCH} lacks `dns`"
    elif not unit.has_mount_namespace and _may_mount(unit):
        reason = (
            f"may mount file systems for other programs, so {helpers.names} cannot be hidden from it in a "
            "mount namespace"
        )
    else:
        return ""
    steps = "\n  ".join(nss.commands_to_stop_using(helpers))
    return f"{reason}. Let all programs send their own queries, as below, and run this again.\n  {steps}"


def _may_mount(unit: Service) -> bool:
    properties = unit.properties
    commands = [value for key, value in properties.items() if key.startswith("ExecSt")]
    if Path(properties.get("SourcePath", "")).parent.name == "init.d":
        # systemd gives every init script KillMode=process, so only its commands tell what it does.
        for command in unit_commands.of_service(unit.details):
            commands += [command.program, *(word for word in command.arguments if word.startswith("/"))]
    elif properties.get("KillMode") == "process":  # as for sshd and cron, which start other programs
        return True
    return properties.get("Delegate") == "yes" or any(map(_MOUNTS.search, commands))
