"""The facts of DNS: what the name leads to, and which servers have said so. `look_up` has sent the query."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.explain.check import query_limits
from dnsproxy.explain.why import missed_sets
from dnsproxy.explain.why.facts import DnsFacts
from dnsproxy.explain.why.inquiry import upstreams_for
from dnsproxy.explain.why.refusals import RECENT, plain
from dnsproxy.rules.compiled import version_of
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.facts import MissedSet
    from dnsproxy.explain.why.inquiry import Inquiry


def dns_facts(state: Daemon, inquiry: Inquiry, private: Sequence[bytes]) -> DnsFacts:
    """Return what the name leads to. `private` is the result of `unpermitted_addresses`."""
    # An entry for a loopback or link-local address would not help, and none makes 0.0.0.0 reachable.
    offered = [address for address in private if not addresses.is_own(address)]
    shown = [addresses.to_text(address) for address in offered or private]
    # `never` has the addresses that no `cidrs` can permit, such as those of nodes and cloud metadata.
    grants = inquiry.grants.grants
    excluded = (any(group.has(address) for group in grant.never) for grant in grants for address in private)
    return DnsFacts(
        reply=inquiry.reply,
        servers=_answering_servers(state, inquiry),
        asks_cluster_dns=inquiry.answering_server in (state.plan.force.dns_servers or [b""]),
        private=shown[0] if shown else "",
        more_private=tuple(shown[1:]),
        withholds_cidrs=bool(private) and not offered,
        out_of_reach=bool(grants and private) and all(excluded),
        alias=_denied_alias(state, inquiry),
        unreachable=set(map(version_of, inquiry.addresses)).isdisjoint(inquiry.endpoint.versions),
        loop=_loop(state, inquiry),
        shortage=query_limits.shortage(state, inquiry.view, inquiry.name, state.clock() - RECENT),
        missed_set=_missed_set(state, inquiry),
    )


def _loop(state: Daemon, inquiry: Inquiry) -> tuple[str, str] | None:
    """Return the DNS loop and its remedy, unless the name has a server that is not in that loop."""
    looping = state.exchange.flights.looping()
    asks_only_looping = not inquiry.answering_server and set(upstreams_for(state, inquiry)) <= set(looping)
    if looping and not asks_only_looping:
        return None
    return state.exchange.dns_loop


def _answering_servers(state: Daemon, inquiry: Inquiry) -> tuple[str, ...]:
    """Return the servers to which the proxy forwards the endpoint's queries for the name."""
    if inquiry.answering_server:
        return (str(addresses.ServerAddress(addresses.to_text(inquiry.answering_server))),)
    return tuple(map(str, upstreams_for(state, inquiry)))


def _denied_alias(state: Daemon, inquiry: Inquiry) -> str:
    """Return the target of a CNAME that the endpoint has asked for itself, and was denied."""
    since, view = state.clock() - RECENT, inquiry.place.view
    asked = {each.name for each in state.seen.names(view.endpoint.key) if each.last >= since}
    if inquiry.reply is None or state.exchange.links.may_follow(view.verdict(inquiry.name)):
        return ""  # The targets are unknown, or allowed by now.
    targets = asked.intersection(inquiry.reply.cnames)
    return next((plain(each) for each in targets if not view.verdict(each).allowed), "")


def _missed_set(state: Daemon, inquiry: Inquiry) -> MissedSet | None:
    """Return an address of the name that no set of a policy with `mode: sets` gets, if there is one."""
    if not inquiry.name:
        return None
    candidates = inquiry.addresses
    if not inquiry.target.address:  # Our own query has asked for one family only.
        candidates = (*candidates, *inquiry.earlier_addresses)
    return missed_sets.find(state.plan, inquiry.place, inquiry.grants, plain(inquiry.name), candidates)
