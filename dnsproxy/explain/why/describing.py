"""Puts what `evidence_lines.py` has chosen into words, as the evidence of `why`."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING, Final

from dnsproxy.cache.stages import stay_of
from dnsproxy.explain.status.user_sets import leftovers
from dnsproxy.explain.why import judge, network_policies
from dnsproxy.explain.why.causes import explain, on_port
from dnsproxy.explain.why.evidence import Evidence
from dnsproxy.explain.why.refusals import SHOWN, plain
from dnsproxy.linux.hosts_file import MOST_NAMES
from dnsproxy.namemanager.elements import Element, key_text, name_in
from dnsproxy.proxy.own_lookups.renewer import is_renewed
from dnsproxy.rules import icmp
from dnsproxy.util.times import relative
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from dnsproxy.cache.passes import Zombie
    from dnsproxy.cache.zombies import Zombies
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.facts import Facts, Reply
    from dnsproxy.explain.why.surroundings import Obstacle
    from dnsproxy.linux.hosts_file import HostsTable
    from dnsproxy.namemanager.plan import Place
    from dnsproxy.proxy.upstream.servers import Server
    from dnsproxy.rules.compiled import Destination
    from dnsproxy.rules.policy import Verdict, View

KEPT: Final = {
    "unobserved": "conntrack is not available, so it stays for an hour or more",
    "live": "a connection uses it",
    "recent": "a connection used it a short while ago",
    "new": "it closes if two scans find no connection",
    "idle": "no connection uses it, so it will close soon",
}
_STAGES: Final = {
    "in use": KEPT["live"],
    "recently used": "the grace after its last use ends {end}",
    "unobserved": KEPT["unobserved"],
    "sibling in use": "a connection uses another address of its name",
    "renewed": "it stays if its name still has it, and closes {end} unless it is used",
    "awaiting scan": "it stays until two scans have found no connection",
    "closing": KEPT["idle"],
}


def answer(reply: Reply) -> Evidence:
    """Describe the reply that the client gets now."""
    cnames = f" as {', '.join(map(plain, reply.cnames))}" if reply.cnames else ""
    reason = f" ({reply.reason})" if reply.reason else ""
    return Evidence("answer", f"{_listed(reply.addresses) or reply.code}{cnames}{reason}")


def hosts_entry(hosts: HostsTable, address: bytes) -> Iterator[Evidence]:
    """List the names that /etc/hosts has for an address, and say if they do not open the address."""
    if aliases := hosts.names.get(address):
        shown, listed = addresses.to_text(address), ", ".join(map(plain, aliases[:SHOWN]))
        yield Evidence("hosts", f"/etc/hosts has {shown} for {listed}, so programs send no query")
        if not hosts.within_limit.issuperset(aliases):
            yield Evidence("limit", f"only {MOST_NAMES:,} names of that file count; allow others by address")


def alias(state: Daemon, view: View, name: bytes, denied_target: str) -> Iterator[Evidence]:
    """Yield the allowed name that has led to a denied target, and the setting that would allow it."""
    wanted = state.exchange.links.wanted_name(view, name, state.clock())
    followed = state.exchange.links.may_follow(view.verdict(wanted))
    if followed:
        remark = "so it resolves for now, but its addresses count only for that name"
    elif view.verdict(wanted).no_cnames:
        remark = "whose entry has `cnames: false`"
    else:
        remark = "which the app probably wants"
    if wanted != name:  # The name is the target of an alias that the client has looked up.
        yield Evidence("alias", f"{plain(name)} is the CNAME target of {plain(wanted)}, {remark}")
    is_denied = (wanted != name and not followed) or denied_target
    if is_denied and not (state.plan.force.follow_cnames or view.verdict(wanted).no_cnames):
        advice = (
            "follow_cnames: true   # under `policy` in the settings; after a restart of dnsproxy, a client "
            "may look up the CNAME targets of an allowed name"
        )
        yield Evidence("setting", advice)


def asked_server(server: bytes, *, is_replaced: bool = False) -> Evidence:
    """Name the DNS server that the client asks instead of the proxy."""
    result = "but the upstream servers answer" if is_replaced else "so the rules for that server apply"
    return Evidence("server", f"it asks {addresses.to_text(server)}, {result}")


def translation(final: Destination | None) -> Iterator[Evidence]:
    """Say where DNAT sends the connection."""
    if final and final.port:
        yield Evidence("DNAT", f"to {addresses.to_text(final.address)} {on_port(final.port)}")


def audit(verdict: Verdict | None) -> Iterator[Evidence]:
    """Describe a denial that audit mode hides."""
    if verdict and verdict.audited:
        entry = f", {judge.rule_place(verdict.rule)}" if verdict.by_deny and verdict.rule else ""
        yield Evidence("audit", f"it would be denied: {verdict.reason}{entry}")


def leases(place: Place, name: bytes, now: float) -> Iterator[Evidence]:
    """List the leases of a name."""
    for _, lookup, found in islice(place.cache.records_of(name), SHOWN):
        passed = now - lookup.expiry
        yield Evidence("lease", f"{_listed(found)}, {'ended' if passed > 0 else 'ends'} {relative(passed)}")


def after_lease(state: Daemon, place: Place, view: View, name: bytes, address: bytes) -> Iterator[Evidence]:
    """Say why an address has outlived its lease, or that the address may have been evicted."""
    zombies, now = place.zombies, state.clock()
    if (zombie := zombies.of(address)) is not None:
        reason = _why_kept(view, zombies, zombie, name, now)
        ended = relative(now - zombie.pending_at)
        yield Evidence("kept", f"{addresses.to_text(address)}, its lease ended {ended}: {reason}")
    if zombies.evicted and address and not place.names(address):
        count, when = zombies.evicted, relative(now - zombies.evicted_at)
        yield Evidence("evicted", f"{count:,} of its old addresses to make room, the last one {when}")
    merged = (each for each in leftovers(state.plan) if each.address == address or name_in(each.name) == name)
    for leftover in islice(merged, SHOWN):
        yield Evidence("merged", leftover.text)


def element(found: Element) -> Evidence:
    """Describe an element of a set."""
    text = key_text(found.key)
    for protocol, kind in icmp.PINGS:  # nft shows a ping as `1 . 2048`, which nobody would recognise.
        text = text.replace(f" . {protocol} . {kind << 8}", " . ping")
    return Evidence("element", f"{text} in {found.spec.name}, for {found.name}")


def outages(state: Daemon, servers: Sequence[Server]) -> Iterator[Evidence]:
    """List the files with errors, which may have the missing rule, and the `servers` that are down."""
    for fault in dict.fromkeys(state.files.faults.values()):
        yield Evidence("error", f"not applied: {fault}")
    for server in servers:
        if server.is_down:
            yield Evidence("server", f"{server} has not answered the last {server.failures} queries")


def tls_failures(state: Daemon, name: bytes) -> Iterator[Evidence]:
    """Say why the encrypted connections to the servers of a name fail."""
    for server in state.exchange.flights.upstreams_for(name):
        if server.certificate and server.problem:
            yield Evidence("server", f"{server}: {server.problem}")


def other_causes(facts: Facts, obstacles: Sequence[Obstacle]) -> Iterator[Evidence]:
    """List the further problems that the answer does not mention.

    The answer names only the first cause. If it stays the same without a fact, it is not about that fact.
    """
    explanation = explain(facts)
    if facts.down and explain(replace(facts, down="")) == explanation:
        yield Evidence("probe", f"this host cannot connect to {facts.down}")
    if facts.private and facts.reply and not facts.reply.addresses and not facts.is_on_blocklist:
        text = "from the answer; to pass it and open nothing, add the zone to dns.unfiltered"
        yield Evidence("stripped", text)
    for obstacle in obstacles:
        if obstacle != facts.obstacle or explain(replace(facts, obstacle=None)) == explanation:
            yield Evidence("beside", network_policies.as_evidence(obstacle))


def _why_kept(view: View, zombies: Zombies, zombie: Zombie, name: bytes, now: float) -> str:
    """Return why an address stays open after its lease, for this name if it is one of its names."""
    if name not in zombie.names:
        name = next(iter(zombie.names))
    stay = stay_of(zombies, zombie, name, now)
    if stay.stage == "renewed" and not is_renewed(view.verdict(name)):
        return KEPT["new"]  # The renewer will give this name up when its turn comes.
    reason = _STAGES[stay.stage]
    if stay.until is not None:
        reason = reason.format(end=relative(now - stay.until))
    renewals = zombies.renewals
    if renewals is None or stay.stage not in ("recently used", "unobserved", "awaiting scan"):
        return reason
    if name not in renewals.ended(zombie.address) and is_renewed(view.verdict(name)):
        reason += "; it then stays for a week if its name still has it"
    return reason


def _listed(found: Sequence[bytes]) -> str:
    more = f" and {len(found) - SHOWN} more" if len(found) > SHOWN else ""
    return ", ".join(map(addresses.to_text, found[:SHOWN])) + more
