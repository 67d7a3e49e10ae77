"""The facts of the history: what the client has done lately, and which of its addresses were closed."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from dnsproxy.explain.why.facts import HistoryFacts
from dnsproxy.explain.why.refusals import SHOWN
from dnsproxy.util.times import relative

if TYPE_CHECKING:
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.inquiry import Inquiry
    from dnsproxy.rules.endpoints import Endpoint


def history_facts(state: Daemon, inquiry: Inquiry) -> HistoryFacts:
    """Return what the client has done lately."""
    attempt, address = inquiry.attempt, inquiry.address
    has_addresses = bool(inquiry.earlier_addresses or inquiry.hosts_addresses)
    had_asked_before_attempt = attempt is not None and inquiry.name in attempt.names
    # Sites share addresses. If the client has got this one for another name, it wanted that other site.
    was_for_other_name = attempt is not None and bool(attempt.names) and not had_asked_before_attempt
    history = HistoryFacts(
        tried=attempt is not None and not was_for_other_name,
        asked=has_addresses or had_asked_before_attempt,
        showed_no_name=attempt is not None and attempt.server_name == b"",
        silent=_identifiers(inquiry.endpoint) if inquiry.is_silent else "",
        renews=state.settings.cache.renew,
    )
    # A name check has reset the connection for another reason than a wrong server name.
    if attempt and attempt.reason and not attempt.server_name:
        when = relative(state.clock() - attempt.last)
        history = replace(history, reset=when, reset_reason=attempt.reason)
    # A closed address matters only if the client has tried it, or if the user asks about it.
    gone = inquiry.place.zombies.departed.get(address)
    if gone and address not in inquiry.earlier_addresses and (attempt or inquiry.target.address):
        closed = relative(state.clock() - gone.when)
        return replace(history, closed=closed, reason=gone.cause, is_crowded=_is_crowded(state, inquiry))
    return history


def _is_crowded(state: Daemon, inquiry: Inquiry) -> bool:
    """Tell whether the name has had more addresses than the daemon keeps for one name."""
    most = state.settings.cache.addresses_per_name
    departed = sum(inquiry.name in gone.names for gone in inquiry.place.zombies.departed.values())
    return 0 < most < departed + len(inquiry.earlier_addresses)


def _identifiers(endpoint: Endpoint) -> str:
    """Return how an endpoint is recognised: its first addresses, or its units and users."""
    if endpoint.is_local:
        return ", ".join(endpoint.members[:SHOWN])
    prefixes = (str(prefix if prefix.num_addresses > 1 else prefix[0]) for prefix in endpoint.prefixes)
    return ", ".join([*prefixes, *(mac.hex(":") for mac in endpoint.macs)][:SHOWN])
