"""Finds the *variants* among the refused names of an endpoint. `observe/search_list.py` has the rule.

A variant is a name that a resolver has made with its search list, such as `example.com.lan` for a program
that *wanted* `example.com`.
"""

from __future__ import annotations

import asyncio
import re
from functools import partial
from typing import TYPE_CHECKING, Final

from dnsproxy.explain.entries.proposal import is_only_looked_up
from dnsproxy.explain.why.asking import ask_as
from dnsproxy.explain.why.evidence import Evidence
from dnsproxy.explain.why.refusals import RECENT, plain, refusals_of
from dnsproxy.observe import search_list
from dnsproxy.proxy.own_lookups.warmup import address_of
from dnsproxy.proxy.records.seen_entries import SeenName
from dnsproxy.wire import names
from dnsproxy.wire.names import ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.refusals import Refusal
    from dnsproxy.namemanager.plan import Place
    from dnsproxy.rules.endpoints import Endpoint

LATEST: Final = 2_000  # names that are searched; a whole month of audit would delay answers by 0.2 seconds
AT_ONCE: Final = 50  # lookups of our own
PATIENCE: Final = 3.0  # seconds for all of them
_REVERSE_HANDICAP: Final = 300.0  # seconds by which an incidental reverse lookup counts as older

_match_service = re.compile(r"[^.]+\.(?P<namespace>[^.]+)\.svc\.").match  # SERVICE.NAMESPACE.svc.DOMAIN


def wanted_names(state: Daemon, key: str, latest: int | None = LATEST) -> dict[bytes, bytes]:
    """Return the name that the program wanted, for each variant among the `latest` refused names."""
    return wanted_among(state, key, state.seen.names(key)[:latest])


def wanted_among(state: Daemon, key: str, seen: list[SeenName]) -> dict[bytes, bytes]:
    """Return `wanted_names` for some refused names of an endpoint, given with the last one first."""
    place = state.plan.places.get(key)
    suspects = search_list.suspects([each.name for each in seen])
    if place is None or not suspects:
        return {}
    endpoint = place.view.endpoint
    view = state.exchange.clients.usual_destination(endpoint).view
    refused = {}
    for each in reversed(seen):
        if each.name in suspects:
            refused[each.name] = search_list.Asked(each.first, each.last, not view.verdict(each.name).allowed)
    with_private_address = names_with_private_address(state, key)
    # After REFUSED, most resolvers do not go on to the next name, so the variant is the real obstacle.
    search_goes_on = (endpoint.deny or state.plan.force.deny) != "refused"

    def is_answered(name: bytes, when: float) -> bool:
        if not (search_goes_on and view.verdict(name).allowed):
            return False
        if place.cache.addresses(name) or place.zombies.addresses(name) or name in with_private_address:
            return True
        # If the lookup of a host was recent, its lease would still be there. So that host does not exist.
        return is_only_looked_up(plain(name)) or state.clock() - when > RECENT

    return search_list.wanted_names(refused, is_answered)


def names_with_private_address(state: Daemon, key: str) -> set[bytes]:
    """Return the names that have led an endpoint to an address that no rule permits."""
    return {name for (owner, _), (_, name) in state.plan.unlearned.items() if owner == key}


def wanted_refusals(state: Daemon, key: str) -> list[Refusal]:
    """Return an endpoint's refusals, the last by `time_for_order` first, with wanted names for variants."""
    place = state.plan.places.get(key)  # The endpoint may have gone during an earlier step.
    refusals = sorted(refusals_of(state, key), key=partial(time_for_order, place), reverse=True)
    wanted = wanted_names(state, key)
    if not wanted:
        return refusals
    view = state.plan.places[key].view
    by_name = {each.name: each for each in refusals if isinstance(each, SeenName)}
    found: dict[int, Refusal] = {}
    for refusal in refusals:
        if not isinstance(refusal, SeenName) or refusal.name not in wanted:
            found.setdefault(id(refusal), refusal)
            continue
        # A variant is replaced by the refusal of its wanted name, or left out if that name is not refused.
        origin = by_name.get(wanted[refusal.name])
        if origin is not None and not view.verdict(origin.name).allowed:
            found.setdefault(id(origin), origin)
    return list(found.values())


def time_for_order(place: Place | None, refusal: Refusal) -> float:
    """Return when a refusal counts as made.

    `ping` asks for the name of an address that it has just looked up, and works without it. A user who tests
    with it must still see what has failed before. An endpoint that has gone has no `place` that knows its
    addresses, so all its reverse lookups count as such.
    """
    address = names.reversed_address(refusal.name) if isinstance(refusal, SeenName) else None
    is_incidental = address is not None and (place is None or place.names(address))
    return refusal.last - _REVERSE_HANDICAP if is_incidental else refusal.last


def variant_lines(state: Daemon, key: str, name: bytes) -> Iterator[Evidence]:
    """Yield a line of evidence if the user has asked about a variant."""
    if name and (wanted := wanted_names(state, key).get(name)):
        yield Evidence(
            "search", f"its resolver tried this name for {plain(wanted)}, which the app probably wants"
        )


def service_lines(state: Daemon, endpoint: Endpoint, name: bytes) -> Iterator[Evidence]:
    """Yield a line of evidence if the workload beside a sidecar may mean a Service by a denied name.

    In a policy, `web.shop` is a public name. Unlike the agent, a sidecar cannot know which Services exist.
    """
    if not endpoint.is_host or not name or state.plan.places[endpoint.key].view.verdict(name).allowed:
        return
    if _match_service(plain(name)):  # We never look up a denied name, so we cannot offer its address.
        yield Evidence("search", "if this is a Service, it also needs `cidrs` with its address")
        return
    labels = name.removesuffix(ROOT)
    for refused in state.seen.names(endpoint.key)[:LATEST]:
        if refused.name.startswith(labels) and (service := _match_service(plain(refused.name))):
            advice = f"allow {plain(refused.name)}, with `cidrs`"
            yield Evidence(
                "search", f"if you mean a Service in the namespace {service['namespace']}, {advice}"
            )
            return


async def needless_variants(state: Daemon, endpoint: Endpoint) -> dict[bytes, bytes]:
    """Return those of `wanted_names` that a learned policy can leave out.

    A name that does not exist gets the same answer when it is denied. But one that only looks like a variant
    may exist, such as `db.prod.lan` after `db.prod`, or the target of a CNAME. The record of audit mode has
    no answers, so these names are looked up again. In doubt, a name is needed.
    """
    seen, key = state.seen, endpoint.key
    entries = {each.name: each for each in seen.names(key)}
    connected: set[bytes] = set()
    for connection in seen.connections(key):
        connected.update(connection.names)
    candidates = wanted_names(state, key, latest=None)
    variants = {name: wanted for name, wanted in candidates.items() if name not in connected}
    in_doubt = []
    for name, wanted in variants.items():
        # If the resolver asked for the wanted name afterwards, the variant has not given it an answer.
        search_went_on = wanted in entries and entries[name].first < entries[wanted].first
        if entries[name].audited and not search_went_on:
            in_doubt.append(name)
    needed = set(in_doubt) - await _missing_names(state, endpoint, in_doubt)
    return {name: wanted for name, wanted in variants.items() if name not in needed}


async def _missing_names(state: Daemon, endpoint: Endpoint, candidates: list[bytes]) -> set[bytes]:
    """Return the names for which the endpoint's server answers NXDOMAIN."""
    table, clients = state.endpoints(), state.exchange.clients
    source, *_ = *table.neighbours_of(endpoint), address_of(endpoint, table)  # Prefer an address in use.
    if not source:  # It is a container that has stopped.
        return set()
    view = clients.usual_destination(endpoint).view
    # If its audit has ended, the NXDOMAIN would be our own.
    askable = [name for name in candidates if view.verdict(name).audited or view.verdict(name).allowed]
    missing, deadline = set(), state.clock() + PATIENCE
    for start in range(0, len(askable), AT_ONCE):
        batch, patience = askable[start : start + AT_ONCE], deadline - state.clock()
        if patience <= 0 or endpoint.key not in state.plan.places:
            break
        replies = await asyncio.gather(*(ask_as(state, endpoint, source, name, patience) for name in batch))
        for name, reply in zip(batch, replies, strict=True):
            if reply.code == "NXDOMAIN":
                missing.add(name)
    return missing
