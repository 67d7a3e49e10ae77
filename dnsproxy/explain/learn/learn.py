"""From the names and connections that were seen to a policy that allows them.

An endpoint in audit mode is refused nothing, and `seen.py` remembers everything that its policy does not
allow. Each of these *needs* becomes a line of an EgressPolicy:

    fold     Three or more names of one owner with equal ports can become one pattern: `*.files.example.com`,
             or `**.example.com` for different depths. The public suffix list tells the domains that have one
             owner. So nothing is folded below `com`, nor into a pattern that matches names for rent.
             But it does not know the tenants of every service, so the user has to agree to each pattern.
    doubt    Some needs get no line: names that no policy can say, and names or ports in such numbers that
             they may carry data out, or search for a way out.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import replace
from functools import cache
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.entries import homes, overrides
from dnsproxy.explain.entries.proposal import Blocked, NoProposal, Proposal, is_only_looked_up, propose
from dnsproxy.explain.why import judge
from dnsproxy.rules import icmp
from dnsproxy.rules.checks import admits
from dnsproxy.rules.compiled import Destination, Flow, decide, version_of
from dnsproxy.rules.groups import PRIVATE
from dnsproxy.rules.ports import PING, PROTOCOLS, Check
from dnsproxy.rules.private_addresses import name_may_open
from dnsproxy.wire import names
from dnsproxy.wire.addresses import DNS_PORT, from_text, inside

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from dnsproxy.rules.compiled import Port
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.policy import Policy
    from dnsproxy.wire.addresses import Network

FOLDED: Final = 3  # the fewest lines that become one pattern
# Above these three limits, the needs look like a leak of data or a scan, and get no line.
MANY: Final = 100  # names of one domain, or addresses without a name; a build uses some dozens
ASKED: Final = 20  # names of one domain that are asked for and never connected to
PORTS: Final = 16  # of one name or address
READABLE: Final = 20  # names that a review offers one by one, although one pattern could stand for them
RENTED: Final = (  # storage where anybody can have a name, and which the public suffix list lacks
    "storage.googleapis.com", "*.r2.cloudflarestorage.com", "azurecr.io",
    "table.core.windows.net", "queue.core.windows.net", "dfs.core.windows.net",
)  # fmt: skip
SITE_PREFIXES: Final = {4: 16, 6: 48}  # by IP version: the usual size of a private network in a cloud
DNS_SERVER: Final = ("53",)  # the ports of a name whose server the endpoint asks
PORTLESS: Final = "a protocol without ports: allow the address without ports"
NO_SERVICE: Final = "a pod, and no Service leads to that port: add one, or select the pod with toEndpoints"
# This matches the name that a cluster makes of a pod's address, such as `10-0-0-5.shop.pod.cluster.local`.
_POD_NAME: Final = re.compile(r"(\d+(-\d+){3}|[0-9a-f]*(-[0-9a-f]*){2,7})\.([^.]+\.)?pod\.").match
_PROTOCOL_NAMES: Final = {number: name for name, number in PROTOCOLS.items()}

Ports: TypeAlias = tuple[str, ...] | None  # such as 443/TCP; None: every port
Lines: TypeAlias = "dict[tuple[str, Ports], list[Need]]"  # the needs behind each line's subject and ports


class Need(NamedTuple):
    """A name or an address that an endpoint uses, and how often. A name without ports is only asked for.

    `private` are those of its addresses that a name has only with permission.
    """

    subject: str  # a name has a final dot
    ports: Ports
    times: int
    private: tuple[str, ...] = ()

    @property
    def is_name(self) -> bool:
        """Tell whether this is a name, not an address."""
        return self.subject.endswith(".")


class Observation(NamedTuple):
    """Queries for one name, or connections to an address with the names that led there."""

    names: tuple[str, ...]  # each with a final dot
    times: int
    address: str = ""
    port: Port | None = None  # of a connection
    denial: str = ""  # the rule that would override an entry for it, as far as its source knows
    checks: tuple[str, ...] = ()  # TLS or HTTP, which an entry for its names should have
    stripped: tuple[str, ...] = ()  # addresses that the answers for its name keep only with permission
    open_ports: tuple[str, ...] = ()  # that other names had opened at the addresses of its name

    @property
    def subjects(self) -> tuple[str, ...]:
        """Its names, or else its address."""
        return self.names or (self.address,)


def without_denied(
    observations: Sequence[Observation], policy: Policy, endpoint: Endpoint
) -> tuple[list[Observation], dict[str, str]]:
    """Leave out what a denial covers. Return the rest, and each such name or address with the reason."""
    denied_names = {seen.names[0]: seen.denial for seen in observations if seen.denial and not seen.address}
    for name in {name for seen in observations for name in seen.names} - denied_names.keys():
        with suppress(ValueError):  # a name with odd characters gets no entry anyway
            if denial := overrides.of_name(policy, endpoint, names.from_text(name)):
                denied_names[name] = denial
    connections, denials, kept = policy.connections(endpoint), dict(denied_names), []
    with_denied_address: dict[str, str] = {}  # These names keep their entry for their other addresses.
    for seen in observations:
        other_names = tuple(name for name in seen.names if name not in denied_names)
        if seen.names and not other_names:
            continue
        rest = seen._replace(names=other_names)  # an address that a denied name shares counts for the others
        if seen.address and (
            denial := seen.denial or judge.denial(connections, [from_text(seen.address)], seen.port)
        ):
            denials |= dict.fromkeys(rest.subjects, denial)
        elif denial := judge.denial(connections, map(from_text, seen.stripped), None):
            reason = f"{denial} denies its address {', '.join(seen.stripped)}"
            with_denied_address |= dict.fromkeys(rest.subjects, reason)
        else:
            kept.append(rest)
    # Of a name whose connections are all denied, the query alone would be of no use.
    connected = {subject for seen in kept if seen.address for subject in seen.subjects}
    kept = [
        seen for seen in kept if seen.address or seen.names[0] in connected or seen.names[0] not in denials
    ]
    return kept, with_denied_address | {subject: f"{denial} denies it" for subject, denial in denials.items()}


def needs(
    observations: Iterable[Observation],
    *,
    ports_known: bool = True,
    permitted: Sequence[Network] = (),
    prefixes: tuple[Network, ...] = (),
) -> list[Need]:
    """Return the needs in some observations.

    The firewall sees an address only, so all names of the address get the port of a connection. Without our
    firewall nobody reports connections: then the ports are not known, and every port is needed. `permitted`
    are the private networks in which every name may have addresses. `prefixes` count as private, too.
    """
    counts: Counter[str] = Counter()
    ports: defaultdict[str, set[str]] = defaultdict(set)
    private: defaultdict[str, set[str]] = defaultdict(set)
    for seen in observations:
        for subject in seen.subjects:
            if seen.port is None:  # This is a lookup, and not a connection.
                counts[subject] += seen.times
                ports[subject].update(seen.open_ports)
                private[subject].update(
                    text
                    for text in seen.stripped
                    if not name_may_open(from_text(text), tuple(permitted), inside=prefixes)
                )
                continue
            counts[subject] += 0 if seen.names else seen.times  # a name counts its queries
            protocol, number = seen.port
            # A port is written with its name check (443/TLS), or else with its protocol (443/TCP).
            kinds = seen.checks if seen.names and seen.checks else [_PROTOCOL_NAMES.get(protocol, protocol)]
            ports[subject].update(PING if seen.port in icmp.PINGS else f"{number}/{kind}" for kind in kinds)
            address = from_text(seen.address)
            if seen.names and not name_may_open(address, tuple(permitted), inside=prefixes):
                private[subject].add(seen.address)
    found = []
    for subject, times in counts.items():
        needed = tuple(sorted(ports[subject])) if ports_known or is_only_looked_up(subject) else None
        found.append(Need(subject, needed, times, tuple(sorted(private[subject]))))
    return found


# -- from needs to lines ----------------------------------------------------------------------------------


def lines_for(
    found: Iterable[Need], policy: Policy, endpoint: Endpoint, agreed: Collection[str] | None = None
) -> tuple[Lines, dict[str, str]]:
    """Return lines for the needs that a policy does not allow, and the needs without one, with the reason.

    Only the `agreed` patterns replace names; None: all that `fold` finds.
    """
    missing = [need for need in found if not allows(policy, endpoint, need)]
    reasons = doubts(missing)
    lines: Lines = {}
    learned = [need for need in missing if need.subject not in reasons]
    # Only an entry for every port lets a protocol such as GRE pass. That is not learned, but the ports are.
    for need in (need for need in missing if reasons.get(need.subject) == PORTLESS):
        numbered = need._replace(ports=tuple(filter(_has_number, need.ports or ())))
        if (numbered.ports or need.is_name) and not allows(policy, endpoint, numbered):
            learned.append(numbered)
    for (subject, ports), behind in fold(learned).items():
        if agreed is None or subject.removesuffix(".") in agreed:
            lines[subject, ports] = behind
        else:
            lines |= {(need.subject, need.ports): [need] for need in behind}
    return lines, reasons


def numerous_entries(found: Iterable[Need], reasons: Mapping[str, str]) -> list[tuple[Proposal, str]]:
    """Return entries for the needs that `lines_for` has doubted only because of their number.

    A person who reads them can tell a content network from a leak. Patterns keep that list short.
    """
    numerous = (need for need in found if need.subject in reasons and not doubts([need]))
    lines: Lines = {}
    for line, behind in fold(numerous).items():
        if len(behind) > READABLE:
            lines[line] = behind
        else:  # To get a few names that were used, nobody should have to allow all others of their domain.
            lines |= {(need.subject, need.ports): [need] for need in behind}
    return entries(lines, remark=lambda subjects: f"; {reasons[subjects[0]]}")


def possible_wildcards(lines: Lines) -> Counter[str]:
    """Return the patterns that could replace some lines, each with the number of names."""
    single = (need for (subject, _), behind in lines.items() if "*" not in subject for need in behind)
    folded = fold(single).items()
    return Counter(
        subject.removesuffix(".") for (subject, _), behind in folded if "*" in subject for _ in behind
    )


def doubts(found: Sequence[Need]) -> dict[str, str]:
    """Return the names and addresses that get no line, each with the reason."""
    # A few needs cannot be too many for one domain, so the public suffix list is not loaded for them.
    registered = _domain_finder(public=True) if len(found) > ASKED else lambda _: None
    # All bare addresses are counted together under "". The count of names without a domain is ignored.
    domains = {need: registered(need.subject) if need.is_name else "" for need in found}
    sizes = Counter(domains.values())
    asked = Counter(domain for need, domain in domains.items() if need.ports == ())
    reasons = {}
    for need, domain in domains.items():
        if isinstance(proposal := _propose(need), NoProposal):
            reasons[need.subject] = proposal.reason
        elif _POD_NAME(need.subject):
            reasons[need.subject] = NO_SERVICE
        elif need.subject == ".":
            reasons[need.subject] = "the root of DNS, which tools ask for to test a server"
        elif domain is not None and sizes[domain] > MANY:
            where = f"names of {domain}" if domain else "addresses without a name"
            reasons[need.subject] = f"{sizes[domain]} {where}: so many may carry data out"
        elif need.ports == () and domain and asked[domain] > ASKED:
            reasons[need.subject] = (
                f"{asked[domain]} names of {domain}, never connected to: they may carry data out"
            )
        elif need.ports and len(need.ports) > PORTS:
            reasons[need.subject] = f"{len(need.ports)} ports were tried there"
        elif not all(map(_has_number, need.ports or ())):
            reasons[need.subject] = PORTLESS
    return reasons


@cache
def _domain_finder(*, public: bool = False) -> Callable[[str], str | None]:
    """Return a function that gives the domain of a name's owner, or None for a public suffix such as `com`.

    `a.github.io` normally has an owner of its own. With `public`, only the suffixes of registries count, so
    the name belongs to `github.io`.
    """
    from publicsuffixlist import PublicSuffixList  # noqa: PLC0415 - the daemon needs it only for a review

    return PublicSuffixList(_suffixes(), only_icann=public).privatesuffix  # type: ignore[no-any-return]


def _suffixes() -> list[str]:
    from publicsuffixlist import PSLFILE  # noqa: PLC0415 - as above

    return [*Path(PSLFILE).read_text(encoding="utf-8").splitlines(), *RENTED]


@cache
def _hosters() -> frozenset[str]:
    """Return the domains with a public suffix below them, such as `amazonaws.com` with `s3.amazonaws.com`."""
    # In the public suffix list, `//` begins a comment, `*.` a wildcard, and `!` an exception.
    rules = (line.split()[0].lstrip("*!.").split(".") for line in _suffixes() if line and line[0] != "/")
    return frozenset(".".join(labels[at:]) for labels in rules for at in range(1, len(labels)))


def fold(found: Iterable[Need]) -> Lines:
    """Return lines for all needs: one for each, or a pattern where many names have one owner.

    Names that were only asked for stay as they are, since a pattern would let any data out in their place.
    """
    owner = _domain_finder()

    def siblings(name: str) -> str | None:
        parent = name.partition(".")[2]
        return f"*.{parent}" if owner(parent) and parent.removesuffix(".") not in _hosters() else None

    def relatives(name: str) -> str | None:
        domain = owner(name)
        return f"**.{domain}." if domain and f"{domain}." != name and domain not in _hosters() else None

    lines: Lines = {(each.subject, each.ports): [each] for each in found}
    return _fold_by(_fold_by(lines, siblings), relatives)


def _fold_by(lines: Lines, pattern_of: Callable[[str], str | None]) -> Lines:
    """Replace lines of names that have a pattern and the ports in common."""
    groups: defaultdict[tuple[str | None, Ports], Lines] = defaultdict(dict)
    for (subject, ports), behind in lines.items():
        pattern = pattern_of(subject) if subject.endswith(".") and ports != () else None
        groups[pattern, ports][subject, ports] = behind
    result: Lines = {}
    for (pattern, ports), group in groups.items():
        if pattern and len(group) >= FOLDED:
            result[pattern, ports] = [need for behind in group.values() for need in behind]
        else:
            result |= group
    return result


# -- from lines to proposals ------------------------------------------------------------------------------


def entries(
    lines: Lines,
    *,
    site_networks: bool = False,
    remark: Callable[[list[str]], str] = lambda _: "",
    in_hosts: Collection[str] = (),
    guesses: Callable[[list[str], Ports], str] = lambda *_: "",
) -> list[tuple[Proposal, str]]:
    """Return the proposal of each line with its reason, sorted by domain.

    With `site_networks`, a name with private addresses may move within their networks, as a database does
    when it fails over. `remark` continues the reason, given the names or addresses behind the line.
    `in_hosts` are the names that the endpoint finds in /etc/hosts. `guesses` continues the reason too.
    """
    found = []
    for (subject, ports), behind in sorted(lines.items(), key=_by_domain):
        private = tuple(sorted({address for need in behind for address in need.private}))
        if site_networks and ports and "*" not in subject:  # A pattern, or every port, would open too much.
            private = tuple(dict.fromkeys(map(_site_network, private)))
        proposal = _propose(behind[0]._replace(ports=ports, private=private))
        if isinstance(proposal, NoProposal):
            raise DnsproxyError(f"cannot write a rule for {subject}: {proposal.reason}")
        reason = "listed in /etc/hosts" if subject in in_hosts else _reason(subject, behind)
        subjects = [need.subject for need in behind]
        reason += guesses(subjects, ports) + remark(subjects)
        found.append((replace(proposal, subject=_written(subject)), reason))
    return found


def _site_network(text: str) -> str:
    """Return the network of the site that has a private address. Link-local and other ones stay single."""
    address = ip_address(text)
    if not any(address in network for network in PRIVATE):
        return text
    return str(ip_network((address, SITE_PREFIXES[address.version]), strict=False))


def document(endpoint: Endpoint, lines: Lines, path: Path, *, audit: bool = False, head: str = "") -> str:
    """Return the text of an endpoint's learned policy with more lines; see `homes.as_learned_policy`."""
    return homes.as_learned_policy(endpoint, entries(lines), path, audit=audit, head=head)


def _propose(need: Need) -> Proposal | NoProposal:
    ports = None if need.ports is None else [port for text in need.ports for port in read_ports(text)]
    if need.is_name:
        # `read_ports` has read 443/TLS as TCP port 443, so the checks are passed separately, by port number.
        checked: dict[int, list[Check]] = {}
        for text in need.ports or ():
            if check := _check(text):
                checked.setdefault(read_ports(text)[0][1], []).append(check)
        return propose(
            Blocked(name=_written(need.subject), ports=ports, private=need.private, checked=checked)
        )
    return propose(Blocked(address=need.subject, ports=ports))


def _written(subject: str) -> str:
    return subject.removesuffix(".") or "."


def _by_domain(line: tuple[tuple[str, Ports], list[Need]]) -> tuple[bool, list[str]]:
    """Sort names by their domain, and addresses behind them."""
    (subject, _), _ = line
    return not subject.endswith("."), subject.split(".")[::-1]


def _reason(subject: str, behind: Sequence[Need]) -> str:
    """Return the comment for a learned line. A name with `times` 0 has no recorded lookup."""
    if "*" in subject:
        return f"{len(behind)} names, such as {behind[0].subject.removesuffix('.')}"
    (need,) = behind
    if not need.is_name and need.ports and all(port.startswith(f"{DNS_PORT}/") for port in need.ports):
        return "used directly as a DNS server, as for an update or a zone transfer"
    if not need.is_name:
        return f"connected {_times(need.times)}, and no name led there"
    if not need.times and ".svc." in subject:
        return "a Service, reached without a new lookup"
    if need.ports == DNS_SERVER:
        return "asked directly, as the server of a zone"
    if not need.times and not need.ports:
        return "an allowed name that has private addresses"
    asked = f"asked {_times(need.times)}" if need.times else "another port of an allowed name"
    if need.private:
        return f"{asked}, and has private addresses"
    return asked if need.ports != () else f"{asked}, never connected to"


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"


# -- the same needs under a policy ------------------------------------------------------------------------


def allows(policy: Policy, endpoint: Endpoint, need: Need) -> bool:
    """Tell whether a policy lets an endpoint ask for a name, and connect on all its ports."""
    ports = [(port, _check(text)) for text in need.ports or () for port in read_ports(text)]
    if not need.is_name:
        found, address = policy.connections(endpoint), from_text(need.subject)
        strict = found._replace(restricted=True, checked=())  # as it will be beside the learned policy
        targets = (Destination(address, judge.in_family(port, version_of(address))) for port, _ in ports)
        return all(decide(strict, Flow(target)).allowed for target in targets)
    try:
        name = names.from_text(need.subject)
    except ValueError:  # a name with odd characters
        return False
    verdict, private = policy.view(endpoint).verdict(name), [from_text(each) for each in need.private]
    grants = [
        grant
        for grant in verdict.grants.grants
        if admits(grant, name, is_own=True) and all(inside(each, grant.cidrs) for each in private)
    ]
    if private and not grants:  # They would be missing in the answer, even if no port is needed.
        return False
    return verdict.allowed and all(
        any(grant.opens(port) and (check is None or grant.check in (None, check)) for grant in grants)
        for port, check in ports
    )


def read_ports(text: str) -> list[Port]:
    """Read `443/TCP`, `443/TLS`, `443` for TCP and UDP, `ping`, or `0/47` for a protocol without ports."""
    if text == PING:
        return list(icmp.PINGS)
    number, _, protocol = text.partition("/")
    protocols = ["TCP" if _check(text) else protocol] if protocol else ["TCP", "UDP"]
    return [(PROTOCOLS.get(each) or int(each), int(number)) for each in protocols]


def _check(text: str) -> Check | None:
    return Check.__members__.get(text.partition("/")[2])


def _has_number(text: str) -> bool:
    """Tell whether a port of a need is anything but a protocol without ports, such as `0/47`."""
    return not text.startswith("0/")
