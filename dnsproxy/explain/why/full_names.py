"""Finds the *full names* that a resolver makes of a short one, as `nas.lan` for `nas` under `search lan`.

The proxy sees only the full name, so an entry for the short one does not allow it.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from dnsproxy.explain.why.evidence import Evidence
from dnsproxy.explain.why.refusals import RECENT, plain
from dnsproxy.explain.why.variants import LATEST
from dnsproxy.observe import search_list
from dnsproxy.util import resolver_file
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.facts import Facts, Reply
    from dnsproxy.rules.endpoints import Endpoint


def domains_of_host(state: Daemon) -> list[bytes]:
    """Return the search list of this host, or none if the settings name no resolv.conf."""
    if (path := state.settings.upstream.resolv_conf) is not None:
        with suppress(OSError):
            return search_list.domains(resolver_file.parse(path.read_text(errors="replace")).search)
    return []


def meant_name(state: Daemon, endpoint: Endpoint, name: bytes, reply: Reply | None) -> bytes | None:
    """Return the full name that a program needs, if a name has one label and the server has no address."""
    # Servers differ in how they reject a single label. SERVFAIL may be an outage, which is the greater news.
    is_unknown = (
        reply is not None and reply.code in ("NXDOMAIN", "NOERROR", "REFUSED") and not reply.addresses
    )
    if not is_unknown or len(names.labels(name)) != 1:
        return None
    refused = _refused_full_names(state, endpoint, name)
    if endpoint.is_host and (domains := domains_of_host(state)):
        searched = [search_list.joined(name, domain) for domain in domains]
        searched = [each for each in searched if len(each) <= names.MAX_NAME]
        refused = [each for each in searched if each in refused] or searched
    return next(iter(refused), None)


def full_name_lines(state: Daemon, endpoint: Endpoint, name: bytes, facts: Facts) -> Iterator[Evidence]:
    """Yield a line of evidence if the resolver of an endpoint was refused a full name for this one."""
    # A denied name with a dot is likely to exist as it is, so its variants would only be noise.
    may_be_missing = (facts.denied and "." not in facts.name) or (
        facts.reply and facts.reply.code == "NXDOMAIN"
    )
    if may_be_missing and (refused := _refused_full_names(state, endpoint, name)):
        advice = "if that is the name that exists, allow it instead"
        yield Evidence("tried", f"its resolver also tried {plain(refused[0])}; {advice}")


def _refused_full_names(state: Daemon, endpoint: Endpoint, name: bytes) -> list[bytes]:
    """Return the recently refused names that a search list can have made of a name, the likeliest first."""
    view = state.plan.places[endpoint.key].view
    refused = [
        each
        for each in state.seen.names(endpoint.key, state.clock() - RECENT)[:LATEST]
        if search_list.may_be_variant(each.name, name) and not view.verdict(each.name).allowed
    ]
    # `nas.example.org` may be a site of its own, unlike `nas.lan`. Otherwise the resolver's order counts.
    refused.sort(key=lambda each: (names.is_public(each.name), each.first))
    return [each.name for each in refused]
