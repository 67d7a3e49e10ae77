"""The setting `defaults`: the values that each release recommends.

The default of a released setting never changes, so that an upgrade opens and closes nothing. A release puts
its better values here instead, and an installation chooses them with `defaults: "VERSION"`. A version
includes the values of all versions before it. The entry of a version must not change after its release.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from pydantic import BaseModel

from dnsproxy import __version__

if TYPE_CHECKING:
    from collections.abc import Iterator


class Recommendation(NamedTuple):
    """The value that a release recommends for one setting."""

    section: str
    key: str
    value: object
    kubernetes_only: bool = False


BY_VERSION: Final[dict[str, tuple[Recommendation, ...]]] = {
    "0.2.0": (),  # the defaults of the settings themselves
    "0.3.0": (
        # Network plugins need this. Elsewhere NAT suits more firewalls and kernels, and is faster.
        Recommendation("firewall", "transparent", value=True, kubernetes_only=True),
        Recommendation("kubernetes", "node_backends", "deny", kubernetes_only=True),
        Recommendation("kubernetes", "port_53", "policy", kubernetes_only=True),
        Recommendation("policy", "server_names", "check"),
    ),
    "0.4.0": (
        Recommendation("policy", "follow_cnames", value=True),
        Recommendation("cache", "renew", value=True),
        Recommendation("zombies", "grace", 7200.0),  # chrony polls at least every 1,024 seconds
        Recommendation("firewall", "hold_dns_at_boot", 60.0),
    ),
    "0.5.0": (
        Recommendation("firewall", "hold_dns_at_boot", 0.0),  # The daemon is ready before the network.
    ),
    "0.6.0": (),
}
LATEST: Final = list(BY_VERSION)[-1]

_VERSION = re.compile(r"[0-9]{1,9}\.[0-9]{1,9}\.[0-9]{1,9}")


def checked_version(value: object) -> str:
    """Return the value of the setting `defaults`; ValueError if it is not a version in the table."""
    if not isinstance(value, str) or not _VERSION.fullmatch(value):
        raise ValueError(f'invalid version {value!r}: expected three numbers in quotes, such as "{LATEST}"')
    if value in BY_VERSION:
        return value
    if _numbers(value) > _numbers(__version__):
        raise ValueError(
            f'version {value} is newer than this dnsproxy ({__version__}): upgrade it, or write "{LATEST}"'
        )
    known = ", ".join(f'"{version}"' for version in BY_VERSION)
    raise ValueError(f"unknown version {value}: expected one of {known}")


def includes(chosen: str | None, version: str) -> bool:
    """Tell whether the `chosen` value of `defaults` includes the defaults of `version`."""
    return chosen is not None and _numbers(chosen) >= _numbers(version)


def recommendations(chosen: str | None, *, kubernetes: bool) -> Iterator[Recommendation]:
    """Yield what the `chosen` version recommends, oldest first. `kubernetes` is true for a node agent."""
    for version, added in BY_VERSION.items():
        if not includes(chosen, version):
            break
        for recommendation in added:
            if kubernetes or not recommendation.kubernetes_only:
                yield recommendation


def filled_in(settings: dict[str, object]) -> dict[str, object]:
    """Return unchecked settings with the values of their `defaults` for the keys that they leave out."""
    chosen = settings.get("defaults")
    if not isinstance(chosen, str) or chosen not in BY_VERSION:
        return settings  # If the value is invalid, the check of the settings reports it.
    recommended: dict[str, dict[str, object]] = {}
    for section, key, value, _ in recommendations(chosen, kubernetes=settings.get("kubernetes") is not None):
        recommended.setdefault(section, {})[key] = value
    filled = dict(settings)
    for section, values in recommended.items():
        written = settings.get(section, {})
        if isinstance(written, BaseModel):  # A program has passed the section as an object.
            unset = {key: value for key, value in values.items() if key not in written.model_fields_set}
            filled[section] = written.model_copy(update=unset)
        elif isinstance(written, dict):
            filled[section] = values | written
    return filled


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in version.split(".")[:3])
