"""Cilium's policies as models: `CiliumNetworkPolicy` and `CiliumClusterwideNetworkPolicy` (cilium.io/v2).

A document that a cluster accepts is accepted here too, with the parts that are not enforced
(`cilium_reader.py` makes notes on those). A document that a cluster refuses, by its schema or by the checks
of the agent, is refused with the reason, apart from invalid labels, GRE with a port, and names with letters
outside ASCII. Two faults are refused here and accepted there: a port with a leading zero (Cilium reads it as
octal) and a name that is too long for DNS (no query can match it).
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self, TypeAlias

from pydantic import AfterValidator, Field, ValidationInfo, model_validator

from dnsproxy.rules import icmp
from dnsproxy.rules.ports import PROTOCOLS, PortRange
from dnsproxy.sources.documents.fields import (
    LENIENT,
    LoosePrefix,
    Name,
    NamePattern,
    PolicyObject,
    Selector,
    decimal,
)
from dnsproxy.util.yaml.yamldoc import CamelModel, FaultError

if TYPE_CHECKING:
    from pydantic import ModelWrapValidatorHandler

    from dnsproxy.rules.pattern import Pattern
    from dnsproxy.util.yaml.yamldoc import Path
    from dnsproxy.wire.addresses import Network

MAX_PORTS = 40  # ports of one toPorts entry, Cilium's limit
PORTLESS = {"IGMP": 2, "IPIP": 4, "IPV6": 41, "GRE": 47, "ESP": 50, "AH": 51, "VRRP": 112}  # IANA numbers
OTHER_PROTOCOLS = ("ICMP", "ICMPV6", *PORTLESS)


def _not_root(pattern: Pattern) -> Pattern:
    if pattern.text == ".":
        raise ValueError("the root name '.' is not valid in a Cilium policy: write a domain name")
    return pattern


class DnsRule(CamelModel):
    """One entry of toFQDNs or of rules.dns."""

    match_name: Annotated[Name, AfterValidator(_not_root)] | None = None
    match_pattern: Annotated[NamePattern, AfterValidator(_not_root)] | None = None

    @model_validator(mode="after")
    def _one_of_them(self) -> Self:
        if (self.match_name is None) == (self.match_pattern is None):
            raise ValueError("expected exactly one of matchName and matchPattern")
        return self

    @property
    def names(self) -> Pattern:
        """The pattern, from `matchName` or `matchPattern`."""
        return self.match_name or self.match_pattern  # type: ignore[return-value]  # one is there, see above


_SERVICE_NAME = re.compile(r"(?=.*[A-Za-z])[A-Za-z0-9]+(?:-[A-Za-z0-9]+)*").fullmatch


class PortProtocol(CamelModel):
    """One port, range of ports, or named port, of one protocol or of all."""

    port: str = "0"
    end_port: Annotated[int, Field(ge=0, le=65535)] | None = None
    protocol: str | None = None

    @model_validator(mode="after")
    def _legal(self) -> Self:
        known = (*PROTOCOLS, *OTHER_PROTOCOLS, "ANY", "")
        if (self.protocol or "").upper() not in known:
            raise FaultError(
                f"unknown protocol {self.protocol!r}: expected TCP, UDP, SCTP or ANY", "protocol"
            )
        if "port" not in self.model_fields_set and (self.protocol or "").upper() not in PORTLESS:
            raise FaultError("required, but missing", "port")
        try:
            self._check_port()
        except ValueError as error:
            raise FaultError(str(error), "port") from None
        return self

    def _check_port(self) -> None:
        if self.port.isascii() and self.port.isdigit():
            if decimal(self.port) > 65535:
                raise ValueError(f"invalid port {self.port!r}: must be at most 65535")
        elif not _SERVICE_NAME(self.port) or len(self.port) > 15:
            raise ValueError(
                f"invalid port {self.port!r}: must be a number, or a service name of at most 15 letters, "
                "digits and '-'"
            )

    @property
    def number(self) -> int | None:
        """The number; None for a named port."""
        return int(self.port) if self.port.isdigit() else None

    @property
    def last(self) -> int | None:
        """The last port of the range, or the port itself; None for a named port."""
        return self.number if self.number is None else max(self.number, self.end_port or 0)

    @property
    def protocols(self) -> tuple[int, ...]:
        """The IANA numbers of the protocols that have ports."""
        name = (self.protocol or "ANY").upper()
        return tuple(number for each, number in PROTOCOLS.items() if name in (each, "ANY"))

    def ranges(self) -> tuple[PortRange, ...]:
        """Return the port as ranges, one for each protocol: all ports for port 0, none for a named port."""
        if self.number is None or self.last is None:
            return ()
        if not self.last and (portless := PORTLESS.get((self.protocol or "").upper())):
            return (PortRange(portless, 0, 65535),)
        first, last = (self.number, self.last) if self.last else (0, 65535)
        return tuple(PortRange(protocol, first, last) for protocol in self.protocols)


class IcmpField(CamelModel):
    """One type of ICMP message."""

    family: Literal["IPv4", "IPv6", ""] | None = None
    type: Any

    @model_validator(mode="after")
    def _legal(self) -> Self:
        try:
            self.range()
        except ValueError as error:
            raise FaultError(str(error), "type") from None
        return self

    def range(self) -> PortRange:
        """Return the type in the place of a port."""
        protocol = icmp.ICMPV6 if self.family == "IPv6" else icmp.ICMP
        number = icmp.type_number(protocol, self.type)
        return PortRange(protocol, number, number)


class IcmpRule(CamelModel):
    """One entry of icmps."""

    fields: Annotated[list[IcmpField], Field(max_length=MAX_PORTS)] | None = None

    @model_validator(mode="wrap")
    @classmethod
    def _tolerated(
        cls, value: object, handler: ModelWrapValidatorHandler[Self], info: ValidationInfo
    ) -> Self:
        try:
            return handler(value)
        except ValueError:
            if info.context != LENIENT:
                raise
            return handler({})  # Release 0.1.0 accepted any entry, and enforced none.


class L7Rules(CamelModel):
    """The requests that may pass. Only one kind of rule may have entries."""

    dns: list[DnsRule] | None = None
    http: list[Any] | None = None
    kafka: list[Any] | None = None
    l7proto: str | None = Field(None, alias="l7proto")
    l7: list[Any] | None = None

    @model_validator(mode="after")
    def _one_kind(self) -> Self:
        if len(self.kinds()) > 1:
            raise ValueError(
                f"cannot combine {' and '.join(self.kinds())} in one toPorts entry: use a separate entry "
                "for each"
            )
        return self

    def kinds(self) -> list[str]:
        """Return the kinds of rules that have entries."""
        found = [kind for kind in ("dns", "http", "kafka") if getattr(self, kind)]
        return found + ["l7"] * bool(self.l7proto or self.l7)


class Ports(CamelModel):
    """A list of ports."""

    ports: Annotated[list[PortProtocol], Field(max_length=MAX_PORTS)] | None = None

    def ranges(self) -> tuple[PortRange, ...]:
        """Return all ports as ranges."""
        return tuple(each for port in self.ports or () for each in port.ranges())

    def narrowing(self) -> list[str]:
        """Return the keys with conditions on these ports that cannot be checked here."""
        return []


class PortDenyRule(Ports):
    """Ports of a deny rule."""

    @model_validator(mode="before")
    @classmethod
    def _ports_only(cls, value: Any) -> Any:  # noqa: ANN401 - any plain value
        if isinstance(value, dict) and "rules" in value:
            raise FaultError("a deny rule supports only ports: remove `rules`", "rules")
        return value


class PortRule(Ports):
    """Ports, and the requests that may pass on them."""

    rules: L7Rules | None = None
    terminating_tls: Any = Field(None, alias="terminatingTLS")
    originating_tls: Any = Field(None, alias="originatingTLS")
    server_names: list[Any] | None = None
    listener: Any = None

    @model_validator(mode="after")
    def _ports_fit_rules(self) -> Self:
        kinds = self.kinds()
        if kinds == ["dns"] and not self.ports:
            raise ValueError('DNS rules need ports, such as ports: [{port: "53", protocol: ANY}]')
        for place, port in enumerate(self.ports or ()):
            if kinds and port.number == 0 and not port.end_port:
                raise FaultError(
                    f"{kinds[0]} rules cannot use port 0, which means every port: specify a port",
                    "ports",
                    place,
                )
            if kinds == ["dns"] and port.number is not None and port.last != port.number:
                raise FaultError(
                    "DNS rules do not support port ranges: list each port", "ports", place, "endPort"
                )
            if kinds and kinds != ["dns"] and (port.protocol or "").upper() != "TCP":
                raise FaultError(
                    f"{kinds[0]} rules need protocol TCP; only DNS rules support other protocols",
                    "ports",
                    place,
                )
        return self

    def kinds(self) -> list[str]:
        """Return the kinds of rules for requests that have entries."""
        return self.rules.kinds() if self.rules else []

    def narrowing(self) -> list[str]:
        """Return the keys with conditions on these ports that cannot be checked here."""
        names = "server_names", "listener", "terminating_tls", "originating_tls"
        keys = [str(type(self).model_fields[name].alias) for name in names if getattr(self, name)]
        return [f"rules.{kind}" for kind in self.kinds() if kind != "dns"] + keys


class CidrRule(CamelModel):
    """A prefix except for some smaller ones, or a group of prefixes that only a cluster knows."""

    cidr: LoosePrefix | None = None
    cidr_group_ref: str | None = None
    cidr_group_selector: Any = None
    except_: list[LoosePrefix] | None = Field(None, alias="except")

    @model_validator(mode="after")
    def _one_source(self) -> Self:
        given = [self.cidr, self.cidr_group_ref, self.cidr_group_selector]
        if sum(each is not None for each in given) != 1:
            raise ValueError("expected exactly one of cidr, cidrGroupRef and cidrGroupSelector")
        for place, network in enumerate(self.except_ or ()):
            if self.cidr is not None and not _inside(network, self.cidr):
                raise FaultError(f"{network} is not inside {self.cidr}", "except", place)
        return self


def _inside(network: Network, other: Network) -> bool:
    return network.version == other.version and network.subnet_of(other)  # type: ignore[arg-type]  # one family


Entity: TypeAlias = Literal[
    "all", "cluster", "health", "host", "ingress", "init", "kube-apiserver", "none", "remote-node",
    "cluster-mesh", "unmanaged", "world", "world-ipv4", "world-ipv6",
]  # fmt: skip


class PeersModel(CamelModel):
    """The peers of a rule. Only one kind (`toCIDR`, `toFQDNs`, ...) may have entries."""

    def peers(self) -> dict[str, list[Any]]:
        """Return the peers by key, also empty lists."""
        found = {}
        for name, field in type(self).model_fields.items():
            value = getattr(self, name)
            if (
                name.startswith(("to_", "from_"))
                and not name.endswith(("_ports", "_requires"))
                and value is not None
            ):
                found[str(field.alias)] = value
        return found

    @model_validator(mode="after")
    def _one_kind_of_peer(self) -> Self:
        filled = [key for key, value in self.peers().items() if value]
        if len(filled) > 1:
            raise FaultError(
                f"cannot combine {' and '.join(filled)} in one rule: write a separate rule for each kind of "
                "peer",
                filled[1],
            )
        if getattr(self, "icmps", None) and getattr(self, "to_ports", None):
            raise FaultError("cannot combine icmps and toPorts in one rule: write two rules", "icmps")
        return self


class EgressPeers(PeersModel):
    """The peers of an egress rule."""

    to_endpoints: list[Selector] | None = None
    to_cidr: list[LoosePrefix] | None = Field(None, alias="toCIDR")
    to_cidr_set: list[CidrRule] | None = Field(None, alias="toCIDRSet")
    to_entities: list[Entity] | None = None
    to_services: list[dict[str, Any]] | None = None
    to_groups: list[dict[str, Any]] | None = None
    to_nodes: list[Selector] | None = None
    icmps: list[IcmpRule] | None = None

    def icmp_types(self) -> tuple[PortRange, ...]:
        """Return the types of all entries of icmps."""
        return tuple(field.range() for entry in self.icmps or () for field in entry.fields or ())


class EgressRule(EgressPeers):
    """The connections and DNS queries that an endpoint may make."""

    to_fqdns: list[DnsRule] | None = Field(None, alias="toFQDNs")
    to_ports: list[PortRule] | None = None
    authentication: Any = None


class EgressDenyRule(EgressPeers):
    """Connections that an endpoint may not make, even if another rule allows them."""

    to_ports: list[PortDenyRule] | None = None

    @model_validator(mode="before")
    @classmethod
    def _no_names(cls, value: Any) -> Any:  # noqa: ANN401 - any plain value
        if isinstance(value, dict) and "toFQDNs" in value:
            raise FaultError(
                "egressDeny does not support toFQDNs: remove it; names that no rule allows are already "
                "denied",
                "toFQDNs",
            )
        return value


class IngressPeers(PeersModel):
    """The peers of an ingress rule. Ingress is not enforced here."""

    from_endpoints: list[Selector] | None = None
    from_cidr: list[LoosePrefix] | None = Field(None, alias="fromCIDR")
    from_cidr_set: list[CidrRule] | None = Field(None, alias="fromCIDRSet")
    from_entities: list[Entity] | None = None
    from_groups: list[dict[str, Any]] | None = None
    from_requires: list[Selector] | None = None  # of older versions of Cilium
    from_nodes: list[Selector] | None = None
    icmps: list[Any] | None = None


class IngressRule(IngressPeers):
    """Allowed connections to an endpoint."""

    to_ports: list[PortRule] | None = None
    authentication: Any = None

    @model_validator(mode="after")
    def _no_dns(self) -> Self:
        for place, entry in enumerate(self.to_ports or ()):
            if entry.kinds() == ["dns"]:
                raise FaultError("DNS rules are only valid under egress", "toPorts", place, "rules", "dns")
        return self


class IngressDenyRule(IngressPeers):
    """Denied connections to an endpoint."""

    to_ports: list[PortDenyRule] | None = None


class DefaultDeny(CamelModel):
    """Whether selected endpoints are denied everything that no rule allows."""

    ingress: bool | None = None
    egress: bool | None = None


class LogValue(CamelModel):
    """Text for Cilium's log."""

    value: str | None = None


class CiliumRule(CamelModel):
    """One rule: the endpoints or nodes that it selects, and their permissions."""

    endpoint_selector: Selector | None = None
    node_selector: Selector | None = None
    ingress: list[IngressRule] | None = None
    ingress_deny: list[IngressDenyRule] | None = None
    egress: list[EgressRule] | None = None
    egress_deny: list[EgressDenyRule] | None = None
    enable_default_deny: DefaultDeny | None = None
    labels: list[Any] | None = None
    description: str | None = None
    log: LogValue | None = None

    @model_validator(mode="after")
    def _complete(self) -> Self:
        if (self.endpoint_selector is None) == (self.node_selector is None):
            raise ValueError("expected exactly one of endpointSelector and nodeSelector")
        if not (self.ingress or self.ingress_deny or self.egress or self.egress_deny):
            raise ValueError(
                "at least one of ingress, ingressDeny, egress and egressDeny must contain a rule; to deny "
                "all egress, write egress: [{}]"
            )
        if self.node_selector is not None:
            self._check_node()
        return self

    def _check_node(self) -> None:
        for place, rule in enumerate(self.egress or ()):
            _check_requests(rule.to_ports, ("dns",), "egress", place)
        for place, rule_in in enumerate(self.ingress or ()):
            _check_requests(rule_in.to_ports, (), "ingress", place)


def _check_requests(entries: list[PortRule] | None, legal: tuple[str, ...], *path: str | int) -> None:
    for place, entry in enumerate(entries or ()):
        if not set(entry.kinds()) <= set(legal):
            only = "only DNS rules" if legal else "no layer 7 rules"
            raise FaultError(
                f"a policy with nodeSelector supports {only} here", *path, "toPorts", place, "rules"
            )


class CiliumNetworkPolicy(PolicyObject):
    """Cilium's namespaced policy."""

    spec: CiliumRule | None = None
    specs: list[CiliumRule] | None = None
    status: Any = None

    @model_validator(mode="after")
    def _has_rules(self) -> Self:
        if self.spec is None and not self.specs:
            raise ValueError("spec or specs is required")
        for path, rule in self.rules():
            if rule.node_selector is not None and not self.cluster_wide:
                raise FaultError(
                    "nodeSelector is only valid in a CiliumClusterwideNetworkPolicy: change the kind, or "
                    "use endpointSelector",
                    *path,
                    "nodeSelector",
                )
        return self

    @property
    def cluster_wide(self) -> bool:
        """Tell whether the policy is for all namespaces."""
        return isinstance(self, CiliumClusterwideNetworkPolicy)

    def rules(self) -> list[tuple[Path, CiliumRule]]:
        """Return every rule with its path."""
        first: list[tuple[Path, CiliumRule]] = [(("spec",), self.spec)] if self.spec else []
        return first + [(("specs", place), rule) for place, rule in enumerate(self.specs or ())]


class CiliumClusterwideNetworkPolicy(CiliumNetworkPolicy):
    """Cilium's policy for all namespaces and for nodes."""
