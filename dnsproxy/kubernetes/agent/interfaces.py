"""The interfaces that the firewall manages, as patterns that also match the next pod's veth.

A sender without an endpoint is dropped on these interfaces. So no pattern may match an interface by which
other machines reach the node.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from dnsproxy.linux.veths import Veth

# Where network plugins put pods. This list counts until the first pod shows which it is on this node.
USUAL_INTERFACES: Final = ("cni0", "cbr0", "kube-bridge", "veth*", "cali*", "eni*", "azv*", "gke*")

_HEX_DIGITS: Final = "0123456789abcdef"  # plugins name a veth by a prefix and a hash
_LONGEST_NAME: Final = 15


def arrives_by(link: Veth) -> str:
    """Return the interface by which packets from a link reach the node."""
    return link.master or link.name


def pattern_of(link: Veth) -> str:
    """Return the bridge of a link, or else a pattern such as `cali*` for its name and those of its kind."""
    if link.master:
        return link.master
    for pattern in USUAL_INTERFACES:
        if fnmatchcase(link.name, pattern):
            return pattern
    prefix = link.name.rstrip(_HEX_DIGITS)
    return f"{prefix}*" if len(prefix) >= 2 and prefix != link.name else link.name


def avoiding(uplinks: Collection[str], patterns: Iterable[str]) -> list[str]:
    """Return the patterns, narrowed so that none matches an uplink.

    Beside the uplink `ens5`, the pattern `en*` becomes `en0*` to `enf*`.
    """
    narrowed = []
    for pattern in patterns:
        if not any(fnmatchcase(uplink, pattern) for uplink in uplinks):
            narrowed.append(pattern)
        elif pattern.endswith("*") and len(pattern) < _LONGEST_NAME:
            narrowed += avoiding(uplinks, (f"{pattern[:-1]}{digit}*" for digit in _HEX_DIGITS))
    return narrowed
