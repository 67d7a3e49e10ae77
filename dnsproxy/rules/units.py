"""The names and numbers by which systemd, the kernel and the proxy know an endpoint with units or users.

All of them follow from the endpoint's key. So they are the same after every restart, and an endpoint does not
inherit those of one that was removed. docs/design/units.md has the design.
"""

from __future__ import annotations

import pwd
import re
from hashlib import blake2b
from ipaddress import ip_address, ip_network
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from dnsproxy.wire.addresses import Network

NUMBER_BITS: Final = 22
# The queries of these endpoints reach the proxy from addresses in these networks.
SOURCES: Final = {4: ip_network("127.128.0.0/10"), 6: ip_network("fd53:646e:7370::/106")}
# A query to a server on the link needs a source on the link: no other reply finds its way back to the socket.
_LINK_SOURCES: Final = ip_network("fe80::646e:7370:0:0/106")
SLICES: Final = "system.slice/system-dnsproxy.slice"  # the control group that has all our slices
UNKNOWN_USER: Final = "unknown-user"  # the code of the problem and of the caveat
UNKNOWN_USER_FIX: Final = "create the user, write its number, or remove it from `users`"

_MAX_USER_ID: Final = 0xFFFF_FFFE
_MAX_UNIT_NAME: Final = 255
_MAX_NAME: Final = 50  # leaves room for a number within the 63 characters of a label
_SERVICE: Final = re.compile(r"[\w:.\\-]+(@[\w:.\\@-]*)?\.service", re.ASCII)
_OTHER_TYPES: Final = ("socket", "timer", "path", "target", "slice", "scope", "mount", "automount", "swap")
_OWN_UNITS: Final = re.compile(r"dnsproxy(-boot|-hold|-wait|-fallback|-save|-resolv|-gate@.*)?\.service")


class UnknownUserError(ValueError):
    """A user does not exist, or cannot be looked up at present."""


class User(NamedTuple):
    """A user, with the name or the number that the document has for it. An unknown one has no ID."""

    name: str
    uid: int | None


def endpoint_names(unit_or_user: str) -> Iterator[str]:
    """Yield names for the endpoint of a service or a user. It gets the first one that is not taken."""
    words = re.sub(r"[^a-z0-9]+", "-", unit_or_user.removesuffix(".service").lower())
    name = words[:_MAX_NAME].strip("-") or "unnamed"
    yield name
    for number in count(2):
        yield f"{name}-{number}"


def template_of(unit: str) -> str:
    """Return job@.service for job@1.service. A unit that is no instance is returned as it is."""
    return re.sub(r"@.+\.service$", "@.service", unit)


def services_meant_by(text: str) -> set[str]:
    """Return the entries of `units` that a name may stand for, also that of a timer or of an instance."""
    stem = re.sub(r"\.(service|timer|socket|path)$", "", text)
    services = {f"{stem}.service", template_of(f"{stem}.service")}
    if text.endswith(".socket"):  # It may start an instance for each connection.
        services.add(f"{stem}@.service")
    return services


def stood_for(commands: Sequence[str], parts: Iterable[str]) -> list[str]:
    """Return the services that do the work of one which runs no program, as postfix.service on Debian.

    `commands` and `parts` are its properties ExecStart and ConsistsOf, as `systemctl show` has them.
    """
    # Such a service has no command, or only /bin/true.
    if not all(re.match(r"\{ path=(\S*/)?true ", command) for command in commands if command):
        return []
    return sorted({template_of(part) for part in parts if part.endswith(".service")})


def instance_name(key: str) -> str:
    """Return the part of a unit's name that stands for an endpoint. A hyphen there would nest slices."""
    return key.removeprefix("default/").replace("-", "_").replace("/", ":")


def key_of_instance(instance: str) -> str:
    """Return the key of the endpoint that `instance_name` has given this name."""
    namespace, _, name = instance.replace("_", "-").rpartition(":")
    return f"{namespace or 'default'}/{name}"


def slice_name(key: str) -> str:
    """Return the slice in which the units of an endpoint have to run."""
    return f"system-dnsproxy-{instance_name(key)}.slice"


def slice_path(key: str) -> str:
    """Return the control group of that slice."""
    return f"{SLICES}/{slice_name(key)}"


def gate_name(key: str) -> str:
    """Return the unit that keeps the units of an endpoint from starting before the kernel knows the slice."""
    return f"dnsproxy-gate@{instance_name(key)}.service"


def number_of(key: str) -> int:
    """Return the number that an endpoint has in its source addresses and in the labels of its connections."""
    digest = blake2b(key.encode(), digest_size=4).digest()
    return int.from_bytes(digest) >> 32 - NUMBER_BITS


def source_prefixes(key: str) -> tuple[Network, ...]:
    """Return the addresses from which the queries of an endpoint reach the proxy. The first is IPv4."""
    return tuple(ip_network(network[number_of(key)]) for network in (*SOURCES.values(), _LINK_SOURCES))


def is_unit_source(address: bytes) -> bool:
    """Tell whether a packed address is of the kind that `source_prefixes` returns."""
    parsed = ip_address(address)
    return parsed in SOURCES[parsed.version] or parsed in _LINK_SOURCES


def checked_unit(text: str) -> str:
    """Return the name of a service that can be restricted; ValueError tells what is wrong with it."""
    stem, _, suffix = text.rpartition(".")
    if suffix in _OTHER_TYPES:
        raise ValueError(f"{text!r} is not a service: list the service that it runs, such as {stem}.service")
    if _SERVICE.fullmatch(f"{text}.service") and suffix != "service":
        raise ValueError(f"invalid unit name {text!r}: write it with its type, as in {text}.service")
    if not _SERVICE.fullmatch(text) or len(text) > _MAX_UNIT_NAME:
        raise ValueError(f"invalid unit name {text!r}: expected a name such as nginx.service or job@.service")
    if _OWN_UNITS.fullmatch(text):
        raise ValueError(f"{text} is a part of dnsproxy, and cannot be restricted by it: remove it")
    if text == "systemd-resolved.service":
        raise ValueError(f"{text} looks names up for all programs: to restrict those, set firewall.host")
    return text


def user_id(user: str | int) -> int:
    """Return the ID of a user who can be restricted, given by name or number; ValueError tells why not."""
    if isinstance(user, int) or (user.isascii() and user.isdecimal()):
        uid = int(user)
    else:
        try:
            uid = pwd.getpwnam(user).pw_uid
        except (KeyError, ValueError):
            raise UnknownUserError(f"unknown user {user!r}: {UNKNOWN_USER_FIX}") from None
    if not 0 <= uid <= _MAX_USER_ID:
        raise ValueError(f"invalid user ID {uid}")
    if uid == 0:
        raise ValueError(
            "root cannot be restricted as a user, because the system itself runs as root: list services "
            "under `units`, or set firewall.host"
        )
    return uid
