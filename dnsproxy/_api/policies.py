"""Loads policies and asks them for a verdict, without a proxy, a network or any capability."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, Self, get_args

from dnsproxy._api.endpoints import Endpoint, convert
from dnsproxy.errors import DocumentError, Problem
from dnsproxy.explain.why import judge
from dnsproxy.rules.compiled import Destination, Flow, decide
from dnsproxy.rules.endpoints import EndpointTable, built_in_host
from dnsproxy.rules.entries import no_name, to_ascii
from dnsproxy.rules.policy import Enforcement, Policy
from dnsproxy.rules.ports import PROTOCOLS
from dnsproxy.sources import folder, list_files
from dnsproxy.sources.documents.loading import joined
from dnsproxy.sources.documents.parsing import FileParser
from dnsproxy.util import files
from dnsproxy.util.yaml.yamlparse import Budget
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from os import PathLike

    from dnsproxy.rules import endpoints as internal
    from dnsproxy.rules.compiled import Decision, Port
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.statements import Statement
    from dnsproxy.sources.documents.lists import ListReader

_NAME: Final = re.compile(r"[\w.-]+")
_BOTH_FAMILIES: Final = ("192.0.2.1", "2001:db8::1")  # for an endpoint of which only the labels are given


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """What the policies say about a query or a connection. It is true if they allow it."""

    allowed: bool
    reason: str
    rule: str | None = None  # the rule that has decided, with its file and line
    audited: bool = False  # it is denied, and passes all the same because of audit mode
    checked: bool = False  # it is allowed only if TLS or HTTP shows an allowed server name

    def __bool__(self) -> bool:
        return self.allowed


class Policies:
    """Checked policies, with the endpoints that their documents declare. Use `from_files` or `from_text`."""

    _table: EndpointTable
    _statements: Sequence[Statement]
    _notes: Sequence[Problem]
    _left_out: tuple[Problem, ...]  # why some files were not read as policies
    _empty_text: str = ""  # the `filename` of the text, if that was empty
    _compiled: dict[Enforcement, Policy]

    def __init__(self) -> None:
        raise TypeError("use Policies.from_files or Policies.from_text")

    @classmethod
    def from_files(
        cls, *paths: str | PathLike[str], recursive: bool = False, server_names: bool = False
    ) -> Self:
        """Read files and folders. DocumentError has every error, also a policy that would be left out.

        With `server_names`, ports with Cilium's `serverNames` are checked instead of closed.
        """
        if not paths:
            raise TypeError("from_files needs at least one file or directory")
        selection = folder.named(map(Path, paths), "read" if recursive else "name")
        if selection.missing:
            raise DocumentError(selection.missing)
        if not selection.texts:
            raise DocumentError.of(paths[0], files.NO_FILES)
        return cls._from_texts(
            selection.texts, [*selection.unread, *selection.notes], server_names, list_files.read
        )

    @classmethod
    def from_text(cls, text: str, *, filename: str = "<text>", server_names: bool = False) -> Self:
        """Read documents in YAML or JSON. `filename` appears in errors and in the places of rules."""
        policies = cls._from_texts([(filename, text)], [], server_names)
        if files.is_blank(text):
            policies._empty_text = filename
        return policies

    @classmethod
    def _from_texts(
        cls,
        texts: Iterable[tuple[str, str]],
        left_out: Iterable[Problem],
        server_names: bool,
        read_list: ListReader | None = None,
    ) -> Self:
        parser = FileParser(server_names=server_names, read_list=read_list)
        content = joined(parser.parse(texts, Budget()))
        endpoints = content.endpoints
        policies = cls.__new__(cls)
        host = built_in_host()
        host = next((endpoint for endpoint in endpoints if endpoint.key == host.key), host)
        policies._table = EndpointTable(endpoints, host)
        policies._left_out = tuple(left_out)
        policies._statements, policies._notes = content.statements, [*policies._left_out, *content.notes]
        policies._compiled = {}
        return policies

    def _compile(self, enforcement: Enforcement) -> Policy:
        """Return a new compiled policy. A proxy changes the one that it gets, so it must not be shared."""
        policy = Policy(self._statements, self._table, enforcement)
        policy.notes = list(self._notes)
        return policy

    @property
    def notes(self) -> list[str]:
        """Sentences about skipped files, and about parts of the documents that are not enforced."""
        return [str(note) for note in self._notes]

    def verdict(
        self,
        host: str,
        port: int | None = None,
        *,
        endpoint: str | Endpoint,
        protocol: Literal["tcp", "udp", "sctp"] = "tcp",
        enforcement: Literal["default", "always", "audit"] = "default",
    ) -> Verdict:
        """Tell whether an endpoint may connect to a name or an address; without a port, query the name.

        `endpoint` is an `Endpoint`, or the name or an address of one in the documents. A name is taken to
        have a public address. ValueError if an argument is invalid.
        """
        target, destination_port = _read_host(host), _read_port(port, protocol)
        if enforcement not in get_args(Enforcement):
            raise ValueError(f"invalid enforcement {enforcement!r}: must be default, always or audit")
        if enforcement not in self._compiled:
            self._compiled[enforcement] = self._compile(enforcement)
        policy = self._compiled[enforcement]

        client = self._find(endpoint)
        if client is None:
            return Verdict(allowed=False, reason=f"no endpoint has the address {endpoint}")
        try:
            if isinstance(target, bytes):
                return _judge_name(policy, client, target, destination_port)
            if destination_port is None:
                raise ValueError(f"{host} is an address, so it needs a port")
            flow = Flow(Destination(target.address, destination_port), local=_is_loopback(target.address))
            return _of_connection(policy, client, decide(policy.connections(client), flow))
        finally:
            if isinstance(endpoint, Endpoint):
                policy.forget(client)

    def _find(self, endpoint: str | Endpoint) -> internal.Endpoint | None:
        """Return the internal form of an endpoint; None for an address that no endpoint has."""
        if isinstance(endpoint, Endpoint):
            is_host = (endpoint.namespace, endpoint.name) == (self._table.host.namespace, "host")
            is_complete = endpoint.addresses or endpoint.macs or is_host
            return convert(endpoint if is_complete else replace(endpoint, addresses=_BOTH_FAMILIES))
        if named := self._table.named(endpoint):
            return named
        try:
            return self._table.find(addresses.unmapped(addresses.from_text(endpoint)))
        except ValueError:
            known = ", ".join(declared.key for declared in self._table.endpoints[:10])
            raise ValueError(
                f"unknown or ambiguous endpoint {endpoint!r}; known endpoints: {known}"
            ) from None


def _read_host(host: str) -> bytes | Destination:
    """Return a wire name, or an address as a destination without a port."""
    try:
        return Destination(addresses.unmapped(addresses.from_text(host)), None)
    except ValueError:
        pass
    if no_name(host) or not _NAME.fullmatch(name := to_ascii(host)):
        raise ValueError(f"invalid host {host!r}: must be a name or an IP address, without a port or scheme")
    return names.from_text(name)


def _read_port(port: int | None, protocol: str) -> Port | None:
    if protocol.upper() not in PROTOCOLS:
        raise ValueError(f"invalid protocol {protocol!r}: must be tcp, udp or sctp")
    if port is None:
        return None
    if not isinstance(port, int) or not 1 <= port <= 65535:
        raise ValueError(f"invalid port {port!r}: must be 1 to 65535")
    return PROTOCOLS[protocol.upper()], port


def _is_loopback(address: bytes) -> bool:
    return ip_address(address).is_loopback


def _judge_name(policy: Policy, client: internal.Endpoint, name: bytes, port: Port | None) -> Verdict:
    query = policy.view(client).verdict(name)
    if port is None or not query.allowed:
        audited = query.audited and not query.allowed
        return Verdict(allowed=query.allowed, reason=query.reason, rule=_place(query.rule), audited=audited)
    decision, _ = judge.of_name(policy.connections(client), client.versions, port, query.grants.grants, name)
    return _of_connection(policy, client, decision)


def _of_connection(policy: Policy, client: internal.Endpoint, decision: Decision) -> Verdict:
    if decision.rule is not None:
        reason = f"a rule {'allows' if decision.allowed else 'denies'} this connection"
    else:
        reason = (
            "no policy restricts this connection" if decision.allowed else "no rule allows this connection"
        )
    connections = policy.connections(client)
    enforced = {part.rule for denial in connections.despite_audit for part in denial.parts or (denial,)}
    audited = connections.audited and not decision.allowed and decision.rule not in enforced
    return Verdict(
        allowed=decision.allowed,
        reason=reason,
        rule=_place(decision.rule),
        audited=audited,
        checked=decision.checked,
    )


def _place(rule: Rule | None) -> str | None:
    return None if rule is None else judge.rule_place(rule)
