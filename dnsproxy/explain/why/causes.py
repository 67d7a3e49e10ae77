"""The causes why a client cannot reach a target, in the order in which they are looked for.

A *cause* is a function of the `Facts`. It returns an `Explanation`, or None if it does not apply. It does no
I/O: `collecting.py` collects the facts of the running daemon, and `explain_by_files` those of the files.

Several causes often apply at once. The first one in CAUSES is the answer, so a cause that brings others about
stands before them, and each may assume that no earlier one applies. Roughly, the order is that in which a
client meets them:

1. The firewall does not decide about this client, as when it is unknown or the firewall is not active.
2. The name is denied, or DNS has no answer for it.
3. No rule opens the address, the port or the server name, or the address is not in the sets.
4. The policy allows the connection, but something else stops it, such as another table or the server.
5. Nothing here blocks it. These explanations are `fine`, as are a few earlier ones. The last always applies.

For example, the upstream server is down, so an allowed name gets SERVFAIL and has no address. Both
`_no_answer` and `_no_address` apply. The first stands earlier, so the user is told to test the server, and
not to look for the records of the name.

Many causes begin with `facts.decided`. It means that the connection passes even without an entry for this
name and port, as in audit mode, so that the lack of one explains nothing. If one more entry would settle the
matter, the explanation is a `MissingRule`, which carries that entry for the commands that save it.

A new cause is a function, its place in CAUSES, and its line in tests/explain/why/test_causes.py.
"""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.explain.entries import homes, server_names
from dnsproxy.explain.entries.proposal import (
    USUAL_PORT,
    Proposal,
    has_number,
    is_only_looked_up,
    is_reverse,
    propose,
)
from dnsproxy.explain.own_rules.accepting import accepting_rule
from dnsproxy.explain.why import judge, listed_names
from dnsproxy.explain.why.evidence import NO_CIDRS, POLICY, SAVE, Evidence
from dnsproxy.explain.why.facts import TCP, Facts, decision_facts, freedom, policy_facts
from dnsproxy.explain.why.judge import rule_place
from dnsproxy.explain.why.targets import name_in_commands
from dnsproxy.firewall.name_checks.reader import NO_NAME, NOT_HTTP, NOT_TLS
from dnsproxy.namemanager.elements import port_text, ports_text
from dnsproxy.namemanager.plan import ANSWER_ELEMENTS
from dnsproxy.proxy.budget import USED_UP
from dnsproxy.rules import containers, icmp, own_sets
from dnsproxy.rules.compiled import Destination, Flow
from dnsproxy.rules.default_sets import NAME_A_SET
from dnsproxy.rules.own_sets import sets_have_ports
from dnsproxy.rules.pattern import is_sayable
from dnsproxy.rules.ports import PROTOCOLS, WEB_PORTS
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from dnsproxy.cache.stages import Reason
    from dnsproxy.explain.why.targets import Target
    from dnsproxy.rules.compiled import Port
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy


_match_service_name = re.compile(r".+\.([a-z0-9][a-z0-9-]*)\.svc\..+").fullmatch


def rule_evidence(policy: Policy, endpoint: Endpoint, name: bytes) -> Iterator[Evidence]:
    """Yield the rules that open the addresses of a name, and the exceptions for it, as evidence."""
    for sentence in listed_names.exceptions_for(policy.selecting(endpoint), name):
        yield Evidence("except", sentence)
    for grant in policy.view(endpoint).grants(name).grants:
        if grant.only_sets:
            yield Evidence(
                "rule", f"{grant.rule.text} only fills {', '.join(grant.sets)} ({grant.rule.place})"
            )
            continue
        ports = server_names.grant_ports(grant)
        opens = "every port" if ports is None else ", ".join(ports) or "no port"
        yield Evidence("rule", f"{grant.rule.text} opens {opens} ({grant.rule.place})")


# -- the causes ---------------------------------------------------------------------------------------------


class NftRule(NamedTuple):
    """A rule that the user can add to their own firewall."""

    text: str
    place: str  # the end of a sentence such as "add it ...", which also says if it admits other senders


class Explanation(NamedTuple):
    """The answer in one sentence, and the advice: a command, or a line for a file.

    A remark stands behind `#`, so that the line can be pasted whole. With `fine`, nothing here blocks.
    """

    answer: str
    advice: str
    fine: bool = False
    nft_rule: NftRule | None = None  # the rule in the advice, for a page that lets the user copy it


Explained: TypeAlias = tuple[Explanation, list[Evidence]]


class MissingRule(Explanation):
    """An explanation whose advice is a proposed entry.

    A subclass of a named tuple cannot add fields, so `proposal` and `place` are attributes.
    """

    proposal: Proposal

    @classmethod
    def of(cls, answer: str, proposal: Proposal, facts: Facts, remark: str = "") -> MissingRule:
        """Return the explanation, with the proposal written for the place where the client's rules are.

        The `remark` is only for the advice, whereas that of the proposal is also saved beside the entry.
        """
        explanation = cls(answer, homes.as_advice(_with_remark(proposal, remark), facts.home, facts.place))
        explanation.proposal = proposal
        return explanation


DOCKER_HOST: Final = "host.docker.internal"
RESOLVER: Final = "dnsproxy doctor --netns CLIENT   # which DNS server does it ask?"
_READ_RULES: Final = "nft list ruleset   # does one of your rules refuse it?"
LEASE_ENDED: Final = "idle", "unobserved", "off"
AFTER: Final[dict[Reason, str]] = {
    "idle": "after its lease expired",
    "unobserved": "after its lease expired",
    "off": "after its lease expired",
    "limit": "to make room for newer addresses",
    "evicted live": "to make room for newer addresses, although a connection used it",
    "forced": "by `dnsproxy cache clean`",
    "dropped": "with its endpoint",
}


def _closed_phrase(facts: Facts) -> str:
    if facts.sets_only:
        return f"is not in the sets of {facts.client}"
    if facts.shares_uplink:
        return f"is closed to {facts.client} (if routed through this host)"
    return f"is closed to {facts.client}"


def _may_reach(facts: Facts) -> str:
    if facts.sets_only:
        return f"{facts.client} gets {facts.name} into its sets"
    return f"{facts.client} may reach {facts.name}"


def _unknown_client(facts: Facts) -> Explanation | None:
    if facts.known:
        return None
    result = "its queries are refused, and it has no sets" if facts.sets_only else "it is blocked"
    answer = f"{facts.client} is an unknown client: no endpoint has this address, so {result}"
    command = f"dnsproxy endpoints add {name_for(facts.client)} {facts.client}"
    caution = "add --label KEY=VALUE so that a policy selects it, or it is unrestricted"
    if facts.place:
        advice = f"# add {facts.client} to `clients` in {facts.place}, or run `{command}` and {caution}"
        return Explanation(answer, advice)
    return Explanation(answer, f"{command}   # {caution}")


def unknown_client(policy: Policy, address: str, *, sets_only: bool, siblings: Sequence[bytes] = ()) -> Facts:
    """Return the facts of an address that no endpoint has. `siblings` are the addresses of its machine."""
    return Facts(client=address, known=False, sets_only=sets_only, place=_files_to_join(policy, siblings))


def _files_to_join(policy: Policy, siblings: Sequence[bytes]) -> str:
    """Return which policies in short form should list an unknown address, or "" if there are none."""
    # If policies list another address of the same machine, this address belongs in all of them.
    if files_of_machine := _files_that_list(policy, siblings):
        return " and ".join(sorted(files_of_machine))
    candidates = _restricting_files(policy)
    if len(candidates) > 1:  # A guess could give it the names of another network.
        return "the file that is meant for it"
    return min(candidates, default="")


def _files_that_list(policy: Policy, listed: Sequence[bytes]) -> set[str]:
    """Return the files whose `clients` include one of some addresses."""
    networks = [ip_network(address) for address in listed]
    files = set()
    for statement in policy.statements:
        if statement.clients and statement.clients.include_any(networks):
            files.add(statement.place.file)
    return files


def _restricting_files(policy: Policy) -> set[str]:
    """Return the files that restrict their `clients`, and that a new machine could join."""
    for_machines, for_host_alone = set(), set()
    for statement in policy.statements:
        if not (statement.clients and statement.default_deny):
            continue
        if statement.clients.machines:
            for_machines.add(statement.place.file)
        else:
            for_host_alone.add(statement.place.file)
    # A policy that lists other machines is likelier to suit it than one for this host alone.
    return for_machines or for_host_alone


def missing_annotations(policy: Policy, endpoint: Endpoint, *, governed: bool) -> Iterator[Evidence]:
    """Yield how a policy of Cilium can fill the user's sets, as evidence, if it fills none."""
    if not governed:
        for problem in own_sets.missing_annotations(policy, endpoint):
            yield Evidence("sets", f"{problem.file}:{problem.line}: {problem.message}")


def name_for(address: str) -> str:
    """Return a name for the endpoint of an address."""
    return "client-" + re.sub(r"\W+", "-", address.lower()).strip("-")


def _not_in_force(facts: Facts) -> Explanation | None:
    if not facts.trouble:
        return None
    return Explanation(f"the firewall is not active: {facts.trouble}", "dnsproxy doctor")


def _outside_firewall(facts: Facts) -> Explanation | None:
    if facts.outside is None:
        return None
    return Explanation(facts.outside.message, facts.outside.fix)


def _rules_not_loaded(facts: Facts) -> Explanation | None:
    if not facts.unloaded or facts.free:
        return None
    return Explanation(f"{facts.client} is closed because {facts.unloaded}", "dnsproxy status")


def _same_link(facts: Facts) -> Explanation | None:
    # Packets within one link do not pass our firewall, but the lookup of a denied name still fails.
    if not facts.link or (facts.denied and not facts.by_address):
        return None
    reason = f"both are on {facts.link}, and reach each other directly"
    return _server_down(facts) or _unrestricted(replace(facts, free=reason))


def _full_set(facts: Facts) -> Explanation | None:
    if not facts.failing:
        return None
    advice = facts.failing_advice or "dnsproxy sets list"
    return Explanation(f"{facts.target} {_closed_phrase(facts)}: {facts.failing}", advice)


def _other_namespace(facts: Facts) -> Explanation | None:
    if not facts.stray:
        return None
    answer = f"{facts.name} is denied to {facts.client}: the policy that allows it is in another namespace"
    advice = f"namespace: {facts.client.partition('/')[0]}   # under `metadata` of {facts.stray}"
    return Explanation(answer, advice)


def _name_of_docker_host(facts: Facts) -> Explanation | None:
    # With the option, the name is in the container's /etc/hosts, and the question is about its address.
    fails = facts.denied or (facts.reply is not None and facts.reply.code == "NXDOMAIN")
    if not (fails and facts.home is homes.Home.LABEL and facts.name == DOCKER_HOST):
        return None
    return Explanation(
        f"{facts.client} cannot resolve {facts.name}: Docker on Linux knows that name only with an option",
        f"--add-host {facts.name}:host-gateway   # or `extra_hosts`; "
        f"then add {facts.name}:PORT to {containers.PLACE}",
    )


def _denied(facts: Facts) -> Explanation | None:
    if not facts.denied:
        return None
    if facts.name.rpartition(".")[2] == "localhost":
        answer = f"{facts.name} needs no entry: the proxy answers it with the loopback addresses"
        return Explanation(answer, "# allow it only if your DNS server has another address for it", fine=True)
    return missing_rule(
        f"{facts.name} is denied to {facts.client}: {facts.denied}{_near_miss_remark(facts)}", facts
    )


def _near_miss_remark(facts: Facts) -> str:
    return f"; {facts.near}" if facts.near and not (facts.denier or facts.barred) else ""


def missing_rule(answer: str, facts: Facts) -> Explanation:
    """Return an explanation that one more entry in a policy settles, if there is such an entry."""
    blocked = facts.blocked
    proposal = propose(blocked)
    if isinstance(proposal, Proposal):
        return _with_sets(answer, proposal, facts)
    if facts.denier and facts.exception:
        return Explanation(answer, facts.exception)
    if blocked.denial:
        return Explanation(answer, f"# change {blocked.denial}")
    if facts.out_of_reach:
        advice = "# no name opens an address of a pod, a node or cloud metadata; use a Service"
        return Explanation(answer, advice)
    return Explanation(answer, f"# {proposal.reason}, so find out why the app asks for it")


def _advice_to_ask_proxy(facts: Facts) -> str:
    """Return the advice for a client whose queries to another DNS server the user's rules refuse."""
    server = facts.proxy_address
    if not server:
        step = "make the proxy its DNS server, as with DHCP or `docker run --dns`"
    elif ip_address(server).is_loopback:
        step = f"let the program ask the proxy, as with `nameserver {server}` in /etc/resolv.conf"
    else:
        step = f"make {server} its DNS server, as with DHCP or `docker run --dns {server}`"
    if facts.lacks_listener:
        listener = f"[{server}]:53" if ":" in server else f"{server}:53"
        step = f'add "{listener}" to `listen` in the settings, restart dnsproxy, and {step}'
    return f"# {step}; a rule for {facts.address} would open a way around the proxy"


def _with_accepting_rule(answer: str, address: str, facts: Facts) -> Explanation:
    """Return the explanation for an address without a name, which only a rule of the user's can open."""
    rule = " ".join(filter(None, (facts.sender_match, accepting_rule(address, facts.port))))
    place = "before their refusal"
    # A packet has to pass every chain at its hook, so one `accept` in any of them is not enough.
    if facts.refusing_chains:
        place = "at the start of " + " and of ".join(f"the chain {each}" for each in facts.refusing_chains)
    if facts.sender_match is None:
        place += "; begin it with a match for this client, or it admits every sender"
    advice = f"# only names fill your sets: accept {address} in your firewall rules, with `{rule}` {place}"
    return Explanation(answer, advice, nft_rule=NftRule(rule, place))


def _with_sets(answer: str, proposal: Proposal, facts: Facts) -> Explanation:
    """Return the explanation for a proposal, with what the entry does for the user's own sets."""
    sets = facts.default_sets
    if proposal.is_address and facts.sets_only:
        if facts.port and facts.port[1] == addresses.DNS_PORT:
            return Explanation(answer, _advice_to_ask_proxy(facts))
        return _with_accepting_rule(answer, proposal.subject, facts)
    if proposal.is_address or proposal.ports == ():  # Neither kind of entry fills a set.
        return MissingRule.of(answer, proposal, facts)
    is_in_file = facts.home is homes.Home.FILE
    if proposal.cidrs and is_in_file and not facts.missed_set and set(facts.filled_sets) - set(sets.names):
        # The present entry of the name has sets of its own, where the user expects the address.
        own_sets = ("set", json.dumps(facts.filled_sets))
        return MissingRule.of(answer, replace(proposal, other_fields=(own_sets,)), facts)
    if sets.obstacle and facts.sets_only:
        return MissingRule.of(answer, _with_remark(proposal, sets.remark()), facts)
    return MissingRule.of(answer, proposal, facts, _remark_on_sets(proposal, facts))


def _remark_on_sets(proposal: Proposal, facts: Facts) -> str:
    """Return what the advice adds about the sets that an entry fills."""
    sets = facts.default_sets.names
    parts = []
    # If the endpoint needs a new policy, the description of that place has the sets already.
    if sets and not facts.place.startswith(homes.NO_POLICY):
        parts.append(f"the addresses go into {', '.join(sets)}")
    if sets and proposal.ports and not facts.sets_have_ports:
        parts.append("your firewall rules decide the ports")
    return ", and ".join(parts)


def _with_remark(proposal: Proposal, remark: str) -> Proposal:
    return replace(proposal, remark="; ".join(filter(None, (proposal.remark, remark))))


def on_port(port: Port) -> str:
    """Return `on port 443/tcp`, or `for ping`."""
    return f"{'on port' if has_number(port) else 'for'} {port_text(*port, port[1])}"


def saving_command(explanation: Explanation, endpoint: Endpoint, machine: bytes | None) -> Iterator[Evidence]:
    """Yield the command that saves a proposed line, as evidence, if the endpoint's rules are in files."""
    if isinstance(explanation, MissingRule) and homes.home_of(endpoint) is homes.Home.FILE:
        yield Evidence(SAVE, explanation.proposal.as_saving_command(name_in_commands(endpoint, machine)))


def first_policy(explanation: Explanation, policy: Policy, endpoint: Endpoint) -> Iterator[Evidence]:
    """Yield a whole document for a proposed line, as evidence, if the endpoint has no EgressPolicy yet."""
    if isinstance(explanation, MissingRule) and (
        text := homes.as_first_policy(explanation.proposal, policy, endpoint)
    ):
        yield Evidence(POLICY, text)


def _dig_name(name: str) -> str:
    """Return a name as an argument of dig or delv, which have options that begin with `-`, `+` or `@`."""
    return f"-q {shlex.quote(name)}" if name.startswith(("-", "+", "@")) else shlex.quote(name)


def _dns_loop(facts: Facts) -> Explanation | None:
    # In a loop, even NXDOMAIN can be our own denial of our own query.
    if facts.loop is None or facts.reply is None or facts.reply.code == "NOERROR":
        return None
    if facts.blocked_upstream or facts.reply.reason == USED_UP:  # Then the query has not even left.
        return None
    problem, remedy = facts.loop
    return Explanation(f"{facts.name} gets no answer because of {problem}", f"# {remedy}")


def _no_such_service(facts: Facts) -> Explanation | None:
    if facts.home is not homes.Home.CLUSTER or facts.reply is None or facts.reply.code != "NXDOMAIN":
        return None
    service = _match_service_name(facts.name)
    if service is None or facts.reply.cnames:  # the target of an `externalName` is an ordinary name
        return None
    if not facts.asks_cluster_dns:
        answer = f"{facts.name} gets NXDOMAIN, because {facts.client} does not ask the cluster's DNS"
        return Explanation(answer, "dnsPolicy: ClusterFirst   # in the spec of the pod")
    return Explanation(
        f"{facts.name} does not exist: the cluster's DNS returns NXDOMAIN",
        f"kubectl get services,endpointslices --namespace {service[1]}   # is there such a Service?",
    )


def _no_such_name(facts: Facts) -> Explanation | None:
    if facts.reply is None or facts.reply.code != "NXDOMAIN":
        return None
    *_, name = facts.name, *(names.to_text(each).removesuffix(".") for each in facts.reply.cnames)
    zone = name.partition(".")[2] if name.count(".") > 1 else name  # Never propose a route for `com`.
    zone = zone if is_sayable(zone) else "ZONE"
    advice = f"routes: {{{zone}: [SERVER]}}   # under `upstream` in the settings, if another server knows it"
    who = f"{facts.name} is an alias of {name}, which" if facts.reply.cnames else name
    answer = f"{who} does not exist: the upstream server returns NXDOMAIN"
    if "." not in facts.name:
        answer += f". If the client has a search domain, allow the full name, such as {facts.name}.lan"
    return Explanation(answer, advice)


def _wrong_signature(facts: Facts) -> Explanation | None:
    if facts.reply is None or not facts.reply.bogus:
        return None
    answer = f"{facts.name} gets no answer: DNSSEC validation fails at the upstream server"
    advice = f"delv {_dig_name(facts.name)}   # shows the error; only the owner of the name can fix it"
    return Explanation(answer, advice)


def _over_budget(facts: Facts) -> Explanation | None:
    if facts.shortage is None or facts.reply is None or facts.reply.reason != USED_UP:
        return None
    budget = f"its DNS budget of {facts.shortage.size} bytes an hour"
    return Explanation(
        f"{facts.name} gets no answer: {facts.client} has used up {budget}", facts.shortage.advice
    )


def _was_over_budget(facts: Facts) -> Explanation | None:
    # The budget refills all the time, so our own query may pass where most of the client's fail.
    if facts.shortage is None:
        return None
    budget = f"its DNS budget of {facts.shortage.size} bytes an hour"
    answer = f"{facts.name} got no answer {facts.shortage.when}: {facts.client} had used up {budget}"
    return Explanation(answer, facts.shortage.advice)


def _only_cached(facts: Facts) -> Explanation | None:
    blocked = facts.blocked_upstream
    if blocked is None:
        return None
    return Explanation(f"{facts.name} still resolves, but that will not last: {blocked.message}", blocked.fix)


def _no_answer(facts: Facts) -> Explanation | None:
    if facts.reply is None or facts.reply.code == "NOERROR":
        return None
    if blocked := facts.blocked_upstream:
        return Explanation(f"{facts.name} gets no answer: {blocked.message}", blocked.fix)
    reason = facts.reply.reason or f"the upstream server returns {facts.reply.code}"
    server = facts.servers[0] if facts.servers else "SERVER:53"
    answer = f"{facts.name} gets no answer: {reason} ({', '.join(facts.servers)})"
    if server.startswith(("tls:", "https:")):
        return Explanation(answer, "dnsproxy doctor   # is the server running, and is its certificate valid?")
    address, _, port = server.rpartition(":")
    port_option = "" if port == "53" else f" -p {port}"
    command = f"dig @{address.strip('[]')}{port_option} {_dig_name(facts.name)}"
    return Explanation(answer, f"{command}   # is the server running, and is there a route to it?")


def _on_blocklist(facts: Facts) -> Explanation | None:
    if not facts.is_on_blocklist:
        return None
    answer = f"the upstream server blocks {facts.name}: it returns {facts.private or facts.address}"
    advice = f"# if you need the name, take it off the blocklist of {', '.join(facts.servers)}"
    return Explanation(answer, advice)


def _private_address(facts: Facts) -> Explanation | None:
    # Even if the firewall would let the client pass, it cannot connect after an answer without addresses.
    stripped = facts.reply is not None and not facts.reply.addresses
    if not facts.private or (facts.decided and not stripped):
        return None
    answer = f"{facts.name} leads to the private address {facts.private}, which no rule permits"
    if facts.withholds_cidrs and not facts.out_of_reach:
        return Explanation(answer, NO_CIDRS)
    return missing_rule(answer, facts)


def _no_address(facts: Facts) -> Explanation | None:
    if facts.reply is None or facts.reply.addresses:
        return None
    advice = f"dig {_dig_name(facts.name)} ANY   # which records does it have?"
    return Explanation(f"{facts.name} exists, but has no address", advice)


def _other_family(facts: Facts) -> Explanation | None:
    if not (facts.unreachable and facts.address):
        return None
    family = "IPv6" if ":" in facts.address else "IPv4"
    answer = f"{facts.target} has an {family} address only, and {facts.client} has none"
    advice = f"spec: {{addresses: [ADDRESS]}}   # if it has {family}, name it in its Endpoint"
    return Explanation(answer, advice)


def _denied_alias(facts: Facts) -> Explanation | None:
    if not facts.alias:
        return None
    answer = f"{facts.name} is an alias of {facts.alias}, which {facts.client} also looks up, but is denied"
    return missing_rule(answer, facts)


def _only_looked_up(facts: Facts) -> Explanation | None:
    if not is_only_looked_up(facts.name):
        return None
    # A wildcard in its zone gives an address even to a name such as `_sip._tcp`. That counts only if a rule
    # treats the name as a host.
    if (facts.address or facts.private) and facts.opens != frozenset():
        return None
    if facts.port and not is_reverse(facts.name):  # The user knows that it is a host.
        return None
    answer = f"{facts.client} may look up {facts.name}, which is not the name of a host"
    return Explanation(answer, f"dig {_dig_name(facts.name)} ANY   # which records does it have?", fine=True)


def _barred(facts: Facts) -> Explanation | None:
    if not facts.barred:
        return None
    port = f" {on_port(facts.port)}" if facts.port else ""  # The denial may be for this port alone.
    return Explanation(
        f"{facts.address or facts.name} is denied to {facts.client}{port}, whichever name leads there",
        f"# change {facts.barred}",
    )


def _guarded_backend(facts: Facts) -> Explanation | None:
    if facts.decided or not facts.guarded:
        return None
    return Explanation(
        f"{facts.target} {_closed_phrase(facts)}: it leads to {facts.guarded}, "
        "and no name opens the address of a node or of cloud metadata",
        "# for hostNetwork pods, use toEntities: [host, remote-node] with their port",
    )


def _no_connection(facts: Facts) -> Explanation | None:
    if facts.decided or facts.opens or facts.opens is None:  # None means that every port is open.
        return None
    limit = "its addresses go into no set" if facts.sets_only else "not connect to it"
    return missing_rule(
        f"{facts.client} may resolve {facts.name}, but {limit}{_near_miss_remark(facts)}", facts
    )


def _own_element(facts: Facts) -> Explanation | None:
    if not facts.own_element:
        return None
    answer = f"{facts.address} is your own element of the set {facts.own_element}"
    if facts.obstacle:
        return Explanation(f"{answer}, but {facts.obstacle.problem}", facts.obstacle.fix)
    verdict = f"accept it {on_port(facts.accepted_on)}" if facts.accepted_on else "decide"
    return _server_down(facts) or Explanation(
        f"{answer}; your firewall rules {verdict}", _advice_outside_dnsproxy(facts), fine=True
    )


def _in_no_named_set(facts: Facts) -> Explanation | None:
    is_in_set = facts.filled_sets and not facts.lacking_sets
    if facts.decided or is_in_set or not facts.named_sets_only:
        return None
    answer = f"{facts.client} may resolve {facts.name}, but it is in none of your sets"
    return Explanation(answer, f"# {facts.lacking_sets or NAME_A_SET}")


def _quic(facts: Facts) -> Explanation | None:
    if facts.decided or facts.allowed or facts.port is None or facts.port[0] != PROTOCOLS["UDP"]:
        return None
    has_tcp = facts.opens is None or (TCP, facts.port[1]) in facts.opens
    if not (has_tcp and server_names.checks_to_keep(facts.checked, facts.name, facts.port)):
        return None
    return Explanation(
        f"{facts.target} {_closed_phrase(facts)} {on_port(facts.port)}: "
        "its rule checks the server name, which is not possible with QUIC",
        "# clients fall back to TCP; an entry for UDP would open every site on these addresses",
    )


def _no_server_name(facts: Facts) -> Explanation | None:
    if not (facts.needs_name and facts.showed_no_name) or facts.free:
        return None
    answer = f"{facts.client} showed no server name to {facts.address}, and the rule for that port needs one"
    if facts.reset_reason not in ("", NO_NAME):
        answer += f": {facts.reset_reason}"
    proposal = propose(replace(facts.blocked, checked={}))
    if not isinstance(proposal, Proposal):
        return missing_rule(answer, facts)
    if facts.reset_reason in (NOT_TLS, NOT_HTTP) and facts.port not in WEB_PORTS:
        # It speaks another protocol, perhaps with STARTTLS, and the check can never pass.
        remark = "remove the check of that port, which then opens every site there"
        return MissingRule.of(answer, replace(proposal, remark=remark), facts)
    # The address may serve many sites, and the client could ask for each of them.
    danger = f"{proposal.as_entry()} would let it pass, but opens every site there"
    return Explanation(answer, f"# change the client so that the check can read its name; {danger}")


def _was_reset(facts: Facts) -> Explanation | None:
    if not (facts.reset and facts.needs_name):
        return None
    answer = (
        f"{facts.client} may connect to {facts.target}, but the name check reset a connection "
        f"{facts.reset}: {facts.reset_reason}"
    )
    return Explanation(answer, "# a new connection passes, so let the app connect again", fine=True)


def _name_leads_elsewhere(facts: Facts) -> Explanation | None:
    if facts.decided or not facts.wrong_name:
        return None
    answer = (
        f"{facts.client} may not show the server name {facts.name} at {facts.address}: "
        "no lookup of that name has led to that address"
    )
    return Explanation(answer, RESOLVER)


def _cannot_check(facts: Facts) -> Explanation | None:
    if facts.free or not (facts.needs_name and facts.cannot_check):
        return None
    return Explanation(f"{facts.target} {_closed_phrase(facts)}: {facts.cannot_check}", "dnsproxy status")


def _wrong_port(facts: Facts) -> Explanation | None:
    if facts.named_sets_only and not facts.sets_have_ports:
        return None
    if facts.decided or not facts.opens or facts.port is None or facts.port in facts.opens:
        return None
    port, others = on_port(facts.port), ", ".join(ports_text(facts.opens))
    answer = f"{facts.target} {_closed_phrase(facts)} {port}: its rule opens {others} only"
    return missing_rule(answer, facts)


def _old_address(facts: Facts) -> Explanation | None:
    if facts.decided or not facts.closed:
        return None
    went = "left the sets of" if facts.sets_only else "was closed to"
    answer = (
        f"{facts.address}, an old address of {facts.name}, {went} {facts.client} {facts.closed}, "
        f"{AFTER[facts.reason]}"
    )
    if not facts.renews and facts.reason in LEASE_ENDED:
        advice = (
            "renew: true   # under `cache` in the settings; after a restart of dnsproxy, an address stays "
            "open while its name still has it. For now, restart the app"
        )
        return Explanation(answer, advice)
    if facts.reason in ("limit", "evicted live") and facts.is_crowded:
        advice = "# raise cache.addresses_per_name, since this name has more addresses than that"
        return Explanation(answer, advice)
    if facts.reason == "evicted live":
        return Explanation(answer, "# raise zombies.per_endpoint, or see what else this client connects to")
    if facts.reason == "limit":
        advice = "# restart the app. Names that a policy lists without a wildcard are evicted last"
        return Explanation(answer, advice)
    advice = "# restart the app, so that it asks for the name again, or raise cache.minimum_ttl"
    return Explanation(answer, advice)


def _other_resolver(facts: Facts) -> Explanation | None:
    if facts.decided or facts.asked or not facts.tried:
        return None
    answer = f"{facts.client} got {facts.address} elsewhere: it did not ask dnsproxy for {facts.name}"
    return Explanation(answer, RESOLVER)


def _no_name(facts: Facts) -> Explanation | None:
    if facts.decided or facts.name:
        return None
    answer = f"{facts.address} {_closed_phrase(facts)}: no name that it asked for is known to lead there"
    return missing_rule(answer, facts)


def _too_many_elements(facts: Facts) -> Explanation | None:
    if facts.decided or facts.written or not facts.fitting_addresses:
        return None
    where = "" if facts.by_address else f" at {facts.address}"
    answer = (
        f"{facts.target} {_closed_phrase(facts)}{where}: one answer opens at most {ANSWER_ELEMENTS:,} set "
        f"elements, which is enough for {facts.fitting_addresses} of its addresses"
    )
    return Explanation(answer, "# allow fewer ports for this name: each takes an element for each address")


def _not_written(facts: Facts) -> Explanation | None:
    if facts.decided or facts.written:
        return None
    answer = f"{facts.target} {_closed_phrase(facts)}: {facts.address} is not in the kernel's set yet"
    return Explanation(answer, "dnsproxy sets resync")


def _no_rule(facts: Facts) -> Explanation | None:
    if facts.free or facts.named_sets_only or facts.allowed is not False:
        return None
    # The rule for its name has not opened the address, so a second one would not either.
    by_address = replace(facts, name="") if facts.address else facts
    return missing_rule(f"{facts.target} {_closed_phrase(facts)}: no rule opens it", by_address)


def _obstacle(facts: Facts) -> Explanation | None:
    if facts.obstacle is None:
        return None
    answer = f"the policy lets {facts.client} reach {facts.target}, but {facts.obstacle.problem}"
    return Explanation(answer, facts.obstacle.fix)


def _never_seen(facts: Facts) -> Explanation | None:
    if not facts.silent or facts.by_address:
        return None
    answer = f"{_may_reach(facts)}, but was never seen: no query has come from {facts.silent}"
    return Explanation(answer, f"{RESOLVER} Does it use another address?", fine=True)


def _missed_set(facts: Facts) -> Explanation | None:
    missed = facts.missed_set
    if missed is None:
        return None
    answer = f"{facts.client} may resolve {facts.name}, but {missed.problem}"
    # Nothing is wrong with the address that was examined, if it is only another one that misses the sets.
    return Explanation(answer, missed.advice, fine=missed.address != facts.address)


def _server_down(facts: Facts) -> Explanation | None:
    if not facts.down:
        return None
    if facts.named_sets_only and not (facts.decided or facts.accepted_on):
        answer = f"{_in_named_sets(facts)}, but your firewall rules or the server refuse it: {facts.down}"
        return Explanation(answer, "nft list ruleset   # do your rules accept this port for these sets?")
    if facts.rules_are_unknown:
        answer = f"{_may_reach(facts)}, but your firewall rules or the server refuse it: {facts.down}"
        return Explanation(answer, _READ_RULES)
    cause = "the server accepts no connection"
    if facts.home is homes.Home.CLUSTER:
        cause = f"a policy of the network plugin drops it, or {cause}"
    answer = f"nothing here blocks {facts.target}, but {cause}: {facts.down}"
    return Explanation(answer, _advice_outside_dnsproxy(facts))


def _just_misses_sets(facts: Facts) -> Explanation | None:
    # Of a restricted client, the user first needs to know whether its connections pass.
    if facts.near_set is None or not facts.free:
        return None
    remark, advice = facts.near_set
    answer = f"{facts.client} may resolve {facts.name}, but it fills no set: {remark}"
    return Explanation(answer, advice, fine=True)


def _unrestricted(facts: Facts) -> Explanation | None:
    if not facts.free:
        return None
    if facts.rules_are_unknown:
        answer = (
            f"dnsproxy does not block {facts.target} for {facts.client}, "
            "but cannot tell whether your firewall rules do"
        )
        return Explanation(answer, _READ_RULES, fine=True)
    answer = f"nothing here blocks {facts.target} for {facts.client}: {facts.free}"
    return Explanation(answer, _advice_outside_dnsproxy(facts), fine=True)


def _not_asked(facts: Facts) -> Explanation | None:
    if facts.asked or facts.opened:
        return None
    answer = f"{_may_reach(facts)}, but has not asked dnsproxy for it recently"
    answer += _about_check(facts) if facts.unchecked_by else ""
    return Explanation(answer, RESOLVER, fine=True)


def _is_open(facts: Facts) -> Explanation:
    ports = "every port" if facts.opens is None else ", ".join(ports_text(facts.opens))
    if facts.needs_name and facts.port:  # the condition in the answer may not hold for the other ports
        ports = ports_text([facts.port])[0]
    why = f", allowed by {facts.opened}" if facts.opened else f" on {ports}"
    answer = f"{facts.client} may connect to {facts.target}{why}{_about_check(facts)}"
    accepted = f"accept it {on_port(facts.accepted_on)}" if facts.accepted_on else ""
    is_limited_to_ports = facts.sets_have_ports and facts.opens is not None
    if facts.named_sets_only and not (facts.opened or is_limited_to_ports):
        answer = f"{_in_named_sets(facts)}; your firewall rules {accepted or 'decide the ports'}"
    elif facts.sets_only:
        verb = "is in" if facts.address else "goes into"
        verdict = f"your firewall rules {accepted or 'decide'}"
        answer = f"{facts.target} {verb} the sets of {facts.client}{why}; {verdict}"
        if facts.default_sets.obstacle and not (facts.filled_sets or facts.opened):
            advice = (
                f"# it is in none of your sets, but only in ep.*; unless your rules use those, {NAME_A_SET}"
            )
            return Explanation(answer, advice, fine=True)
    return Explanation(answer, _advice_outside_dnsproxy(facts), fine=True)


def _in_named_sets(facts: Facts) -> str:
    verb = "is in" if facts.address else "goes into"
    return f"{facts.target} {verb} the sets of {facts.client} ({', '.join(facts.filled_sets)})"


def _about_check(facts: Facts) -> str:
    if facts.unchecked_by:
        return f"; the server name is not checked, because {facts.unchecked_by} opens the port for all names"
    if facts.port is None and not facts.opened and facts.own_checks not in (frozenset(), facts.opens):
        return f"; the server name is checked on {', '.join(ports_text(facts.own_checks))}"
    if not facts.needs_name:
        return ""
    return f", if it shows {'an allowed' if facts.by_address else 'that'} server name"


def _advice_outside_dnsproxy(facts: Facts) -> str:
    """Return a command that looks for a cause outside of dnsproxy."""
    if facts.home is homes.Home.CLUSTER:
        return (
            "kubectl api-resources | grep -i networkpolic   # a policy of the network plugin's own kind "
            f"may drop it. If none does, run: {_server_test(facts)}"
        )
    return _server_test(facts)


def _server_test(facts: Facts) -> str:
    host = shlex.quote(facts.name or facts.address)
    if host.lstrip("'").startswith("-"):
        host = f"-- {host}"
    if facts.port in icmp.PINGS:
        return f"ping -c 1 {host}   # on the client: does it answer?"
    if facts.port and facts.port[0] == PROTOCOLS["UDP"]:
        return f"nc -vzu {host} {facts.port[1]}   # on the client: does the server refuse it?"
    guess = "" if facts.service else f" Port {USUAL_PORT} is a guess."
    port = facts.service or USUAL_PORT
    return f"nc -vz {host} {port}   # on the client: does the server itself answer?{guess}"


CAUSES: Final[tuple[Callable[[Facts], Explanation | None], ...]] = (
    _unknown_client,
    _not_in_force,
    _outside_firewall,
    _rules_not_loaded,
    _same_link,
    _other_namespace,
    _name_of_docker_host,
    _own_element,
    _denied,
    _full_set,
    _dns_loop,
    _no_such_service,
    _no_such_name,
    _wrong_signature,
    _over_budget,
    _no_answer,
    _on_blocklist,
    _only_looked_up,
    _barred,
    _guarded_backend,
    _no_name,
    _no_connection,
    _in_no_named_set,
    _private_address,
    _no_address,
    _other_family,
    _denied_alias,
    _cannot_check,
    _no_server_name,
    _quic,
    _wrong_port,
    _too_many_elements,
    _old_address,
    _other_resolver,
    _name_leads_elsewhere,
    _not_written,
    _no_rule,
    _obstacle,
    _was_over_budget,
    _only_cached,
    _missed_set,
    _server_down,
    _just_misses_sets,
    _unrestricted,
    _was_reset,
    _never_seen,
    _not_asked,
    _is_open,
)


def explain(facts: Facts) -> Explanation:
    """Return the explanation of the first cause that applies; the last one always does."""
    return next(found for cause in CAUSES if (found := cause(facts)) is not None)


def explain_by_files(
    policy: Policy,
    table: EndpointTable,
    endpoint: Endpoint,
    target: Target,
    *,
    governed: bool,
    with_ports: Sequence[str] = (),
    machine: bytes | None = None,
) -> Explained:
    """Explain a name by the policy alone, without its addresses; return the explanation and the evidence.

    `machine` is the packed IP or MAC address by which the user has named the endpoint.
    """
    grants = judge.usable(policy.view(endpoint).grants(target.name).grants, governed=governed)
    connections = judge.enforced(policy.connections(endpoint), governed=governed, grants=grants)
    decision, exceptions = judge.of_name(connections, endpoint.versions, target.port, grants, target.name)
    firewall = replace(decision_facts(decision, grants, target.port), free=freedom(policy, endpoint))
    # The files have no addresses of the name, so an arbitrary public address stands for them.
    anywhere = Flow(Destination(judge.ANY_PUBLIC[4], target.port))
    if winner := server_names.winner_without_check(connections, anywhere, lambda _: grants, grants):
        firewall = replace(firewall, unchecked_by=rule_place(winner))
    question = Facts(client=endpoint.key, port=target.port, check=target.check if governed else None)
    # The files do not show which sets the user's rules read, but a set for a whole policy is a strong sign.
    has_wide_sets = any(statement.sets for statement in policy.selection(endpoint).deciding)
    firewall = replace(
        firewall,
        sets_only=not governed,
        named_sets_only=has_wide_sets and not governed,
        sets_have_ports=sets_have_ports(policy, endpoint, with_ports),
    )
    explanation = explain(question.with_parts(policy_facts(policy, table, endpoint, target.name), firewall))
    verb = "denies" if decision.allowed else "opens"
    return explanation, [
        *saving_command(explanation, endpoint, machine),
        *first_policy(explanation, policy, endpoint),
        *missing_annotations(policy, endpoint, governed=governed),
        *rule_evidence(policy, endpoint, target.name),
        *(
            Evidence("unless", f"its address is one that {rule_place(rule)} {verb}: {rule.text}")
            for rule in exceptions
        ),
    ]
