"""What a device loses when a policy begins to restrict it by its MAC address, and how it can keep its names.

Such a device must gain nothing by taking another address, so a file for a part of its link stops allowing it
anything (docs/design/clients.md). The audit has not recorded the names of that file, since they were allowed.

For example, tvs.yaml allows `*.video.example:443` and `time.example:123` to 10.1.0.0/29, and the device has
asked for cdn.video.example. Its review offers `cdn.video.example:443`, and says that both entries would go.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from dnsproxy.explain.entries.proposal import Proposal
from dnsproxy.explain.learn import learn
from dnsproxy.namemanager.elements import port_text
from dnsproxy.rules.pattern import is_sayable
from dnsproxy.rules.ports import PROTOCOLS, ranges_of
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.statements import Statement

SHOWN: Final = 20  # entries of one file


def lost_statements(before: Policy, after: Policy, endpoint: Endpoint) -> list[Statement]:
    """Return the statements that allow an endpoint something only before a change."""
    withheld_before = {statement.title for statement in before.withheld(endpoint)}
    return [statement for statement in after.withheld(endpoint) if statement.title not in withheld_before]


def entries(
    used: Iterable[bytes], before: Policy, after: Policy, endpoint: Endpoint
) -> Iterator[tuple[Proposal, str]]:
    """Yield the entries with which an endpoint keeps what it has for the `used` wire names, with reasons."""
    lost = {statement.title for statement in lost_statements(before, after, endpoint)}
    if not lost:
        return
    for name in sorted(used, key=names.to_text):
        verdict, subject = before.view(endpoint).verdict(name), names.to_text(name).removesuffix(".")
        if not (verdict.allowed and verdict.rule and is_sayable(subject)):
            continue
        grants = [grant for grant in verdict.grants.allowing if grant.rule.policy in lost]
        rule = grants[0].rule if grants else verdict.rule
        if rule.policy not in lost:
            continue
        for proposal in _proposals(subject, grants):
            # An entry for every port is kept in any case, since `allows` can try only single ports.
            need = learn.Need(f"{subject}.", proposal.ports, 1)
            if proposal.ports is None or proposal.cidrs or not learn.allows(after, endpoint, need):
                yield proposal, f"it has used this name, which {rule.place} allows only to its address"


def _proposals(subject: str, grants: Sequence[Grant]) -> Iterator[Proposal]:
    """Yield entries for one name that open what some grants open for it, and no more."""
    if not grants:  # It could only resolve the name.
        yield Proposal(subject=subject, ports=())
    by_private_ranges = defaultdict(list)
    for grant in grants:
        if not (grant.except_web or grant.server_names):  # A plain entry would open more than these.
            by_private_ranges[tuple(map(str, grant.cidrs))].append(grant)
    for cidrs, alike in by_private_ranges.items():
        if any(grant.ports is None for grant in alike):
            yield Proposal(subject=subject, ports=None, cidrs=cidrs)
        else:
            ports = {text for grant in alike for text in _ports(grant)}
            yield Proposal(subject=subject, ports=tuple(sorted(ports)), cidrs=cidrs)


def _ports(grant: Grant) -> Iterator[str]:
    """Yield the ports of a grant as an entry has them, such as `443/TLS` and `8000-8100/TCP`."""
    for protocol, first, last in ranges_of(grant.ports or frozenset()):
        numbers = port_text(protocol, first, last).partition("/")[0]
        if protocol not in PROTOCOLS.values():
            yield "ping"  # An entry can allow no other message without a port.
        elif grant.check is not None:
            yield f"{numbers}/{grant.check.value}"
        else:
            yield port_text(protocol, first, last).upper()


def warnings(before: Policy, after: Policy, endpoint: Endpoint, offered: Collection[str]) -> Iterator[str]:
    """Yield which entries an endpoint loses, apart from those for the names that are `offered` anew."""
    for statement in lost_statements(before, after, endpoint):
        yield f"Warning: {statement.place.file} is for its address, and then allows it nothing."
        texts = [text for text in _allowing_texts(statement) if text.partition(":")[0] not in offered]
        if texts:
            more = f" and {len(texts) - SHOWN} more" if len(texts) > SHOWN else ""
            yield f"  Apart from the new entries, it loses {', '.join(texts[:SHOWN])}{more}."
        yield "  To keep those names, add its MAC address to `clients` there."


def _allowing_texts(statement: Statement) -> list[str]:
    rules = [grant.rule for _, grant in statement.grants]
    rules += (access.rule for access in (*statement.opened, *statement.checked))
    rules += (rule for dns in statement.dns_rules for _, rule in dns.names or ())
    return list(dict.fromkeys(rule.text for rule in rules))
