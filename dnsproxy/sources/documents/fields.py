"""The parts that all documents share: names, ports, prefixes, sets, metadata, selectors.

Each text is read here once, into a value. A ValueError tells the user how to mend the text.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Annotated, Literal, Self, TypeAlias

from pydantic import PlainValidator, model_validator

from dnsproxy.rules import icmp
from dnsproxy.rules.annotation_keys import CHECK_ANNOTATION, CNAME_ANNOTATION, MODE_ANNOTATION, SET_ANNOTATION
from dnsproxy.rules.entries import several_ports
from dnsproxy.rules.pattern import Pattern, match_name, match_pattern
from dnsproxy.rules.ports import PING, PROTOCOLS, Check, PortRange
from dnsproxy.rules.query_limits import BUDGET_ANNOTATION, STRICT_ANNOTATION, QueryLimits, read_budget
from dnsproxy.util.set_names import any_set
from dnsproxy.util.yaml.yamldoc import CamelModel, FaultError, KubernetesObject, Metadata
from dnsproxy.wire import addresses
from dnsproxy.wire.addresses import Network

ANNOTATIONS = {
    CNAME_ANNOTATION: ("true", "false"),
    MODE_ANNOTATION: ("audit", "enforce"),
    CHECK_ANNOTATION: ("true", "false"),
    STRICT_ANNOTATION: ("true", "false"),
}
# As the context of a validation, this accepts the errors that a daemon up to 0.12.0 only warned of. Its copy
# of the last policies may have them, and still has to open.
LENIENT = "lenient"


class CheckedPorts(tuple[PortRange, ...]):
    """The TCP ports of `443/TLS` or `80/HTTP`, with their check."""

    check: Check

    @classmethod
    def of(cls, first: int, last: int, check: Check) -> Self:
        """Return a range of ports with a check."""
        ports = cls((PortRange(PROTOCOLS["TCP"], first, last),))
        ports.check = check
        return ports


def _text(value: object) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, dict) and list(value.values()) == [None]:  # This is how YAML reads `fd00::`.
        raise ValueError("expected text: write a value that ends with a colon in quotes")
    raise ValueError("expected text" + (": write it in quotes" if isinstance(value, int | float) else ""))


def _name(value: object) -> Pattern:
    return match_name(_text(value))


def _pattern(value: object) -> Pattern:
    return match_pattern(_text(value))


def _mac(value: object) -> bytes:
    text = _text(value)
    if _BARE_MAC(text):  # It is not read, since the ID of a container looks the same.
        raise ValueError(f"if {text!r} is a MAC address, write {bytes.fromhex(text).hex(':')}")
    if not _MAC(text):
        raise ValueError(f"invalid MAC address {text!r}: expected the form 52:54:00:12:34:56")
    mac = bytes.fromhex("".join(group.zfill(2) for group in re.split(r"[-:.]", text)))
    if mac[0] & 1:
        raise ValueError(
            f"{text!r} is a multicast MAC address: use the address of one device, whose first byte is even"
        )
    return mac


def _prefix(value: object) -> Network:
    return addresses.network(_text(value))


def read_client(value: object) -> Network | bytes | Literal["host"]:
    """Read an item of `clients`."""
    text = _text(value)
    if text == "host":
        return "host"
    if _MAC(text) or _BARE_MAC(text):
        return _mac(text)
    try:
        addresses.network(text, strict=False)
    except ValueError:
        forms = "host, an address, a network such as 10.1.0.0/16, or a MAC address such as 52:54:00:12:34:56"
        raise ValueError(f"unknown client {text!r}: write {forms}") from None
    network = addresses.network(text)
    if network.is_loopback:
        raise ValueError(f"{text} is this machine: write host")
    return network


def _loose_prefix(value: object) -> Network:
    return addresses.network(_text(value), strict=False)


# --- names of things

_MAC = re.compile(
    r"""
    [0-9a-f]{1,2}([:-][0-9a-f]{1,2}){5}     # macOS leaves out leading zeros
    | [0-9a-f]{4}([.-][0-9a-f]{4}){2}       # Cisco and Huawei
    | [0-9a-f]{6}-[0-9a-f]{6}               # HP
    """,
    re.VERBOSE | re.IGNORECASE,
).fullmatch
_BARE_MAC = re.compile(r"[0-9A-Fa-f]{12}").fullmatch


def _sets(value: object) -> tuple[str, ...]:
    if isinstance(value, str):
        return (any_set(value),)
    if isinstance(value, list):
        return tuple(_item(place, item) for place, item in enumerate(value))
    raise ValueError("expected the name of a set or a list of them")


def _annotated_sets(text: str) -> tuple[str, ...]:
    return tuple(any_set(part.strip()) for part in text.split(","))


def _item(place: int, item: object) -> str:
    try:
        return any_set(_text(item))
    except ValueError as error:
        raise FaultError(str(error), place) from None


# --- ports

_A_PORT = "443, 443/TCP or 8000-8010/TCP"
_PORTS = re.compile(r"(\d+)(?:-(\d+))?(?:/(\w+))?", re.ASCII).fullmatch
_NATIVE_PROTOCOLS = {"": (6, 17), "ANY": tuple(PROTOCOLS.values())} | {
    name: (number,) for name, number in PROTOCOLS.items()
}
_MEANT_CHECKS = {"HTTPS": "TLS", "SSL": "TLS", "SNI": "TLS"}


def _native_ports(value: object) -> tuple[PortRange, ...]:
    if isinstance(value, int | str) and not isinstance(value, bool):
        return parse_ports(str(value))
    raise ValueError(f"expected {_A_PORT}")


@lru_cache(1024)
def parse_ports(text: str) -> tuple[PortRange, ...]:
    """Read 443, 443/TCP, 443/TLS, 8000-8010/udp or ping. A number without a protocol means TCP and UDP."""
    if text == PING:
        return tuple(PortRange(protocol, number, number) for protocol, number in icmp.PINGS)
    found = _PORTS(text)
    if text in Check.__members__:
        raise ValueError(f"{text!r} needs a port: write 443/TLS or 80/HTTP")
    if text.lower() in (PING, "icmp"):
        raise ValueError(f"invalid port {text!r}: for a ping, write {PING}")
    if not found:
        listed = ", ".join(several_ports(text))
        advice = f"write each port as an item of its own: [{listed}]" if listed else f"expected {_A_PORT}"
        raise ValueError(f"invalid port {text!r}: {advice}")
    first, last = decimal(found[1]), decimal(found[2] or found[1])
    protocol = (found[3] or "").upper()
    if protocol in _MEANT_CHECKS:
        meant = f"{text.partition('/')[0]}/{_MEANT_CHECKS[protocol]}"
        raise ValueError(
            f"invalid protocol {found[3]!r} in {text!r}: to check the server name, write {meant}"
        )
    if protocol not in _NATIVE_PROTOCOLS and protocol not in Check.__members__:
        raise ValueError(
            f"invalid protocol {found[3]!r} in {text!r}: expected TCP, UDP, SCTP or ANY, or TLS or HTTP to "
            "check the server name"
        )
    if not 1 <= first <= last <= 65535:
        raise ValueError(
            f"invalid port {text!r}: must be 1 to 65535, with the lower port first in a range; to allow "
            "every port, omit the ports"
        )
    if protocol in Check.__members__:
        if first <= addresses.DNS_PORT <= last:
            raise ValueError(
                f"{text!r} includes port 53, which is reserved for DNS and cannot be checked: remove that "
                "port"
            )
        return CheckedPorts.of(first, last, Check[protocol])
    return tuple(PortRange(number, first, last) for number in _NATIVE_PROTOCOLS[protocol])


def decimal(text: str) -> int:
    """Return a port number; ValueError for a leading zero, which Cilium reads as octal."""
    if len(text) > 1 and text.startswith("0"):
        raise ValueError(f"invalid port {text!r}: remove the leading zero, which Cilium reads as octal")
    if len(text) > 5:
        raise ValueError(f"invalid port {text[:20]!r}: must be at most 65535")
    return int(text)


Name: TypeAlias = Annotated[Pattern, PlainValidator(_name)]
NamePattern: TypeAlias = Annotated[Pattern, PlainValidator(_pattern)]
Mac: TypeAlias = Annotated[bytes, PlainValidator(_mac)]
Prefix: TypeAlias = Annotated[Network, PlainValidator(_prefix)]
Client: TypeAlias = Annotated[Network | bytes | Literal["host"], PlainValidator(read_client)]
LoosePrefix: TypeAlias = Annotated[Network, PlainValidator(_loose_prefix)]
NativePorts: TypeAlias = Annotated[tuple[PortRange, ...], PlainValidator(_native_ports)]
SetNames: TypeAlias = Annotated[tuple[str, ...], PlainValidator(_sets)]


# --- shared by all documents

ANNOTATION_READERS = {BUDGET_ANNOTATION: read_budget, SET_ANNOTATION: _annotated_sets}


class PolicyMetadata(Metadata):
    """The identity of a policy or endpoint, with the annotations that are ours."""

    @model_validator(mode="after")
    def _our_annotations(self) -> Self:
        for key, value in (self.annotations or {}).items():
            if key in ANNOTATIONS and value not in ANNOTATIONS[key]:
                expected = " or ".join(f'"{each}"' for each in ANNOTATIONS[key])
                raise FaultError(f"expected {expected}", "annotations", key)
            if key in ANNOTATION_READERS:
                try:
                    ANNOTATION_READERS[key](value)
                except ValueError as error:
                    raise FaultError(str(error), "annotations", key) from None
            elif key.startswith("dnsproxy/") and key not in ANNOTATIONS:
                known = ", ".join((*ANNOTATIONS, *ANNOTATION_READERS))
                raise FaultError(f"unknown annotation; supported annotations: {known}", "annotations", key)
        return self

    @property
    def cname_targets(self) -> bool:
        """Tell whether CNAME targets count as matched names in this object's rules."""
        return (self.annotations or {}).get(CNAME_ANNOTATION) == "true"

    @property
    def explicit_cnames(self) -> bool | None:
        """Return the value of the annotation for CNAME targets, or None without it."""
        return self.cname_targets if CNAME_ANNOTATION in (self.annotations or {}) else None

    @property
    def check_names(self) -> bool:
        """Tell whether ports 443 and 80 of this policy's names count as `443/TLS` and `80/HTTP`."""
        return (self.annotations or {}).get(CHECK_ANNOTATION) == "true"

    @property
    def query_limits(self) -> QueryLimits | None:
        """The values of `dns.strict` and `dns.budget` for the endpoints of this policy, if it has any."""
        return QueryLimits.of_annotations(self.annotations)

    @property
    def sets(self) -> tuple[str, ...]:
        """The sets that the annotation names for all names that this policy allows."""
        text = (self.annotations or {}).get(SET_ANNOTATION)
        return _annotated_sets(text) if text else ()

    @property
    def audit(self) -> bool:
        """Tell whether this policy refuses nothing, and only reports."""
        return (self.annotations or {}).get(MODE_ANNOTATION) == "audit"


class PolicyObject(KubernetesObject):
    """The head of every policy and endpoint."""

    metadata: PolicyMetadata


class Requirement(CamelModel):
    """One entry of matchExpressions."""

    key: str
    operator: Literal["In", "NotIn", "Exists", "DoesNotExist"]
    values: list[str] | None = None

    @model_validator(mode="after")
    def _values_fit(self) -> Self:
        if self.operator in ("In", "NotIn") and not self.values:
            raise FaultError(f"{self.operator} needs at least one value", "values")
        if self.operator in ("Exists", "DoesNotExist") and self.values:
            raise FaultError(f"{self.operator} takes no values", "values")
        return self


class Selector(CamelModel):
    """A label selector; an empty one selects everything in its scope."""

    match_labels: dict[str, str] | None = None
    match_expressions: list[Requirement] | None = None

    def requirements(self) -> list[Requirement]:
        """Return all that must hold, matchLabels included."""
        labels = (self.match_labels or {}).items()
        equal = [Requirement.model_construct(key=key, operator="In", values=[value]) for key, value in labels]
        return equal + (self.match_expressions or [])
