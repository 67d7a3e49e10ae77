"""All that counts about one client and one target, in four parts: policy, DNS, firewall and history.

A text is empty if there is nothing to tell. `collecting.py` collects the facts of the running daemon.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from itertools import chain
from typing import TYPE_CHECKING, Final

from dnsproxy.explain.check.names import near_rule, near_set
from dnsproxy.explain.entries import homes
from dnsproxy.explain.entries.homes import Home
from dnsproxy.explain.entries.proposal import Blocked
from dnsproxy.explain.entries.server_names import checks_by_port
from dnsproxy.explain.why import listed_names
from dnsproxy.explain.why.judge import rule_place
from dnsproxy.rules import own_sets
from dnsproxy.rules.checks import admits
from dnsproxy.rules.default_sets import DefaultSets, default_sets
from dnsproxy.rules.ports import PROTOCOLS
from dnsproxy.rules.statements import labels_of
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.cache.stages import Reason
    from dnsproxy.errors import Finding
    from dnsproxy.explain.entries.server_names import ChecksByPort
    from dnsproxy.explain.why.surroundings import Obstacle
    from dnsproxy.rules.compiled import Decision, Port
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.policy import Policy, Verdict, View
    from dnsproxy.rules.ports import Check

TCP: Final = PROTOCOLS["TCP"]


@dataclass(frozen=True, slots=True)
class Reply:
    """The reply that the client gets for the name now; `reason` is the text of an Extended DNS Error.

    With `bogus`, the server answers only if it does not check the signatures.
    """

    code: str = "NOERROR"
    addresses: tuple[bytes, ...] = ()
    cnames: tuple[bytes, ...] = ()
    reason: str = ""
    bogus: bool = False
    # The addresses of the other IP version. They are asked for only if no rule permits one of `addresses`.
    of_other_version: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True)
class Shortage:
    """The budget of `size` bytes has refused the name, last `when`. `advice` is a line for a larger one."""

    size: int
    when: str
    advice: str


@dataclass(frozen=True, slots=True)
class MissedSet:
    """An address that no set of a policy with `mode: sets` gets."""

    address: str
    problem: str
    advice: str


@dataclass(frozen=True, kw_only=True)
class PolicyFacts:
    """What the policy says about the name, and where another rule would go."""

    name: str = ""
    denied: str = ""  # why the policy denies the name
    denier: str = ""  # the rule that does; otherwise a rule for the name is missing
    exception: str = ""  # the line that takes the name out of the list which denies it
    stray: str = ""  # the policy that would allow it, but is in another namespace
    near: str = ""  # a remark on a rule that almost matches the name
    near_set: tuple[str, str] | None = None  # the same with advice, if the name just misses `mode: sets`
    opens: frozenset[Port] | None = frozenset()  # the ports that rules open for the name; None: every port
    home: Home = Home.FILE
    place: str = ""  # file and line of a policy of this client
    checked: ChecksByPort = field(default_factory=dict)  # the ports on which its policies check some name
    own_checks: frozenset[Port] = frozenset()  # those of `opens` that have a check
    filled_sets: tuple[str, ...] = ()  # the user's sets that get the addresses of the name
    lacking_sets: str = ""  # how to name the user's sets that restrict the client, if the name fills none
    default_sets: DefaultSets = field(default_factory=DefaultSets)  # the sets that a new entry would fill


@dataclass(frozen=True, kw_only=True)
class DnsFacts:
    """What the name leads to."""

    reply: Reply | None = None  # None: not asked
    servers: tuple[str, ...] = ()  # the upstream servers
    asks_cluster_dns: bool = True  # A pod can have another server, which knows no Services.
    private: str = ""  # the private address of the name that no rule permits
    more_private: tuple[str, ...] = ()  # further addresses like `private`
    withholds_cidrs: bool = False  # they are all loopback or link-local, so no entry is offered
    out_of_reach: bool = False  # no name may open these addresses, whatever its `cidrs`
    alias: str = ""  # a target of its CNAME that was denied to the client
    unreachable: bool = False  # the client has no address of the family that the target has
    loop: tuple[str, str] | None = None  # the DNS loop that the proxy has noticed, and the remedy
    shortage: Shortage | None = None
    missed_set: MissedSet | None = None


@dataclass(frozen=True, kw_only=True)
class FirewallFacts:
    """What becomes of the connection."""

    allowed: bool | None = None  # the decision of the compiled policy about the connection
    barred: str = ""  # the rule that denies the address whatever its names
    guarded: str = ""  # the node or metadata address behind an allowed name, which no name opens
    opened: str = ""  # the rule that opens the address whatever its names
    free: str = ""  # why nothing is refused to this client
    link: str = ""  # the interface that has client and address on its link
    trouble: str = ""  # why sets or firewall are not in force
    outside: Finding | None = None  # why the packets of the client do not pass the firewall
    shares_uplink: bool = False  # the client may have a way out that does not pass this host
    sets_only: bool = False  # the user's rules decide about packets, so we can only speak of the sets
    named_sets_only: bool = False  # these rules use the sets that policies name, and not the sets `ep.*`
    sets_have_ports: bool = False  # those sets have twins for the entries with ports
    accepted_on: Port | None = None  # the port on which these rules certainly let the connection pass
    rules_are_unknown: bool = False  # we cannot tell what these rules do with the connection
    refusing_chains: tuple[str, ...] = ()  # those of these rules that refuse an address which is in no set
    # The part of a rule that matches just this client. It is "" if none is needed, and None if none can.
    sender_match: str | None = ""
    proxy_address: str = ""  # where a client that has chosen another DNS server reaches this host
    lacks_listener: bool = False  # the proxy does not listen on port 53 of that address
    own_element: str = ""  # the set into which the user has put the address
    unloaded: str = ""  # why the rules of the endpoint cannot be loaded
    failing: str = ""  # why a set does not take the addresses of the name
    failing_advice: str = ""
    written: bool = True  # the kernel has confirmed the address
    fitting_addresses: int = 0  # how many addresses of the answer can open, if that is not all of them
    obstacle: Obstacle | None = None  # what stops the packets outside of our firewall
    blocked_upstream: Finding | None = None  # what stops our own queries
    down: str = ""  # why the server takes no connection from this host
    needs_name: bool = False  # the connection passes only if it shows an allowed server name
    wrong_name: bool = False  # the address and the port are open, but only for other server names
    unchecked_by: str = ""  # the rule without a check that wins over the check of the name
    cannot_check: str = ""  # why no name can be checked, so that checked ports stay closed


@dataclass(frozen=True, kw_only=True)
class HistoryFacts:
    """What the client has done lately."""

    tried: bool = False  # the firewall has refused a connection to the address lately
    asked: bool = True  # the client has asked for the name lately
    closed: str = ""  # how long ago the address was closed
    reason: Reason = "idle"  # why it was closed
    is_crowded: bool = False  # its name has had more addresses than `cache.addresses_per_name`
    renews: bool = True  # the setting `cache.renew`
    silent: str = ""  # the addresses of the endpoint, if nothing has come from them
    showed_no_name: bool = False  # a check has refused a connection to the address that showed no name
    reset: str = ""  # how long ago a check has reset a connection, for another reason than its name
    reset_reason: str = ""  # the reason that the check gave for `showed_no_name` or for `reset`


@dataclass(frozen=True, kw_only=True)
class Facts(PolicyFacts, DnsFacts, FirewallFacts, HistoryFacts):
    """A question with all four parts. The target is a name, an address, or both.

    `client` is the key of an endpoint, or an address that no endpoint has (`known` is False).
    """

    client: str
    known: bool = True
    address: str = ""
    port: Port | None = None
    check: Check | None = None  # the question had one, as in 443/TLS
    by_address: bool = False  # the question was about the address
    front: tuple[str, Port | None] | None = None  # the Service that leads to an address without a name

    def with_parts(self, *parts: PolicyFacts | DnsFacts | FirewallFacts | HistoryFacts) -> Facts:
        """Return the same question with some parts replaced."""
        return replace(self, **{key: value for part in parts for key, value in vars(part).items()})

    @property
    def target(self) -> str:
        """The target as it was asked for."""
        if self.by_address and self.name:
            return f"{self.address} ({self.name})"
        return self.name or self.address

    @property
    def service(self) -> int | None:
        """The TCP port that the client surely wants."""
        wanted = (self.port,) if self.port else self.opens or ()
        ports = {port for protocol, port in wanted if protocol == TCP}
        return ports.pop() if len(ports) == 1 else None

    @property
    def decided(self) -> bool:
        """Whether the connection passes even without an entry for this name and port."""
        return bool(self.free or self.opened)

    @property
    def is_on_blocklist(self) -> bool:
        """Whether the name has only 0.0.0.0 or `::`, with which a filter such as Pi-hole blocks a name."""
        # An address that was stripped from the reply is only among the private ones.
        private = map(addresses.from_text, filter(None, (self.private, *self.more_private)))
        found = [*private, *(self.reply.addresses if self.reply else ())]
        return bool(found) and not any(any(address) for address in found)

    @property
    def blocked(self) -> Blocked:
        """The target, as far as an entry of a policy can change anything about it."""
        name, port = self.front or (self.name, self.port)
        ports: frozenset[Port] | None = frozenset([port] if port else [])
        if self.private or self.alias:  # the name has a rule, and the new entry may replace it
            ports = None if self.opens is None else self.opens.union(ports or ())
        # An entry for the address helps only if the client gets the address.
        has_address = not self.denied and (self.reply is None or bool(self.reply.addresses))
        asked_check = {self.port[1]: [self.check]} if self.port and self.check else {}
        return Blocked(
            name="" if self.out_of_reach else name,
            address=self.address if has_address else "",
            ports=ports,
            port_is_unknown=ports == frozenset(),
            private=(self.private, *self.more_private) if self.private else (),
            follows_cnames=bool(self.alias),
            denial=self.denier or self.barred,
            checked={**self.checked, **asked_check},
            # Beside a denial of some ports, an entry for all of them would be an error.
            guesses_no_port=self.named_sets_only and not self.default_sets.port_denial,
        )


def policy_facts(
    policy: Policy,
    table: EndpointTable,
    endpoint: Endpoint,
    name: bytes,
    view: View | None = None,
    verdict: Verdict | None = None,
) -> PolicyFacts:
    """Return what the policy knows about a name, if there is one: at the proxy, or by a server's `view`.

    A `verdict` replaces that of the view, which does not know where a CNAME leads.
    """
    without_name = PolicyFacts(
        home=homes.home_of(endpoint),
        place=homes.policy_of(policy, endpoint),
        checked=checks_by_port(policy, endpoint),
        default_sets=default_sets(policy, endpoint),
    )
    if not name:
        return without_name
    view = view or policy.view(endpoint)
    verdict = verdict or view.verdict(name)
    grants = [grant for grant in view.grants(name).allowing if admits(grant, name, is_own=True)]
    ports = [grant.ports for grant in grants]
    filled_sets = list(chain.from_iterable(grant.sets for grant in view.grants(name).grants))
    misses_sets = own_sets.misses_user_sets(policy, endpoint, view.grants(name).grants)
    denied = not (verdict.allowed or verdict.audited)
    selection, exception = policy.selection(endpoint), ""
    if verdict.by_deny and verdict.rule:
        exception = listed_names.exception_to_add(selection, verdict.rule, verdict.denied_target or name)
    # A name that was excepted on purpose needs no advice on a wider pattern.
    is_excepted = any(listed_names.exceptions_for(selection.statements, name))
    return replace(
        without_name,
        name=names.to_text(name).removesuffix(".") or ".",
        denied=verdict.reason if denied else "",
        denier=rule_place(verdict.rule) if denied and verdict.rule else "",
        stray=_misplaced_rule(policy, table, endpoint, name) if denied and not verdict.by_deny else "",
        exception=exception,
        near="" if ports or is_excepted else near_rule(policy, endpoint, name),
        near_set=None if filled_sets else _why_in_no_set(policy, endpoint, name),
        opens=None if None in ports else frozenset(chain.from_iterable(filter(None, ports))),
        filled_sets=tuple(dict.fromkeys(filled_sets)),
        lacking_sets=own_sets.advice_on_sets(policy, endpoint) if misses_sets else "",
        own_checks=frozenset(port for grant in grants if grant.check for port in grant.ports or ()),
    )


def _why_in_no_set(policy: Policy, endpoint: Endpoint, name: bytes) -> tuple[str, str] | None:
    filling = [statement for statement in policy.selecting(endpoint) if statement.only_sets]
    if any(listed_names.exceptions_for(filling, name)):
        return "its list has an exception for it", "# to fill the set, take the name out of `except`"
    return near_set(policy, endpoint, name) if filling else None


def decision_facts(decision: Decision, own: Sequence[Grant], port: Port | None) -> FirewallFacts:
    """Return a decision as facts. `own` are the grants of the name that was asked for."""
    rule = decision.rule
    if not decision.allowed:
        return FirewallFacts(allowed=False, barred=rule_place(rule) if rule else "")
    # `opened` names a rule only if that is not simply the entry for this name and port.
    is_own_entry = any(
        grant.rule == rule and (None in (port, grant.ports) or port in (grant.ports or ())) for grant in own
    )
    opened = rule_place(rule) if rule and not is_own_entry else ""
    return FirewallFacts(allowed=True, opened=opened, needs_name=decision.checked)


def freedom(policy: Policy, endpoint: Endpoint) -> str:
    """Return why the policy refuses no connection of an endpoint, or ""."""
    connections = policy.connections(endpoint)
    if connections.audited:
        return "it is in audit mode"
    return "" if connections.restricted else "no policy restricts its connections"


def _misplaced_rule(policy: Policy, table: EndpointTable, endpoint: Endpoint, name: bytes) -> str:
    """Return the rule that would allow a name if it was in the namespace of the endpoint."""
    for match in policy.index.match(name):
        for statement, (grant, *_) in policy.index.grants(match).items():
            if statement.only_sets:
                continue
            # In a cluster, that is another tenant's policy, and moving it would free their pods.
            if statement.source != "kubernetes" and statement.namespace not in (None, endpoint.namespace):
                moved = replace(endpoint, namespace=statement.namespace)
                # Moving a policy that is in use would free its endpoints, and give this one all their rules.
                if statement.selects(moved, labels_of(moved), table.host) and not any(
                    statement.selects(other, labels_of(other), table.host) for other in table.endpoints
                ):
                    return rule_place(grant.rule)
    return ""
