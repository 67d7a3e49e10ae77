"""Clients that apply a DNAME themselves (RFC 6672 section 3.4).

A resolver that has cached `old.example DNAME new.example` never asks for `b.old.example`, but only for
`b.new.example`. So each endpoint's DNAMEs are remembered, and such a query first gets the link (links.py)
that an answer for the old name would have made.

The DNAMEs are stored among the aliases, and so share their limits and outlive a restart.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.wire import message
from dnsproxy.wire.names import MAX_NAME

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.cache.aliases import Aliases
    from dnsproxy.proxy.queries import Answer, Query
    from dnsproxy.rules.policy import View

# No real name has these labels, since those are in lower case.
DNAME: Final = b"\x05DNAME"  # in front of the owner and of the target of a DNAME
ANY_DNAME: Final = b"\x06DNAMES\x00"  # an alias that lasts while the endpoint has a DNAME
OLD_NAMES: Final = 16  # that are tried for one query; DNAMEs can form a loop


def has_dnames(aliases: Aliases, endpoint: str, now: float) -> bool:
    """Tell whether an endpoint may have a DNAME in its cache."""
    return aliases.find(endpoint, ANY_DNAME, now) is not None


def learn(aliases: Aliases, query: Query, answer: Answer, start: float, earliest_end: float) -> None:
    """Remember the DNAMEs on the chain of an answer. Their TTLs count from `start`."""
    key = query.endpoint_key
    for owner, target, ttl in message.dnames(answer.wire, query.end, query.name):
        expiry = max(start + ttl, earliest_end)
        if query.name != query.owner:  # A former target must not prolong its own link.
            expiry = min(expiry, aliases.expiry(key, query.name, query.owner))
        former_expiry = aliases.extend(key, DNAME + target, DNAME + owner, expiry, OLD_NAMES)
        aliases.extend(key, ANY_DNAME, ANY_DNAME, expiry)
        if former_expiry <= start:  # The DNAME is new to this endpoint.
            query.client.packets.clear()  # A ready reply would not count for the old name.


def link_old_names(aliases: Aliases, view: View, name: bytes, now: float) -> None:
    """Link a wire name to the allowed or audited names that the endpoint's DNAMEs turn into it."""
    key = view.endpoint.key
    if not has_dnames(aliases, key, now):  # nearly always
        return
    # The programs of pods, containers and units ask for themselves, so `learn` needs just their own names.
    may_be_resolver = not (view.endpoint.managed or view.endpoint.is_local)
    found = [(name, float("inf"))]
    for new_name, new_expiry in found:  # The list grows, since one DNAME can lead to another.
        for old_name, dname_expiry in _old_names(aliases, key, new_name, now):
            if len(found) > OLD_NAMES:
                return
            verdict, expiry = view.verdict(old_name), min(new_expiry, dname_expiry)
            # The search ends at a loop, and at a name that `deny` refuses.
            if old_name == name or (verdict.by_deny and not verdict.audited):
                continue
            if verdict.allowed or verdict.grants.grants:
                aliases.extend(key, name, old_name, expiry)
            elif verdict.audited and may_be_resolver:
                # One link for each step, so that the audit records the name at the start of the chain.
                aliases.extend(key, new_name, old_name, dname_expiry)
            found.append((old_name, expiry))


def _old_names(aliases: Aliases, key: str, name: bytes, now: float) -> Iterator[tuple[bytes, float]]:
    """Yield the names that a single DNAME turns into a name, each with the expiry of that DNAME."""
    cut = 0
    while name[cut]:  # Try each zone above the name as the target of a DNAME.
        cut += 1 + name[cut]
        for alias in aliases.find_all(key, DNAME + name[cut:], now):
            old_name = name[:cut] + alias.owner.removeprefix(DNAME)
            if len(old_name) <= MAX_NAME:
                yield old_name, alias.expiry
