"""Why a client cannot reach a target, or can.

A *target* is a name or an address, perhaps with a port. The result is one *explanation*, which is a sentence
with a piece of advice, and some lines of *evidence*. The explanation is *fine* if nothing here blocks.

Many things can be wrong at once, and one fault brings others about. So `why` does not stop at the first fault
that it meets. It collects *facts* without weighing them, and then goes through an ordered list of *causes*.
The causes read nothing but the facts, so `why --files` can use them without a daemon (`explain_by_files`).

This file does step 1. `diagnose` in `diagnosis.py` is the list of the other steps.

1. Choose the endpoint and the target, which `targets.py` reads. Without a target, it is the last refusal.
   Without a client, the endpoints that the target concerns most are tried, up to the first with a problem.
2. Settle what the question is about: one name, one address and one port (`inquiry.py`). If no policy decides
   about that name, this is the answer. For an allowed name, the proxy sends a query in the place of the
   client. The result is a frozen `Inquiry`.
3. Answer the questions that need no facts, such as one about port 53 (`special_cases.py`). A name of
   multicast DNS, or a short name that a search list completes, starts again at step 2 with another target.
4. Collect the facts (`collecting.py`). `facts.py` defines their four parts, and finds that of the policy. The
   others come from `dns_facts.py`, `firewall_facts.py` and `history_facts.py`.
5. Take the first cause that applies (`causes.py`).
6. If that is fine, connect to the server from this host (`trial_connection.py`). A failure is one more fact,
   with which step 5 is repeated.
7. Add the commands that help (`remedies.py`), and what is known besides (`evidence_lines.py`).

For example, a policy allows `git.example.com:443` to the endpoint `ci`, whose `git clone` over SSH has just
failed. The user runs `dnsproxy why ci`.

1. The last refusal of `ci` is a connection to port 22 of 192.0.2.7, so that is the target.
2. `ci` has got this address for git.example.com, so that is the name. The user has not asked about a name,
   so no query is sent.
3. No special case applies.
4. The policy allows the name, and `opens` port 443. The firewall has not `allowed` the connection. The client
   has `asked` for the name, and `tried` the address.
5. `_wrong_port` is the first cause that applies. It answers "192.0.2.7 (git.example.com) is closed to
   default/ci on port 22/tcp: its rule opens 443/tcp only", and its advice is the entry for port 22.
6. This is not fine, so no connection is tried.
7. The evidence has the `dnsproxy allow` commands for that entry, the rule, the lease and the refusal.

Two other parts use these steps. `notices.py` explains new refusals without being asked, and `drafting.py`
finds the entry for a draft of the admin API. The remaining files each serve a step with one topic.
"""

from __future__ import annotations

import asyncio
import re
from enum import IntEnum
from math import inf
from typing import TYPE_CHECKING

from dnsproxy.explain.entries.homes import Home, home_of
from dnsproxy.explain.entries.workloads import full_name
from dnsproxy.explain.status.enforcement import Mode, enforcement
from dnsproxy.explain.why import ended_containers
from dnsproxy.explain.why.causes import Explained, Explanation, explain, unknown_client
from dnsproxy.explain.why.diagnosis import diagnose
from dnsproxy.explain.why.evidence import Evidence
from dnsproxy.explain.why.full_names import domains_of_host
from dnsproxy.explain.why.inquiry import addresses_of
from dnsproxy.explain.why.refusals import (
    RECENT,
    SHOWN,
    is_about,
    plain,
    refusal_evidence,
    refusals_of,
    target_of,
)
from dnsproxy.explain.why.special_cases import caveat_of
from dnsproxy.explain.why.targets import (
    Target,
    is_mac,
    namesakes,
    no_such_endpoint,
    read_machine,
    read_target,
    replicas_of,
    where_to_look,
)
from dnsproxy.explain.why.variants import names_with_private_address, time_for_order, wanted_refusals
from dnsproxy.observe import search_list
from dnsproxy.proxy.records.seen_entries import SeenName
from dnsproxy.rules import containers
from dnsproxy.util.times import relative
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Sequence

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.facts import Facts
    from dnsproxy.explain.why.refusals import Refusal
    from dnsproxy.namemanager.plan import Place
    from dnsproxy.proxy.clients import Stranger
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.peers import Rule

_looks_like_endpoint_key = re.compile(r"[\w-]+/[\w.-]+").fullmatch


class _Concern(IntEnum):
    """How likely it is that a question about a target means an endpoint. The lowest value is likeliest."""

    WAS_REFUSED = 0
    HAS_ASKED = 1
    MAY_HAVE_ASKED = 2
    IS_DENIED = 3
    SENDS_NOTHING = 4


async def why(state: Daemon, text: str = "", client: str = "", *, can_part: bool = True) -> Explained:
    """Explain a target, for one client or for those that are concerned. ValueError tells what is wrong.

    Without a target, or if it is itself a client, the last refusal is explained. Unless the machine
    with a given address `can_part` from its endpoint, the advised commands are for that endpoint.
    """
    if before_rules := _explain_refusal_before_rules(state, text, client):
        return _explained(before_rules)
    who = state.find_client(client) if client else _client_in(state, text)
    if who is None and not namesakes(state.endpoints(), client or text):
        who = _container_of_service(state, client or text)
        if who is None and (of_ended := _of_ended_container(state, text, client)):
            return of_ended
    if isinstance(who, str):  # This is an address that no endpoint has.
        return _explained(explain(_unknown(state, who)))
    if client and who is None:
        raise ValueError(no_such_endpoint(state.endpoints(), client))
    if text and who is None:
        return await _for_any_client(state, text)
    keys = None
    if who is not None:
        machine = read_machine(state.endpoints(), client or text)
        state = state.about_machine(who, machine)
        state.machine_in_commands = machine if can_part else None
        # The name of an endpoint also means the machines that are singled out from it.
        keys = [who.key] if machine else state.family_of(who.key)
    if text and client and who is not None:
        target = read_target(text)
        # A pod's resolver completes short names such as `db`, unless they end with a dot.
        if home_of(who) is Home.CLUSTER and target.name and not text.endswith("."):
            target = target._replace(name=full_name(target.name, who.namespace, state.cluster_domain()))
            target = _as_service(state, who, target)
        elif who.is_host and not text.endswith("."):
            target = _as_host_has_found(state, target)
        return _explained(*await diagnose(state, state.plan.places[who.key], target))
    return await _explain_last_refusal(state, who, keys)


def _as_host_has_found(state: Daemon, target: Target) -> Target:
    """Complete a denied name, if a domain of this host's search list has led its programs to addresses."""
    place = state.plan.places[state.endpoints().host.key]
    if not target.name or place.view.verdict(target.name).allowed:
        return target
    with_private_address = names_with_private_address(state, place.key)
    for domain in domains_of_host(state):
        name = search_list.joined(target.name, domain)
        verdict = place.view.verdict(name)
        was_found = addresses_of(place, name) or name in with_private_address
        if verdict.allowed and was_found and _is_short_for(target.name, name, verdict.rule):
            return target._replace(name=name)
    return target


def _is_short_for(typed: bytes, completed: bytes, rule: Rule | None) -> bool:
    """Tell whether the user means the name that a search domain has completed, and that `rule` allows.

    An address alone does not show that, because a wildcard record also answers for github.com.home.example.
    """
    length = len(names.labels(typed))
    is_service = b"svc" in names.labels(completed)[length - 1 :]  # The user may type db.shop or db.shop.svc.
    is_spelled_out = rule is not None and plain(completed) in rule.text.lower()
    return length == 1 or is_service or is_spelled_out


def _of_ended_container(state: Daemon, text: str, client: str) -> Explained | None:
    """Explain a refusal of the container that the question names, if that is gone."""
    if not (client or text):
        return None
    target = read_target(text) if client and text else None
    ended = ended_containers.last_refusal(state, target, name=client or text)
    return _explained(*ended_containers.explain(state, ended, target)) if ended else None


async def _explain_last_refusal(state: Daemon, who: Endpoint | None, keys: Sequence[str] | None) -> Explained:
    """Explain the last refusal of an endpoint, whose machines have these `keys`.

    With None, unknown clients and ended containers count too.
    """
    last = await _last_refusal(state, keys)
    stranger = _last_stranger(state) if who is None else None
    ended = ended_containers.last_refusal(state) if who is None else None
    known_at = time_for_order(*last) if last else -inf
    stranger_at = stranger.refused_at if stranger else -inf
    if ended and time_for_order(None, ended.refusal) > max(known_at, stranger_at):
        return _explained(*ended_containers.explain(state, ended))
    if stranger and stranger_at > known_at:
        told = Evidence("refused", f"{plain(stranger.name)}, {relative(state.clock() - stranger_at)}")
        return _explained(_explain_stranger(state, stranger), [told])
    if last is None:
        whom = "anybody" if who is None else state.machine_in_question or who.key
        advice = "dnsproxy status   # if something fails all the same"
        nothing = Explanation(f"nothing was refused to {whom} in the last week", advice, fine=True)
        return _explained((caveat_of(state, who) if who else None) or nothing)
    place, refusal = last
    explanation, evidence = await diagnose(state, place, target_for(state, place, refusal))
    for key in keys or [place.key]:
        evidence += refusal_evidence(state, key, wanted_refusals(state, key))
    return _explained(explanation, evidence)


async def _for_any_client(state: Daemon, text: str) -> Explained:
    """Explain a text that names no single endpoint. The user may have meant one, though."""
    if namesakes(state.endpoints(), text) or _looks_like_endpoint_key(text):
        raise ValueError(no_such_endpoint(state.endpoints(), text))
    target = read_target(text)
    if len(state.endpoints().endpoints) == 1 and not text.endswith("."):  # Only this host can be meant.
        target = _as_host_has_found(state, target)
    ended = ended_containers.last_refusal(state, target)
    if ended and not await _concerns_running(state, target, ended):
        return _explained(*ended_containers.explain(state, ended, target))
    explanation, evidence = await _explain_for_most_concerned(state, target)
    if "." not in text and ":" not in text:
        hint = where_to_look(state.endpoints(), text)
        note = f"no endpoint is called {text}, so this is about the DNS name; {hint}"
        evidence.insert(0, Evidence("note", note))
    return explanation, evidence


async def _concerns_running(state: Daemon, target: Target, ended: ended_containers.Ended) -> bool:
    """Tell whether a question is rather about a running endpoint than about an ended container.

    It is if an endpoint was refused the target later. If the ended container had its policy in a label, it
    also is if any container with such a label has resolved the name, since that may be its replacement.
    """
    had_label = home_of(ended.endpoint) is Home.LABEL
    async for place in _places(state):
        refusals = refusals_of(state, place.key)
        if any(is_about(each, target) and each.last >= ended.refusal.last for each in refusals):
            return True
        if had_label and home_of(place.view.endpoint) is Home.LABEL and addresses_of(place, target.name):
            return True
    return False


def _as_service(state: Daemon, who: Endpoint, target: Target) -> Target:
    """Return the full name of the Service that a pod means by `db` or `db.shop`, or else the same target.

    In a policy, `db.shop` is a public name. The pod's resolver tries the Service first, and the record of
    refusals has such a name only if the Service exists.
    """
    if home_of(who) is not Home.CLUSTER or not target.name:
        return target
    short, suffix = plain(target.name), f"svc.{state.cluster_domain()}"
    services = f"{short}.{who.namespace}.{suffix}", f"{short}.{suffix}"
    refused = {plain(each.name): each.name for each in state.seen.names(who.key)}
    return next((target._replace(name=refused[name]) for name in services if name in refused), target)


def _explain_refusal_before_rules(state: Daemon, text: str, client: str) -> Explanation | None:
    """Explain a sender that is not identified yet, or is on the internet. Return None for any other.

    It may lie in the network of an endpoint, but the rules of that endpoint have not judged its queries.
    """
    try:
        source = addresses.from_text(client or text)
    except ValueError:
        return None
    clients, stranger = state.exchange.clients, _stranger_at(state, source)
    if stranger and clients.is_awaited(source):
        return _explain_stranger(state, stranger)
    # A public address that is not given as the client, and has not asked, is the target of the question.
    if (client or stranger) and clients.is_internet_sender(source):
        return _explain_internet_sender(addresses.to_text(source))
    return None


def _explain_internet_sender(address: str) -> Explanation:
    return Explanation(
        f"the queries of {address} are refused, because they come from the internet, or from outside "
        "firewall.inside: an endpoint for 0.0.0.0/0 or ::/0 does not open the proxy to such senders",
        "# if this client is yours, add it to `clients` in a policy, or add its interface to firewall.inside",
    )


def _explain_stranger(state: Daemon, stranger: Stranger) -> Explanation:
    address = addresses.to_text(stranger.source)
    if state.exchange.clients.is_internet_sender(stranger.source):
        return _explain_internet_sender(address)
    if not stranger.is_awaited:
        return explain(_unknown(state, address))
    return Explanation(
        f"{address} was refused because it was not identified yet: the proxy was waiting for its MAC "
        "address, or for the report of its container",
        "dnsproxy status   # if the client is still refused",
    )


def _unknown(state: Daemon, client: str) -> Facts:
    sets_only = enforcement(state, endpoint_gaps=False).mode is Mode.SETS_ONLY
    macs = state.rulebook.machines.present()
    own_mac = macs.get(addresses.from_text(client))
    siblings = [address for address, mac in macs.items() if mac == own_mac]
    return unknown_client(state.plan.policy, client, sets_only=sets_only, siblings=siblings)


def _explained(explanation: Explanation, evidence: Iterable[Evidence] = ()) -> Explained:
    return explanation, list(dict.fromkeys(evidence))


# -- the client ---------------------------------------------------------------------------------------------


def _client_in(state: Daemon, text: str) -> Endpoint | str | None:
    """Return the client that the argument of `why` names, or None if the argument is a target.

    An address can be either. If it has no endpoint, or only one for everybody such as 0.0.0.0/0, it counts as
    a client only if queries have come from it.
    """
    who = state.find_client(text)
    if is_mac(text):  # It cannot be a target.
        if who is None:
            raise ValueError(no_such_endpoint(state.endpoints(), text))
        return who
    if isinstance(who, str):
        return who if _stranger_at(state, addresses.from_text(who)) else None
    if (
        who is None
        or text in (who.key, who.name)
        or who.is_local
        or all(each.prefixlen for each in who.prefixes)
    ):
        return who
    address = addresses.from_text(text)
    record = state.seen.machines.at(address)  # It outlives a reload and a restart.
    has_asked = any(each.source == address for each in state.exchange.clients.of(who))
    return who if has_asked or (record is not None and (record.asked or record.refusals)) else None


def _container_of_service(state: Daemon, text: str) -> Endpoint | None:
    """Return the container that stands for a Compose service. All replicas share one record of refusals."""
    workloads = state.seen.workloads.known
    if replicas := replicas_of(state.endpoints(), text):
        preferred = {workload.endpoint for workload in workloads.values()}
        return max(replicas, key=lambda replica: replica.key in preferred)
    if any(containers.is_service(workload.labels, text) for workload in workloads.values()):
        raise ValueError(f"the Compose service {text} has no container at present: start it, and ask again")
    return None


def _last_stranger(state: Daemon, matches: Callable[[Stranger], bool] = lambda _: True) -> Stranger | None:
    """Return the last matching unknown client whose queries were refused lately."""
    return state.exchange.clients.last_stranger(matches, since=state.clock() - RECENT)


def _stranger_at(state: Daemon, source: bytes) -> Stranger | None:
    return _last_stranger(state, lambda stranger: stranger.source == source)


async def _places(state: Daemon) -> AsyncIterator[Place]:
    """Walk over the endpoints, and let the loop turn after each."""
    for place in list(state.plan.places.values()):
        yield place
        await asyncio.sleep(0)


async def _last_refusal(state: Daemon, keys: Sequence[str] | None) -> tuple[Place, Refusal] | None:
    """Return the last refusal of some endpoints, or of all."""
    last = [
        (place, refusals[0])
        async for place in _places(state)
        if (keys is None or place.key in keys) and (refusals := wanted_refusals(state, place.key))
    ]
    return max(last, key=lambda each: time_for_order(*each), default=None)


def target_for(state: Daemon, place: Place, refusal: Refusal) -> Target:
    """Return the target that an endpoint wanted when it was refused something."""
    target = target_of(state, refusal)
    if isinstance(refusal, SeenName):
        target = target._replace(
            name=state.exchange.links.wanted_name(place.view, refusal.name, state.clock())
        )
    return _as_service(state, place.view.endpoint, target)


async def _explain_for_most_concerned(state: Daemon, target: Target) -> Explained:
    """Explain a target to the endpoints that it concerns most, up to the first one with a problem.

    If there is none, an unknown client may have asked for the name.
    """
    ranked: list[tuple[_Concern, float, Place]] = []
    async for place in _places(state):
        last = next((each.last for each in refusals_of(state, place.key) if is_about(each, target)), 0.0)
        # Among endpoints that are equally concerned, the one with the newest refusal comes first.
        order = -last or _order_without_refusal(state, place.view.endpoint)
        # In audit mode, the record may be the only trace of a query.
        is_recorded = any(is_about(each, target) for each in state.seen.names(place.key))
        ranked.append((_concern(place, target, refused=last > 0, is_recorded=is_recorded), order, place))
    ranked.sort(key=lambda each: each[:2])
    concerned = [place for concern, _, place in ranked if concern == ranked[0][0]]

    fine: list[Explained] = []
    for place in concerned[:SHOWN]:
        explanation, evidence = await diagnose(state, place, target)
        if not explanation.fine:
            return _explained(explanation, [*evidence, *(Evidence("also", each.answer) for each, _ in fine)])
        fine.append((explanation, evidence))
    if stranger := _last_stranger(state, lambda each: each.name == target.name):
        explanation = _explain_stranger(state, stranger)
        return _explained(explanation, (Evidence("also", each.answer) for each, _ in fine))
    (explanation, evidence), *others = fine
    return _explained(explanation, [*evidence, *(Evidence("also", each.answer) for each, _ in others)])


def _order_without_refusal(state: Daemon, endpoint: Endpoint) -> int:
    """Put restricted endpoints first, since people rarely ask about others, and this host last."""
    if endpoint is state.endpoints().host:
        return 2
    return 0 if state.plan.policy.restricts(endpoint) else 1


def _concern(place: Place, target: Target, *, refused: bool, is_recorded: bool) -> _Concern:
    """Tell how much a target concerns an endpoint.

    Nobody remembers a query without an answer. So an endpoint that may ask for the name may have done so.
    """
    if refused:
        return _Concern.WAS_REFUSED
    if place.view.endpoint.managed and not place.view.endpoint.prefixes:
        return _Concern.SENDS_NOTHING  # It is a pod or container without an address of its own.
    if is_recorded:
        return _Concern.HAS_ASKED
    if addresses_of(place, target.name) if target.name else place.names(target.address):
        return _Concern.HAS_ASKED
    may_ask = not target.name or place.view.verdict(target.name).allowed
    return _Concern.MAY_HAVE_ASKED if may_ask else _Concern.IS_DENIED
