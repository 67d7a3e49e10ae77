"""What chrony needs to renew its keys for NTS.

An audit does not show that: chrony keeps its keys across boots, and renews them only after four weeks.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dns.inet import is_address

from dnsproxy.explain.entries import overrides
from dnsproxy.explain.entries.proposal import Proposal
from dnsproxy.explain.learn import learn
from dnsproxy.linux import chrony
from dnsproxy.rules.pattern import is_sayable
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy

REASON: Final = "chrony renews its keys for NTS there, every few weeks"


def entries(
    policy: Policy, table: EndpointTable, endpoint: Endpoint, seen: Sequence[learn.Need]
) -> list[tuple[Proposal, str]]:
    """Return what an endpoint lacks beyond what was `seen`, with a comment, if chrony belongs to it."""
    if not (endpoint.is_host or endpoint.units):
        return []
    unit, sources = chrony.nts_sources()
    has_chrony = table.of_unit(unit) is None if endpoint.is_host else unit in endpoint.units
    if not has_chrony:
        return []
    return [(proposal, REASON) for proposal in missing(policy, endpoint, sources, seen)]


def missing(
    policy: Policy, endpoint: Endpoint, sources: Sequence[chrony.NtsSource], seen: Sequence[learn.Need] = ()
) -> Iterator[Proposal]:
    """Yield an entry for each source whose port for keys is not allowed or denied, and was not `seen`."""
    recorded = {need.subject: need for need in seen}
    for source in filter(_fits_in_policy, sources):
        subject = source.host if is_address(source.host) else f"{source.host}."
        need = recorded.get(subject, learn.Need(subject, ports=(), times=0))
        # If chrony has looked the name up before the audit, the name lacks the port for the time too.
        unseen = [port for port in (source.time_port, source.key_port) if port not in (need.ports or ())]
        closed = [port for port in unseen if not learn.allows(policy, endpoint, need._replace(ports=(port,)))]
        if source.key_port not in closed:
            continue
        cidrs = list(need.private)
        if need.is_name:
            name = names.from_text(subject)
            if overrides.of_name(policy, endpoint, name):
                continue
            # A server in a private network needs the same permission as for its other ports.
            for grant in policy.view(endpoint).verdict(name).grants.allowing:
                cidrs += map(str, grant.cidrs)
        yield Proposal(
            subject=source.host,
            is_address=not need.is_name,
            ports=tuple(closed),
            cidrs=tuple(dict.fromkeys(cidrs)),
        )


def _fits_in_policy(source: chrony.NtsSource) -> bool:
    """Tell whether an entry can name a source. chrony starts even if a name or a port is invalid."""
    if not all(0 < int(port.partition("/")[0]) <= 65535 for port in (source.time_port, source.key_port)):
        return False
    if is_address(source.host):
        return "%" not in source.host
    try:
        names.from_text(source.host)
    except ValueError:
        return False
    return is_sayable(source.host)
