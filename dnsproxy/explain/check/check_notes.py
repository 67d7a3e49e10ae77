"""The notes of `check` on name checks that cannot pass, or that cannot see everything."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem
from dnsproxy.explain.check.query_limits import rule_for_every_name, selections_of
from dnsproxy.rules.grants import TCP
from dnsproxy.rules.listed import parts
from dnsproxy.rules.ports import Check, port_set
from dnsproxy.rules.query_limits import STRICT_ANNOTATION
from dnsproxy.rules.strict import StrictNames, access_to_world

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator

    from dnsproxy.rules.compiled import Port
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.selection import Selection
    from dnsproxy.rules.statements import Statement

# The usual ports of protocols whose clients send something else before a TLS hello.
_PLAIN_FIRST: Final = {
    21: "FTP", 22: "SSH", 25: "SMTP", 110: "POP3", 143: "IMAP", 389: "LDAP", 587: "SMTP",
    1433: "SQL Server", 3306: "MySQL", 4222: "NATS", 5222: "XMPP", 5432: "PostgreSQL",
}  # fmt: skip


def notes(policy: Policy, endpoints: Iterable[Endpoint]) -> Iterator[Problem]:
    """Yield the notes for all rules that check TLS names."""
    found = [note for statement in policy.statements for note in _without_hello(statement)]
    found += (note for each in selections_of(policy, endpoints) for note in _shared_by_browsers(policy, each))
    for rule, message in found:
        yield Problem(rule.file, rule.line, rule.column, rule.path, message)


def _tls_rules(statement: Statement) -> Iterator[tuple[Rule, Container[Port]]]:
    for _, grant in parts(statement.grants):  # A list gets one note, at the entry that names it.
        if grant.check is Check.TLS:
            yield grant.rule, grant.ports or ()
    for access in statement.checked:
        if access.check is Check.TLS:
            yield access.rule, port_set(access.ports) or ()


def _without_hello(statement: Statement) -> Iterator[tuple[Rule, str]]:
    """Yield a note for each TLS check on the port of a protocol that begins in plain text."""
    for rule, ports in _tls_rules(statement):
        # If a nearby port is open too, we take it for a range, which is not meant for one protocol. The very
        # next port would not show that, since 21 and 22 are both in the table.
        usual = (port for port in _PLAIN_FIRST if (TCP, port) in ports and (TCP, port + 2) not in ports)
        for port in usual:
            message = (
                f"{_PLAIN_FIRST[port]} does not usually begin with a TLS hello, so the check of port {port} "
                f"would reset its connections. Open {port}/TCP without a check"
            )
            yield rule, message


def _shared_by_browsers(policy: Policy, selection: Selection) -> Iterator[tuple[Rule, str]]:
    """Yield a note if a browser can resolve another name of an allowed server (RFC 9113 section 9.1.1)."""
    every_name = rule_for_every_name(selection)
    # An unrestricted endpoint needs no note. Nor does one with a rule for the whole world, to which
    # `dns.strict` would leave all names anyway.
    if every_name is None or not selection.restricted or access_to_world(selection.connections):
        return
    if StrictNames.of(selection, policy.limits_of(selection)):  # `dns.strict` denies the other names.
        return
    if any((TCP, 443) in ports for statement in selection.statements for _, ports in _tls_rules(statement)):
        message = (
            "server names are checked, but every name is resolved. A browser then reaches other sites of the "
            "same address and certificate through an allowed HTTP/2 connection, which no check can see. "
            f'To stop that, set dns.strict, or the annotation {STRICT_ANNOTATION}: "true"'
        )
        yield every_name, message
