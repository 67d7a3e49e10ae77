"""Collects the facts about one endpoint and one target, for `explain/why/causes.py`.

For a name, the proxy asks in the place of the client, so the client's own answer is among the facts.

A `Case` works in this order:

1. The constructor settles which name and which address the question is about.
2. `_look_up` fills in what the question leaves open. The later steps read its result, and set no attribute.
3. `_facts` asks the policy, DNS, the firewall and the history. It also returns the `_Path` of the packets.
4. `causes.explain` chooses the explanation, and `_evidence` lists what is known besides.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import FAILURES, DnsproxyError, Finding, SetError
from dnsproxy.explain.check import query_limits
from dnsproxy.explain.entries import server_names
from dnsproxy.explain.entries.homes import Home
from dnsproxy.explain.entries.proposal import Blocked, NoProposal, Proposal, is_reverse, propose
from dnsproxy.explain.own_rules import questions
from dnsproxy.explain.own_rules.report import Answer
from dnsproxy.explain.status import multicast_dns
from dnsproxy.explain.status.enforcement import Mode, enforcement
from dnsproxy.explain.status.outsiders import Outsider, find_outsiders
from dnsproxy.explain.status.unrouted import ONLY_NAMES
from dnsproxy.explain.why import (
    describing,
    detours,
    full_names,
    guest_dns,
    judge,
    missed_sets,
    network_policies,
)
from dnsproxy.explain.why.asking import ask_as, usual_destination
from dnsproxy.explain.why.causes import (
    Explained,
    Explanation,
    MissingRule,
    Target,
    explain,
    first_policy,
    missing_annotations,
    missing_rule,
    on_port,
    rule_evidence,
    saving_command,
)
from dnsproxy.explain.why.evidence import ADVICE, GRANT, MDNS, PRIVATE_ADDRESS, SAVE, Evidence
from dnsproxy.explain.why.facts import (
    DnsFacts,
    Facts,
    FirewallFacts,
    HistoryFacts,
    MissedSet,
    decision_facts,
    freedom,
    policy_facts,
)
from dnsproxy.explain.why.firewall_commands import Scope
from dnsproxy.explain.why.machines import gap_lines, withheld_lines
from dnsproxy.explain.why.refusals import (
    RECENT,
    SHOWN,
    Refusal,
    is_about,
    plain,
    port_of,
    refusal_evidence,
    refusal_text,
    refusals_of,
    same_port,
    shared_address_lines,
    target_of,
)
from dnsproxy.explain.why.surroundings import CONNECTION, QUERIES, Obstacle
from dnsproxy.explain.why.variants import service_lines, variant_lines, wanted_refusals
from dnsproxy.linux import avahi, interfaces
from dnsproxy.namemanager.elements import VERSIONS, Element, name_in
from dnsproxy.namemanager.plan import addresses_per_answer
from dnsproxy.observe.checks import CHECKS
from dnsproxy.proxy.exchange import NO_TRANSFER
from dnsproxy.proxy.own_lookups.warmup import address_of
from dnsproxy.proxy.records.seen_entries import SeenConnection
from dnsproxy.rules import own_sets
from dnsproxy.rules.checks import admits
from dnsproxy.rules.compiled import HOST_SERVICES, Destination, Flow, passes_in_timed_audit, version_of
from dnsproxy.rules.default_sets import default_sets
from dnsproxy.rules.destinations import is_selected
from dnsproxy.rules.groups import PRIVATE
from dnsproxy.rules.host_names import NAMES_OF_HOST, has_names_of_host
from dnsproxy.rules.policy import Grants
from dnsproxy.util.times import relative
from dnsproxy.wire import addresses, search_list

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Sequence

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.facts import Reply
    from dnsproxy.namemanager.plan import Place
    from dnsproxy.proxy.upstream.servers import Server
    from dnsproxy.rules.compiled import Port
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.peers import Connections
    from dnsproxy.rules.policy import Verdict

JUST: Final = 120.0  # seconds in which the refusal of something else may be the cause
DNS_PORTS: Final[dict[object, str]] = {(6, 53): "TCP", (17, 53): "UDP"}
LINK_LOCAL: Final = b"\xfe\x80"  # begins addresses that may be on any link
NAMES: Final = 100  # of one address that are looked at


def addresses_of(place: Place, name: bytes) -> tuple[bytes, ...]:
    """Return the addresses that a name has for an endpoint, the leased ones first."""
    return (*place.cache.addresses(name), *place.zombies.addresses(name))


def caveat_of(state: Daemon, endpoint: Endpoint) -> Explanation | None:
    """Return why the policy of an endpoint does not decide about its packets, if that is so."""
    caveat = endpoint.caveat
    if caveat and has_names_of_host(state.plan.force, endpoint):
        return Explanation(f"{endpoint.key} {NAMES_OF_HOST}", f"# {caveat.fix}")
    # Without a policy, a caveat matters only if the packets count for another endpoint.
    if caveat is None or not (caveat.shared or is_selected(state.plan.force, endpoint)):
        return None
    return Explanation(f"{endpoint.key} {caveat.problem}", f"# {caveat.fix}")


class _Found(NamedTuple):
    """The connection that a question is about, with the details that the user has left open."""

    addresses: tuple[bytes, ...]  # all addresses of the target
    address: bytes  # the address that is judged, or b"" if none is known
    port: Port | None
    sources: Sequence[bytes] = ()  # the endpoint's own addresses, or only b"" if none is known
    reply: Reply | None = None  # the answer that the endpoint gets now, if we have asked
    attempt: SeenConnection | None = None  # its last refused connection to the target
    is_silent: bool = False  # Nothing at all has come from the endpoint.


class _Path(NamedTuple):
    """What the packets of the connection meet besides our policy."""

    translated: Destination | None = None  # where DNAT sends them
    obstacles: Sequence[Obstacle] = ()
    own_rules: Answer = Answer()  # what the user's rules do, if our firewall does not filter the endpoint


class Case:
    """The question why one endpoint can or cannot reach one target."""

    def __init__(self, state: Daemon, place: Place, target: Target) -> None:
        self._state = state
        self._endpoint = place.view.endpoint
        # `_server` gets the endpoint's ordinary queries, and is b"" for the configured upstream servers.
        # `_view` is the policy for queries to that server, whereas `place.view` is for queries to the proxy.
        self._asked_server, (self._view, self._server, *_) = usual_destination(state, self._endpoint)
        self._place = place

        # A container sends no query for a name in its /etc/hosts, so the question is about the address.
        if address := self._endpoint.fixed_names.get(target.name):
            target = target._replace(name=b"", address=address)
        self._hosts = state.parts.hosts_of(place.key)
        # A name in the hosts file of this host needs a rule for its address, unless the daemon opens it.
        opens_by_name = target.name in self._hosts.within_limit
        needs_address_rule = target.name in self._hosts.addresses and not opens_by_name
        if needs_address_rule:
            target = target._replace(name=b"", address=self._hosts.addresses[target.name][0])
        self._from_hosts = self._hosts.addresses.get(target.name, ())

        # A CNAME target that resolves because of an allowed name is judged as that name.
        self._link_target = b""
        if owner := self._followed_from(target):
            self._link_target, target = target.name, target._replace(name=owner)
        self._target = target

        # A question about an address is judged with a name that has led to it.
        self._grants = Grants()
        self._name = b"" if needs_address_rule else target.name or self._name_of(target.address)
        if self._name:
            self._grants = place.view.grants(self._name)
        # Our own query will add addresses, so remember the ones that the client has got itself.
        self._known_before = addresses_of(place, self._name) if self._name else ()
        known = (target.address,) if target.address else self._from_hosts or self._known_before
        self._found = _Found(addresses=known, address=target.address, port=target.port)

    async def diagnose(self, *, brief: bool = False) -> Explained:
        """Return the explanation and the evidence. With `brief`, an open target is not examined further."""
        state, endpoint = self._state, self._endpoint
        if outside := self._outside_of_policy():
            return outside, []
        self._found = await self._look_up(ask=True)
        if self._is_multicast_name():
            return await self._diagnose_multicast_name()
        if full_name := self._full_name():
            return await self._diagnose_full_name(full_name)
        if self._is_refused_transfer():
            return detours.refused_transfer(state.plan.policy, endpoint, plain(self._name)), []
        if not self._shared_link() and (intercepted := self._interception()):
            return intercepted, []

        facts, path = await self._facts()
        explanation = explain(facts)
        if explanation.fine and brief:
            return explanation, []
        # If we let the connection pass, the server itself may be the cause.
        down = await self._try_connecting(facts, path) if explanation.fine else ""
        if down:
            facts = replace(facts, down=down, obstacle=network_policies.suspect(path.obstacles))
            explanation = explain(facts)
        explanation, on_private = self._with_private_addresses(explanation, facts)

        grant = None
        # A grant opens no address inside the cluster.
        if isinstance(explanation, MissingRule) and not self._is_service(explanation.proposal.subject):
            grant = explanation.proposal.as_grant(endpoint.key, is_pod=endpoint.is_pod)
        errors = [str(error) for error in state.rulebook.errors() if error.file == endpoint.key]
        if errors and isinstance(explanation, MissingRule) and facts.home is Home.LABEL:
            # The label may have the entry already, and allows nothing while it has an error.
            advice = "# first fix the error in its labels, shown below, and recreate the container"
            explanation = Explanation(explanation.answer, advice)

        attempt = self._found.attempt
        senders = state.exchange.seen.senders(self._place.key, attempt) if attempt else []
        evidence = [
            *(Evidence("error", text) for text in errors),
            *([Evidence(GRANT, grant)] if grant else []),
            *saving_command(explanation, endpoint),
            *first_policy(explanation, state.plan.policy, endpoint),
            *missing_annotations(state.plan.policy, endpoint, governed=state.plan.governs(endpoint)),
            *await guest_dns.exempt_senders(state.settings.firewall.resolver_users, senders),
            *on_private,
            *(() if explanation.fine else withheld_lines(state, endpoint, self._name)),
            *gap_lines(state, endpoint),
            *self._evidence(facts, path),
            *describing.other_causes(facts, path.obstacles),
        ]
        # A DNS server on this host may have asked on behalf of a guest, such as a virtual machine.
        if facts.denied and endpoint is state.endpoints().host:
            return guest_dns.explain(state, self._name, *await self._with_suspects(explanation, evidence))
        return await self._with_suspects(explanation, evidence)

    def _with_private_addresses(self, explanation: Explanation, facts: Facts) -> Explained:
        """Add the addresses that stay out of the sets without being the cause. The exit code stays."""
        unpermitted = (each for each in self._left_out_of_sets() if not addresses.is_own(each))
        private = tuple(map(addresses.to_text, islice(unpermitted, SHOWN)))
        fills_sets = self._grants.allowing and facts.opens != frozenset()
        has_offer = facts.missed_set or isinstance(explanation, MissingRule)
        if not (private and fills_sets) or facts.opened or has_offer:
            return explanation, []
        answer = f"{facts.name} leads to the private address {private[0]}, which goes into no set"
        # The entry gets the ports that the name has now, and not the port of the question.
        offer = missing_rule(answer, replace(facts, port=None, private=private[0], more_private=private[1:]))
        if not isinstance(offer, MissingRule):
            return explanation, []
        note = Evidence(PRIVATE_ADDRESS, f"{private[0]} goes into no set; add `cidrs` only if you expect it")
        if explanation.fine and facts.private and facts.sets_only:
            # The sets stay empty, which is the main news.
            evidence = [*saving_command(offer, self._endpoint), note, Evidence("also", explanation.answer)]
            return Explanation(answer, offer.advice, fine=True), evidence
        return explanation, [note, Evidence(ADVICE, offer.advice)]

    async def proposal(self) -> Proposal | NoProposal:
        """Return the entry that the policy lacks for the target, also if nothing is refused at present."""
        explanation = self._outside_of_policy()
        if explanation is None:
            facts = await self._facts_for_entry()
            explanation = explain(facts)
            if explanation.fine and any(grant.until for grant in self._grants.grants):
                return self._entry_for(facts)  # A timed grant hides the missing rule.
        if isinstance(explanation, MissingRule):
            return explanation.proposal
        return NoProposal(
            explanation.answer if explanation.fine else f"{explanation.answer}\n{explanation.advice}"
        )

    async def entry(self) -> Proposal | NoProposal:
        """Return an entry for the target as it was given, even if the policy does not lack one."""
        if caveat := caveat_of(self._state, self._endpoint):
            return NoProposal(f"{caveat.answer}\n{caveat.advice}")
        return self._entry_for(await self._facts_for_entry())

    async def _facts_for_entry(self) -> Facts:
        """Return the facts as they would be if the policy were enforced."""
        self._found = await self._look_up(ask=self._state.plan.policy.restricts(self._endpoint))
        facts, _ = await self._facts()
        # Leave out what hides a missing rule: audit mode, a firewall that is down, a stray policy.
        facts = replace(facts, free="", link="", trouble="", unloaded="", stray="")
        return self._with_audited_denials(facts)

    def _with_audited_denials(self, facts: Facts) -> Facts:
        """Add the denials that audit mode hides. They would override a new entry when the audit ends."""
        verdict = self._verdict()
        if verdict and verdict.by_deny and verdict.rule and not facts.denier:
            return replace(facts, denied=verdict.reason, denier=judge.rule_place(verdict.rule))
        connections = self._state.plan.policy.connections(self._endpoint)
        if connections.audited and self._found.address and not facts.barred:
            return replace(
                facts, barred=judge.denial(connections, [self._found.address], self._likely_port())
            )
        return facts

    def _entry_for(self, facts: Facts) -> Proposal | NoProposal:
        ports = [self._target.port] if self._target.port else None
        if facts.by_address:
            return propose(Blocked(address=facts.address, ports=ports, denial=facts.barred))
        return propose(replace(facts.blocked, address="", ports=ports, port_is_unknown=ports is None))

    # -- What the question is about

    def _followed_from(self, target: Target) -> bytes:
        """Return the allowed name whose CNAME lets the target resolve. A refused target has none."""
        if not target.name:
            return b""
        links, key = self._state.exchange.links, self._endpoint.key
        owner = links.wanted_name(self._view, target.name, self._state.clock())
        if owner == target.name or not links.may_follow(self._view.verdict(owner)):
            return b""
        was_refused = any(is_about(refusal, target) for refusal in wanted_refusals(self._state, key))
        return b"" if was_refused else owner

    def _name_of(self, address: bytes) -> bytes:
        """Return the name that best explains an address, or b"" if no name has led to it.

        The best name opens the address on the port in question. Next come the names that the client looked up
        before its refused attempt, a name that opens another port, an allowed name, and any other.
        """
        place, plan = self._place, self._state.plan
        departed, unlearned = place.zombies.departed.get(address), plan.unlearned.get((place.key, address))
        # An address can have very many names. The comments of its elements tell which have opened it.
        openers = (name_in(each.name) for each in self._elements(address))
        known = [name for name in openers if name and place.holds(name, address)]
        known += place.names(address)[:NAMES]
        if departed:
            known += departed.names
        if unlearned:  # The address was in an answer, but no rule permitted it.
            _, unlearned_name = unlearned
            known.append(unlearned_name)
        known += self._hosts.opening_names(address, NAMES)

        grants = place.view.grants
        opening = [name for name in known if grants(name).grants and plan.permits(grants(name), address)]
        tried = self._last_attempt(())
        port = self._target.port or (port_of(self._state, tried) if tried else None)
        on_that_port = (name for name in opening if any(grant.opens(port) for grant in grants(name).grants))
        allowed = (name for name in known if place.view.verdict(name).allowed)
        by_preference = chain(on_that_port, tried.names if tried else (), opening, allowed, known)
        return next(by_preference, b"")

    async def _look_up(self, *, ask: bool) -> _Found:
        """Find the address and the port that the question leaves open. With `ask`, DNS is asked too."""
        state, table, endpoint = self._state, self._state.endpoints(), self._endpoint
        clients = [client.source for client in islice(state.exchange.clients.of(endpoint), SHOWN)]
        sources = clients or [*table.neighbours_of(endpoint)] or [address_of(endpoint, table) or b""]
        is_silent = endpoint.key not in state.exchange.clients.heard and self._is_silent()
        if self._from_hosts:  # The client sends no query for this name.
            ask = is_silent = False
        found = self._found._replace(sources=sources, is_silent=is_silent)

        # In audit mode, `learn` would take a question outside of the policy for the client's own.
        if ask and self._target.name and sources[0] and self._view.verdict(self._name).allowed:
            reply = await ask_as(state, endpoint, sources[0], self._name)
            found = found._replace(reply=reply, addresses=reply.addresses)

        # A refused connection shows which address and port the client really wants.
        address, port = found.address, found.port
        attempt = self._last_attempt(found.addresses)
        if attempt:
            address, port = address or attempt.address, port or port_of(state, attempt)
        elif found.addresses:
            permitted = (each for each in found.addresses if state.plan.permits(self._grants, each))
            address = next(permitted, found.addresses[0])
        if address:
            port = judge.in_family(port, version_of(address))
        return found._replace(address=address, port=port, attempt=attempt)

    def _last_attempt(self, found: Container[bytes]) -> SeenConnection | None:
        """Return the last refused connection to the target, or to one of the addresses found for it."""
        since = self._state.clock() - RECENT
        for refused in self._state.exchange.seen.connections(self._endpoint.key):
            about = is_about(refused, self._target) or (
                refused.address in found and same_port(refused, self._target.port)
            )
            # Other sites on the same address may have been refused, and say nothing about this one.
            about = about and refused.server_name in (None, b"", self._target.name)
            if about and not refused.audited and refused.last >= since:
                return refused
        return None

    def _is_silent(self) -> bool:
        """Tell whether the endpoint has left no trace but those of our own questions."""
        key, seen = self._endpoint.key, self._state.exchange.seen
        probed = self._state.probed.get(key, set())
        learned = any(name not in probed for name in self._place.cache.walk())
        # Once we have asked for a name, an expired address may be from our own question.
        gone = next(iter(self._place.zombies), None) or self._place.zombies.departed
        return not (learned or (gone and not probed) or seen.names(key) or seen.connections(key))

    def _likely_port(self) -> Port | None:
        """Return the port of the question, or else one that a rule opens for the name."""
        opened = (port for grant in self._grants.grants for port in grant.ports or ())
        return self._found.port or min(opened, default=None)

    def _verdict(self) -> Verdict | None:
        """Return the verdict for the name, if there is one, with what is known of its CNAME."""
        return self._state.exchange.denied_targets.verdict(self._view, self._name) if self._name else None

    def _is_service(self, name: str) -> bool:
        return self._endpoint.source == "kubernetes" and name.endswith(f".svc.{self._state.cluster_domain()}")

    # -- Explanations that need no further facts

    def _outside_of_policy(self) -> Explanation | None:
        """Return why the policy does not decide about the target, if that is so."""
        state, endpoint = self._state, self._endpoint
        if caveat := caveat_of(state, endpoint):
            return caveat
        if state.plan.force.neighbour(address_of(endpoint, state.endpoints()) or b"", self._target.name):
            answer = f"nothing here blocks it for {endpoint.key}: it is a container in the same network"
            return Explanation(answer, "# does that container listen on the port?", fine=True)
        return None

    def _is_multicast_name(self) -> bool:
        """Tell whether the target may be a name of Avahi, and nothing shows that it comes from DNS."""
        name = self._target.name
        if not name or self._found.addresses or not multicast_dns.may_resolve(plain(name), self._endpoint):
            return False
        if self._found.reply:  # DNS does know the name if private addresses were stripped from its answer.
            return not self._unpermitted_addresses()
        return all(refusal.name != name for refusal in self._state.exchange.seen.names(self._endpoint.key))

    async def _diagnose_multicast_name(self) -> Explained:
        state, name = self._state, plain(self._name)
        note = Evidence(MDNS, multicast_dns.BY_ADDRESS)
        if command := multicast_dns.opening_command(state.plan.policy, state.endpoints(), state.plan.governs):
            command += "   # then repeat your command, to get the entry for the address"
            return Explanation(multicast_dns.BLOCKED, command), [Evidence(SAVE, command), note]
        address = await asyncio.to_thread(avahi.resolve, name)
        if not address:
            advice = "# switch the device on, and repeat your command to get the entry for its address"
            return Explanation(f"no neighbour answers for {name} by multicast DNS", advice), [note]
        by_address = Case(state, self._place, Target(address=address, port=self._target.port))
        explanation, evidence = await by_address.diagnose()
        return explanation, [
            *evidence,
            Evidence(MDNS, f"{name} is {addresses.to_text(address)}. {note.text}"),
        ]

    def _full_name(self) -> bytes | None:
        """Return the name that a search list makes of the target, if only that can have an address."""
        full_name = full_names.meant_name(self._state, self._endpoint, self._target.name, self._found.reply)
        # DNS does know the short name if private addresses were stripped from its answer.
        return full_name if full_name and not self._unpermitted_addresses() else None

    async def _diagnose_full_name(self, full_name: bytes) -> Explained:
        completed = Case(self._state, self._place, self._target._replace(name=full_name))
        explanation, evidence = await completed.diagnose()
        text = f"{plain(self._name)} has no address, so a resolver's search list leads to {plain(full_name)}"
        return explanation, [*evidence, Evidence("search", text)]

    def _is_refused_transfer(self) -> bool:
        """Tell whether the question is about a name alone, and that was last refused for a zone transfer."""
        if self._target.port or not self._target.name:
            return False
        refusals = self._state.exchange.seen.names(self._endpoint.key, self._state.clock() - RECENT)
        return any(each.name == self._name and each.verdict.reason == NO_TRANSFER.reason for each in refusals)

    def _interception(self) -> Explanation | None:
        """Return the explanation for port 53 of a server, where the proxy decides."""
        plan, endpoint, protocol = self._state.plan, self._endpoint, DNS_PORTS.get(self._target.port)
        if not (protocol and self._found.address and plan.governs(endpoint)):
            return None
        by_name = self._state.exchange.clients.by_name(endpoint, self._found.address, protocol) is not None
        # A question about a name is about a DNS server only if an entry like `NAME:53` opens that server.
        if not (self._target.address or by_name):
            return None
        # The firewall takes all packets for this port, so a refusal there is that of a message.
        was_refused = bool(self._target.address and self._found.attempt)
        return detours.interception(
            plan.force, endpoint, self._found.address, protocol, by_name=by_name, was_refused=was_refused
        )

    # -- The facts of DNS and of the history

    async def _facts(self) -> tuple[Facts, _Path]:
        """Collect all facts. `_look_up` has to come first."""
        state, endpoint = self._state, self._endpoint
        private = self._unpermitted_addresses()
        firewall, path = await self._firewall_facts(private)
        policy = policy_facts(
            state.plan.policy, state.endpoints(), endpoint, self._name, self._view, self._verdict()
        )
        if (self._target.address or self._from_hosts) and (firewall.allowed or firewall.free):
            # The client needs no lookup to reach the open address, so a denial of its name is no cause.
            policy = replace(policy, denied="", stray="")
        question = Facts(
            client=endpoint.key,
            address=addresses.to_text(self._found.address) if self._found.address else "",
            port=self._found.port,
            # Only our firewall checks names. Under other rules, an entry with a check would open nothing.
            check=self._target.check if state.plan.governs(endpoint) else None,
            by_address=bool(self._target.address),
            front=None if firewall.allowed else self._service_in_front(),
        )
        return question.with_parts(policy, self._dns_facts(private), firewall, self._history_facts()), path

    def _service_in_front(self) -> tuple[str, Port | None] | None:
        """Return the name and the port of the Service that leads a pod to an address without a name."""
        if self._name or not self._found.address or self._endpoint.source != "kubernetes":
            return None
        found = self._state.rulebook.name_of(Destination(self._found.address, self._found.port))
        if found is None:
            return None
        name, front = found
        # A pod that no Service leads to has a name as well, but a policy cannot open it by that.
        return (plain(name), front.port) if self._is_service(plain(name)) else None

    def _upstreams(self) -> Sequence[Server]:
        """Return the configured servers for the name, or all of them if an address has no name."""
        if self._name:
            return self._state.exchange.flights.upstreams_for(self._name)
        return list(self._state.servers())

    def _dns_facts(self, private: Sequence[bytes]) -> DnsFacts:
        state, own = self._state, self._grants.grants
        servers = (
            [addresses.ServerAddress(addresses.to_text(self._server))] if self._server else self._upstreams()
        )
        # An entry for a loopback or link-local address would not help, and none makes 0.0.0.0 reachable.
        offered = [address for address in private if not addresses.is_own(address)]
        first, *others = [addresses.to_text(address) for address in offered or private] or [""]
        # `never` has the addresses that no `cidrs` can permit, such as those of nodes and cloud metadata.
        excluded = (any(group.has(address) for group in grant.never) for grant in own for address in private)
        return DnsFacts(
            reply=self._found.reply,
            servers=tuple(map(str, servers)),
            asks_cluster_dns=self._server in (state.plan.force.dns_servers or [b""]),
            private=first,
            more_private=tuple(others),
            withholds_cidrs=bool(private) and not offered,
            out_of_reach=bool(own and private) and all(excluded),
            alias=self._denied_alias(),
            unreachable=set(map(version_of, self._found.addresses)).isdisjoint(self._endpoint.versions),
            loop=state.exchange.dns_loop,
            shortage=query_limits.shortage(state, self._view, self._name, state.clock() - RECENT),
            missed_set=self._missed_set(),
        )

    def _unpermitted_addresses(self) -> list[bytes]:
        """Return the private addresses of the name that no rule permits, unless it has a permitted one."""
        plan, found = self._state.plan, self._found.addresses
        if not self._name or any(plan.permits(self._grants, each) for each in found):
            return []
        if self._endpoint.source == "kubernetes" and not self._grants.grants:
            # Only the entry is missing: in a cluster, it opens a Service or a private address by itself.
            is_private = any(addresses.inside(address, PRIVATE) for address in found)
            if is_private or self._is_service(plain(self._name)):
                return []
        return self._left_out_of_sets()

    def _left_out_of_sets(self) -> list[bytes]:
        """Return the name's addresses that no rule permits. Stripped ones are only in `plan.unlearned`."""
        plan, key, found = self._state.plan, self._endpoint.key, self._found.addresses
        removed = (
            each for (who, each), (_, name) in plan.unlearned.items() if (who, name) == (key, self._name)
        )
        private = (address for address in (*found, *removed) if not plan.permits(self._grants, address))
        return list(dict.fromkeys(private))

    def _denied_alias(self) -> str:
        """Return the target of a CNAME that the endpoint has asked for itself, and was denied."""
        since, view = self._state.clock() - RECENT, self._place.view
        asked = {
            each.name for each in self._state.exchange.seen.names(view.endpoint.key) if each.last >= since
        }
        if self._found.reply is None or self._state.exchange.links.may_follow(view.verdict(self._name)):
            return ""  # The targets are unknown, or allowed by now.
        targets = asked.intersection(self._found.reply.cnames)
        return next((plain(each) for each in targets if not view.verdict(each).allowed), "")

    def _missed_set(self) -> MissedSet | None:
        """Return an address of the name that no set of a policy with `mode: sets` gets, if there is one."""
        if not self._name:
            return None
        candidates = self._found.addresses
        if not self._target.address:  # Our own query has asked for one family only.
            candidates = (*candidates, *self._known_before)
        return missed_sets.find(self._state.plan, self._place, self._grants, plain(self._name), candidates)

    def _history_facts(self) -> HistoryFacts:
        attempt, address = self._found.attempt, self._found.address
        history = HistoryFacts(
            tried=attempt is not None,
            asked=bool(self._known_before or self._from_hosts)
            or bool(attempt and self._name in attempt.names),
            showed_no_name=attempt is not None and attempt.server_name == b"",
            silent=_identifiers(self._endpoint) if self._found.is_silent else "",
            renews=self._state.settings.cache.renew,
        )
        # A name check has reset the connection for another reason than a wrong server name.
        if attempt and attempt.reason and not attempt.server_name:
            when = relative(self._state.clock() - attempt.last)
            history = replace(history, reset=when, reset_reason=attempt.reason)
        # A closed address matters only if the client has tried it, or if the user asks about it.
        gone = self._place.zombies.departed.get(address)
        if gone and address not in self._known_before and (attempt or self._target.address):
            closed = relative(self._state.clock() - gone.when)
            return replace(history, closed=closed, reason=gone.cause, is_crowded=self._is_crowded())
        return history

    def _is_crowded(self) -> bool:
        """Tell whether the name has had more addresses than the daemon keeps for one name."""
        most = self._state.settings.cache.addresses_per_name
        departed = sum(self._name in gone.names for gone in self._place.zombies.departed.values())
        return 0 < most < departed + len(self._known_before)

    # -- The facts of the firewall

    async def _firewall_facts(self, private: Sequence[bytes]) -> tuple[FirewallFacts, _Path]:
        """Return what becomes of the connection. `private` is the result of `_unpermitted_addresses`."""
        state, plan, endpoint = self._state, self._state.plan, self._endpoint
        connections = judge.enforced(
            plan.policy.connections(endpoint), governed=plan.governs(endpoint), grants=self._grants.grants
        )
        decided, path = await self._decide(connections)
        # The private addresses were stripped from the answer, so `_decide` has not judged them.
        if private and not self._found.address:
            decided = replace(decided, barred=judge.denial(connections, private, self._likely_port()))

        trouble, free = await _enforcement(state, endpoint, is_accepted=path.own_rules.passes)
        if not (decided.allowed or decided.barred or private) and self._passes_in_audit(connections, path):
            free = "a timed audit lets it pass, but no rule allows it"
        # An endpoint whose rules cannot be loaded is closed, unless it is only audited.
        is_audited = plan.policy.connections(endpoint).refuses_nothing
        unloaded = "" if is_audited else state.manager.governor.closed.get(endpoint.key, "")
        outsider = await _find_outsider(state, endpoint)
        is_for_this_host = bool(self._found.address) and plan.force.is_local(self._found.address)
        if outsider and not outsider.interface and is_for_this_host:
            outsider = None  # This connection meets our firewall, whichever router the client has.
        elif outsider and not outsider.interface:
            # Only its lookups certainly come here. But a router with one interface looks the same while its
            # forwarding is off, so the obstacles to connections stay as evidence.
            obstacles = list(map(_if_routed, path.obstacles))
            decided, path, outsider = FirewallFacts(free=ONLY_NAMES), _Path(obstacles=obstacles), None
        set_error = self._set_error()
        facts = replace(
            decided,
            free=decided.free or ("" if unloaded else free),  # A closed endpoint reaches nothing.
            trouble=trouble,
            outside=outsider.finding() if outsider else None,
            shares_uplink=not is_for_this_host and self._shares_uplink(),
            sets_only=not plan.governs(endpoint),
            named_sets_only=await self._has_named_sets_only(),
            sets_have_ports=own_sets.sets_have_ports(plan.policy, endpoint, plan.with_ports),
            link="" if path.translated else self._shared_link(),
            unloaded=unloaded,
            failing=set_error.problem if set_error else "",
            failing_advice=set_error.advice if set_error else "",
            written=not self._found.address or any(self._elements(self._found.address)),
            fitting_addresses=self._fitting_addresses(),
            obstacle=next((obstacle for obstacle in path.obstacles if obstacle.certain), None),
            blocked_upstream=await self._blocked_upstream(),
        )
        return self._with_own_rules(facts, path.own_rules), path

    async def _decide(self, connections: Connections) -> tuple[FirewallFacts, _Path]:
        """Return the decision of the compiled policy, and what else the packets meet."""
        endpoint, address, port = self._endpoint, self._found.address, self._found.port
        grants = judge.usable(self._grants.grants, governed=self._state.plan.governs(endpoint))
        if not address:
            decision, _ = judge.of_name(connections, endpoint.versions, port, grants, self._name)
            return decision_facts(decision, grants, port), _Path(obstacles=await self._obstacles_to_queries())

        table = self._state.endpoints()
        flow = await self._flow_to(Destination(address, port), table)
        if exemption := self._exemption_on_host(flow, table):
            return FirewallFacts(allowed=True, free=exemption), _Path(translated=flow.translated)

        facts = self._judge(connections, flow, grants)
        final = flow.translated or flow.original
        # An allowed name can lead, by DNAT or as a Service, to an address that no name opens, such as a node.
        is_guarded = any(group.has(final.address) for grant in grants for group in grant.guards)
        if is_guarded and not facts.allowed and (flow.translated or self._is_service(plain(self._name))):
            facts = replace(facts, guarded=addresses.to_text(final.address))
        if flow.local and final.port in HOST_SERVICES:
            facts = replace(facts, free="all clients may ping this host, and use its DHCP server")
        if flow.hairpin and facts.allowed and not facts.free:
            facts = replace(facts, free="it leads back to the pod itself, which needs no rule")
        on_likely_port = flow._replace(original=Destination(address, self._likely_port()))
        return facts, await self._examine_path(on_likely_port)

    async def _flow_to(self, original: Destination, table: EndpointTable) -> Flow:
        """Return a connection of the endpoint, with the place where DNAT or a Service sends it."""
        state = self._state
        translated = await state.surroundings.translation(original) or state.rulebook.backend(original)
        if self._is_own_address(translated) and state.rulebook.pod_network is not None:
            # The next connection may get another backend, and that one needs a rule.
            translated = state.rulebook.pod_network.other_backend(original, self._endpoint) or translated
        final = translated or original
        is_local = table.find(final.address) is table.host
        return Flow(original, translated, local=is_local, hairpin=self._is_own_address(final))

    def _is_own_address(self, destination: Destination | None) -> bool:
        """Tell whether the endpoint is a pod, and is itself at a destination."""
        endpoint = self._endpoint
        return (
            endpoint.is_pod and destination is not None and destination.address in endpoint.single_addresses
        )

    def _exemption_on_host(self, flow: Flow, table: EndpointTable) -> str:
        """Return why a program on this host needs no rule for a flow, or ""."""
        endpoint = self._endpoint
        if flow.local and endpoint is table.host:
            return "this host may reach itself"
        if flow.local and endpoint.is_local:
            return "units and users may reach the programs of this host"
        final = flow.translated or flow.original
        if (endpoint is table.host or endpoint.is_local) and table.is_published(*final):
            return "this host may reach the ports that its containers publish"
        return ""

    def _judge(self, connections: Connections, flow: Flow, own: Sequence[Grant]) -> FirewallFacts:
        """Return the decision about a flow. If the question was about a name, the flow shows that name."""
        plan, endpoint, address = self._state.plan, self._endpoint, self._found.address

        def grants_of(address: bytes, name: bytes | None = None) -> list[Grant]:
            return judge.usable(plan.grants_of(endpoint.key, address, name), governed=plan.governs(endpoint))

        decision = with_any_name = judge.of_flow(connections, flow, grants_of, own)
        # If the port has a name check, decide again with only the rules that admit this server name.
        if decision.checked and self._target.name:
            listing, admitting = server_names.showing(self._name, connections, grants_of)
            decision = judge.of_flow(listing, flow, admitting, own)

        # The address may be open for another reason, so keep only the grants by which this name opens it.
        is_opened_by_name = plan.permits(self._grants, address) and self._place.holds(self._name, address)
        own = [grant for grant in own if is_opened_by_name and admits(grant, self._name, is_own=True)]
        winner = server_names.winner_without_check(connections, flow, grants_of, own)
        return replace(
            decision_facts(decision, own, self._found.port),
            cannot_check=self._state.parts.broken().get(CHECKS, ""),
            wrong_name=with_any_name.checked and not decision.allowed,
            unchecked_by=judge.rule_place(winner) if winner else "",
        )

    async def _examine_path(self, flow: Flow) -> _Path:
        """Look for obstacles to a flow, and ask the user's rules if they decide in place of our firewall."""
        obstacles = await self._find_obstacles(flow)
        if flow.translated:
            return _Path(translated=flow.translated, obstacles=obstacles)
        own_rules = await questions.about_connection(self._state, self._endpoint, flow)
        if own_rules != Answer():  # This answer knows more of the packet than the search for obstacles does.
            obstacles = [obstacle for obstacle in obstacles if obstacle.subject != CONNECTION]
        return _Path(obstacles=obstacles, own_rules=own_rules)

    async def _find_obstacles(self, flow: Flow) -> list[Obstacle]:
        """Return what else stops a flow or the queries before it, with fixes that open nothing else."""
        state, endpoint = self._state, self._endpoint
        final = (flow.translated or flow.original).address
        of_name: tuple[bytes, ...] = ()
        if self._target.name:
            # The client may try any address of the name. Our own query has asked for one family only.
            asked_sizes = set(map(len, self._found.addresses))
            leased = self._place.cache.addresses(self._name)
            other_family = [address for address in leased if len(address) not in asked_sizes]
            if final in (*self._found.addresses, *leased):
                of_name = tuple(dict.fromkeys((*self._found.addresses, *other_family, final)))
        # A fix is a rule for one IP version, so its sender and its targets need the version of the flow.
        targets = tuple(address for address in of_name if len(address) == len(final)) or (final,)
        senders = (*self._found.sources, *endpoint.single_addresses)
        sender = next((address for address in senders if len(address) == len(final)), b"")
        # Obstacles to queries are looked for only if the client needs a name, and we have never heard it.
        queries_arrive = not self._target.name or endpoint.key in state.exchange.clients.heard
        found = await state.surroundings.obstacles(
            self._found.sources[0],
            flow,
            from_host=endpoint is state.endpoints().host or endpoint.is_local,
            asks=queries_arrive,
            scope=Scope(sender, targets),
        )
        if endpoint.is_pod and state.rulebook.pod_network is not None:
            return await network_policies.beside(
                found, state.rulebook.pod_network, endpoint, flow, of_name, by_name=bool(self._target.name)
            )
        return found

    async def _obstacles_to_queries(self) -> list[Obstacle]:
        """Return what stops the queries for a name whose addresses are unknown, as in audit mode."""
        verdict = self._view.verdict(self._name)
        if not (verdict.allowed or verdict.audited):
            return []
        anywhere = Flow(Destination(judge.ANY_PUBLIC[4], judge.HTTPS))
        return [obstacle for obstacle in await self._find_obstacles(anywhere) if obstacle.subject == QUERIES]

    def _with_own_rules(self, facts: FirewallFacts, answer: Answer) -> FirewallFacts:
        """Add what the user's rules certainly do, which outweighs what the sets suggest."""
        address, is_in_sets = self._found.address, bool(facts.allowed)
        # If no rule reads our sets `ep.*`, only an element in one of the user's sets counts.
        if facts.named_sets_only and address:
            holding = [element.spec for element in self._elements(address) if not element.spec.ours]
            # A twin may have the address only for other ports.
            is_in_sets = any(facts.allowed or not spec.ports for spec in holding)
        applied = self._state.plan.kernel.applied
        of_user = [spec for spec in answer.sets if not (spec.ours or address in applied.get(spec, {}))]
        # The kernel has the address in a set, but we have not put it there, so the user has.
        if of_user and self._target.address and not is_in_sets:
            spec, is_in_sets = of_user[0], True
            facts = replace(facts, own_element=f"{spec.family} {spec.table} {spec.name}")

        # A client that cannot ask the proxy never gets as far as the connection. But it may ask any other
        # server if the address gets into the set without its query.
        needs_proxy = self._target.name and not (of_user or self._view.grants(self._name).is_followed)
        if answer.lookup and needs_proxy and answer.lookup.severity in FAILURES:
            return replace(
                facts, obstacle=Obstacle(answer.lookup.message, answer.lookup.fix, subject=QUERIES)
            )
        # A refusal is a fault of the rules only if the policy wants the connection to pass.
        is_meant_to_pass = is_in_sets or not self._state.plan.policy.selection(self._endpoint).restricted
        port = self._likely_port()
        if answer.refuser and is_meant_to_pass:
            problem = f"{answer.refuser} refuses {answer.refused}"
            if port:
                problem += f" {on_port(port)}"
            return replace(facts, obstacle=Obstacle(problem, answer.fix, subject=CONNECTION))
        if answer.refuser:  # Even rules that use none of the sets may refuse an address.
            return replace(facts, free="")
        # The rules do not see the connection, or we cannot tell what they do with it.
        if not answer.passes:
            return replace(facts, rules_are_unknown=bool(answer.doubt))
        port = port or answer.port or judge.HTTPS
        facts = replace(facts, barred="")  # A denial only keeps an address out of the sets.
        if is_meant_to_pass or facts.free:
            return replace(facts, accepted_on=port)
        return replace(facts, free=f"it is in none of your sets, but your rules accept it {on_port(port)}")

    async def _has_named_sets_only(self) -> bool:
        """Tell whether the endpoint's policies name sets, and no firewall rule uses its own sets."""
        plan = self._state.plan
        if plan.governs(self._endpoint) or not own_sets.restriction_of(plan.policy, self._endpoint).sets:
            return False
        with suppress(DnsproxyError, OSError):
            return not await self._state.sets.count_rules(list(self._place.sets.values()))
        return False

    def _passes_in_audit(self, connections: Connections, path: _Path) -> bool:
        """Tell whether a timed audit lets the connection pass."""
        if not self._found.address:
            return connections.timed_audit is not None
        original = Destination(self._found.address, self._found.port)
        is_local = self._state.plan.force.is_local((path.translated or original).address)
        return passes_in_timed_audit(connections, Flow(original, path.translated, is_local))

    async def _blocked_upstream(self) -> Finding | None:
        """Return the rule of the user's that keeps the name from getting a new answer, if there is one."""
        if self._found.reply is None or self._server:
            return None
        servers = set(map(str, self._upstreams()))
        all_faults = await questions.about_upstream(self._state, self._endpoint)
        faults = [fault for fault in all_faults if fault.subject in servers]
        has_other_server = bool(servers - {fault.subject for fault in faults})
        # A blocked server is no cause as long as another one answers.
        if self._found.reply.code != "SERVFAIL" and has_other_server:
            return None
        return faults[0] if faults else None

    def _shared_link(self) -> str:
        """Return the interface on whose link both the client and the address are, or "".

        Their packets need no router, so our firewall lets them pass, unless a refused connection proves the
        contrary. Pods are filtered even if they are on one bridge.
        """
        if (
            not self._found.address
            or self._endpoint.source == "kubernetes"
            or self._endpoint.is_local
            or self._found.attempt
            or not self._state.plan.governs(self._endpoint)
        ):
            return ""
        clients = [each for each in self._found.sources if not each.startswith(LINK_LOCAL)] or [b""]
        links = {self._state.link(each) if each else "" for each in (self._found.address, *clients)}
        return links.pop() if len(links) == 1 else ""

    def _shares_uplink(self) -> bool:
        """Tell whether the client is behind the interface that leads to the internet."""
        if not (self._state.surroundings.has_kernel and self._found.sources[0]):
            return False
        link = interfaces.towards(self._found.sources[0])
        return bool(link) and link in map(interfaces.towards, judge.ANY_PUBLIC.values())

    def _fitting_addresses(self) -> int:
        """Return how many addresses of the name can open, if the limit has left out this one. Otherwise 0."""
        address, answered = self._found.address, self._found.reply.addresses if self._found.reply else ()
        if address not in answered or self._place.holds(self._name, address):
            return 0
        fitting = addresses_per_answer(self._place.slots(self._grants, version_of(address)))
        return fitting if fitting < len(answered) else 0

    def _set_error(self) -> SetError | None:
        """Return why a set does not take the addresses of the name."""
        writer = self._state.manager.writer
        failing = writer.reported_failures()
        specs = (spec for version in VERSIONS for spec, _ in self._place.slots(self._grants, version))
        return next((writer.last_errors.get(spec) for spec in specs if spec in failing), None)

    def _elements(self, address: bytes) -> Iterator[Element]:
        """Yield the elements with an address in the sets of the endpoint, and in those that rules name."""
        version = 4 if len(address) == 4 else 6
        own = (spec for spec in self._place.sets.values() if spec.version == version)
        for spec in dict.fromkeys((*own, *(spec for spec, _ in self._place.slots(self._grants, version)))):
            applied = self._state.plan.kernel.applied.get(spec, {})
            keys = sorted(key for key in applied if key.startswith(address))
            yield from (Element(spec, key, applied[key]) for key in keys)

    # -- After the explanation

    async def _try_connecting(self, facts: Facts, path: _Path) -> str:
        """Connect to the target from this host. Return why that fails, or "" if it works or is not tried."""
        plan, host = self._state.plan, self._state.endpoints().host
        # If the host has a policy of its own, a failure would say nothing about the server.
        limited = plan.policy.restricts(host) or plan.policy.connections(host).denied
        # `service` is the TCP port that the client wants, or None if there is no single one.
        if not facts.address or facts.service is None or (plan.governs(host) and limited):
            return ""
        # Our connection is recorded as the host's. That is harmless if the host has a name for the address.
        has_name_of_host = self._endpoint is host and bool(self._name)
        if not has_name_of_host and own_sets.is_audited_with_sets(plan.policy, host):
            return ""  # `learn` would take our connection for one that the host needs.
        if facts.rules_are_unknown and self._endpoint is not host:
            return ""  # Our connection meets other chains than the client's, and may take another route.
        is_accepted_client = facts.accepted_on is not None and self._endpoint is not host
        if is_accepted_client and own_sets.expects_restriction(plan.policy, host):
            return ""  # The user's rules for this host may refuse what they accept from the client.
        if is_accepted_client and not plan.force.is_local(self._found.address):
            ours = Flow(Destination(self._found.address, (judge.HTTPS[0], facts.service)))  # over TCP
            if not (await questions.about_connection(self._state, host, ours)).passes:
                return ""  # They may do so without any policy, too, or the host may lack the client's route.

        # The client's DNAT may not apply to this host, so connect to the final destination.
        address, port = path.translated or (self._found.address, None)
        reason = await self._state.reach(addresses.to_text(address), port[1] if port else facts.service)
        return reason and f"{facts.address} port {facts.service}: {reason}"

    async def _with_suspects(self, explanation: Explanation, evidence: list[Evidence]) -> Explained:
        """Add what may break the application although the target is open."""
        state = self._state
        # A saved ruleset has a copy of our table. This is only evidence as long as there is another cause.
        if saved := state.surroundings.saved():
            evidence.append(Evidence("beside", saved.message))
        if not (explanation.fine and self._target.name):
            return explanation, evidence

        # The application may need something else too, such as the target of an HTTP redirect.
        for refusal in wanted_refusals(state, self._endpoint.key)[:SHOWN]:
            if refusal.last >= state.clock() - JUST and self._is_suspect(refusal):
                other, _ = await Case(state, self._place, target_of(state, refusal)).diagnose()
                if not other.fine:
                    text = f"it was just refused {refusal_text(state, refusal)}; if the app needs that:"
                    evidence += [Evidence("also", text), Evidence(ADVICE, other.advice)]
                    break
        # Nothing is wrong with the target, so the saved copy of our table becomes a part of the answer.
        if saved:
            evidence.remove(Evidence("beside", saved.message))
            return Explanation(f"{explanation.answer}; but {saved.message}", saved.fix, fine=True), evidence
        return explanation, evidence

    def _is_suspect(self, refusal: Refusal) -> bool:
        """Tell whether a recent refusal is about something else that the application may need."""
        if isinstance(refusal, SeenConnection):
            return not is_about(refusal, self._target)
        verdict = self._view.verdict(refusal.name)
        # A resolver also tries the name with each domain of its search list, and asks for reverse names.
        harmless = search_list.may_be_variant(refusal.name, self._name) or is_reverse(plain(refusal.name))
        return not (verdict.allowed or verdict.audited or harmless)

    def _evidence(self, facts: Facts, path: _Path) -> Iterator[Evidence]:
        """Yield everything that is known of the target, a line each."""
        state, place, name, address = self._state, self._place, self._name, self._found.address
        if self._found.reply:
            yield describing.answer(self._found.reply)
        yield from describing.hosts_entry(self._hosts, address)
        if name:
            yield from describing.alias(state, self._view, self._link_target or name, facts.alias)
        yield from variant_lines(state, place.key, self._target.name)
        yield from full_names.full_name_lines(state, self._endpoint, self._target.name, facts)
        yield from service_lines(state, self._endpoint, self._target.name)
        yield from query_limits.budget_lines(state, self._view)
        if name and self._asked_server:
            yield describing.asked_server(self._asked_server, is_replaced=not self._server)
        yield from describing.translation(path.translated)
        yield from describing.audit(verdict := self._verdict())
        if name:
            yield from rule_evidence(state.plan.policy, self._endpoint, name)
        # A lease is left out if it opens nothing and fills no set, as after an edit has denied its name.
        if verdict and (verdict.allowed or verdict.audited) and not (facts.near_set and facts.free):
            yield from describing.leases(place, name, state.clock())
        yield from describing.after_lease(state, place, self._view, name, address)
        if address:  # A denied name has no address, and the elements of other names say nothing about it.
            elements = self._elements(address)
            if facts.named_sets_only:  # No rule reads the sets `ep.*`, so the user has never met them.
                elements = (each for each in elements if each.spec not in place.sets.values())
            yield from map(describing.element, islice(elements, SHOWN))
        if path.own_rules.doubt:
            yield Evidence("rules", f"dnsproxy cannot tell what yours do with it: {path.own_rules.doubt}")
        elif path.own_rules.refuser and not facts.obstacle:
            yield Evidence("rules", f"{path.own_rules.refuser} refuses {path.own_rules.refused}")
        if (lookup := path.own_rules.lookup) and self._target.name and not facts.obstacle:
            yield Evidence("rules", lookup.message)
        target = self._target._replace(name=name)
        about_target = (each for each in refusals_of(state, place.key) if is_about(each, target))
        yield from refusal_evidence(state, place.key, about_target)
        yield from shared_address_lines(self._found.attempt, name)
        yield from describing.outages(state, self._upstreams())
        if self._found.reply and self._found.reply.code == "SERVFAIL" and not self._server:
            yield from describing.tls_failures(state, name)


async def _enforcement(state: Daemon, endpoint: Endpoint, *, is_accepted: bool) -> tuple[str, str]:
    """Return why the firewall is not in force, and why it refuses nothing to an endpoint. Each may be "".

    With `is_accepted`, the user's rules are known to let the connection pass.
    """
    firewall, plan = enforcement(state, endpoint_gaps=False), state.plan
    free = freedom(plan.policy, endpoint)
    if firewall.mode is Mode.SETS_ONLY:
        # The user's rules know no audit mode.
        if plan.policy.connections(endpoint).audited:
            free = ""
        if free and not (is_accepted or plan.policy.selection(endpoint).sets):
            free += ", but your own firewall rules may, and no policy puts its addresses into a set"
        with suppress(DnsproxyError, OSError):
            if not await state.sets.count_rules():
                free = "no firewall rule uses the sets"
                if own_sets.blocks_names(plan.policy, endpoint):
                    free += ", so only names are blocked"
                elif not is_selected(plan.force, endpoint):
                    free = f"no policy selects it, and {free}"
    elif firewall.failure:
        return firewall.failure, free
    elif not (plan.governs(endpoint) or default_sets(plan.policy, endpoint).names):
        free = "the firewall does not restrict it"
    return "", free


def _if_routed(obstacle: Obstacle) -> Obstacle:
    """Make an obstacle to connections depend on the client's route, which we cannot see."""
    if obstacle.subject == QUERIES or not obstacle.certain:
        return obstacle
    problem = f"if its gateway is this host, it cannot connect, since {obstacle.problem}: {obstacle.fix}"
    return obstacle._replace(problem=problem, certain=False)


async def _find_outsider(state: Daemon, endpoint: Endpoint) -> Outsider | None:
    with suppress(OSError):
        return (await find_outsiders(state)).get(endpoint.key)
    return None


def _identifiers(endpoint: Endpoint) -> str:
    """Return how an endpoint is recognised: its first addresses, or its units and users."""
    if endpoint.is_local:
        return ", ".join(endpoint.members[:SHOWN])
    prefixes = (str(prefix if prefix.num_addresses > 1 else prefix[0]) for prefix in endpoint.prefixes)
    return ", ".join([*prefixes, *(mac.hex(":") for mac in endpoint.macs)][:SHOWN])
