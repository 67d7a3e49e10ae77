"""What DynDNS and the notices need where the user's own rules do not accept the daemon's mark on all ports.

An audit does not show that: the provider is called only when the address changes, most sources of the
address only when others fail, and the hook of the notices only after a refusal.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import urlsplit

from dnsproxy.dyndns.detect import BUILT_IN
from dnsproxy.dyndns.sources import resolvers, router
from dnsproxy.explain.entries import overrides
from dnsproxy.explain.entries.proposal import Proposal
from dnsproxy.rules.entries import SCHEMES, to_ascii
from dnsproxy.rules.groups import PRIVATE
from dnsproxy.rules.own_sets import restricting_sets, sets_have_ports
from dnsproxy.rules.pattern import is_sayable
from dnsproxy.rules.ports import port_set
from dnsproxy.sources.documents.fields import parse_ports
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from dnsproxy.config import Config
    from dnsproxy.dyndns.domain import Domain
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.grants import OpenPorts
    from dnsproxy.rules.policy import Policy

_ROUTER_NETWORKS: Final = tuple(str(network) for network in PRIVATE if network.version == 4)


@dataclass(slots=True)
class DynDnsNeeds:
    """The entries that the daemon needs, each with its reason, and the destinations that have no name."""

    entries: dict[Proposal, str] = field(default_factory=dict)
    unnamed: set[str] = field(default_factory=set)
    with_ports: Sequence[str] = ()  # the setting `sets.with_ports`

    @classmethod
    def of(cls, settings: Config, domains: Iterable[Domain]) -> DynDnsNeeds:
        """Return the needs of the notices and of the enabled records."""
        needs = cls(with_ports=settings.sets.with_ports)
        if settings.notices.hook_url:
            needs._add_url(settings.notices.hook_url, "dnsproxy sends its notices there")
        for domain in domains:
            if not domain.enabled:
                continue
            needs._add_url(domain.endpoint, "DynDNS sends its updates there")
            for url in filter(None, (settings.dyndns.hook_url, settings.dyndns.heartbeat_url)):
                needs._add_url(url, "DynDNS reports there")
            for address_size, wanted in (4, domain.search.ipv4), (16, domain.search.ipv6):
                if wanted is None:
                    continue
                # Enough of the built-in sources have names, so the DNS servers among them are not needed.
                built_in = [source for source in BUILT_IN[address_size] if not source.startswith("dns:")]
                for source in wanted.sources or built_in:
                    needs._add_source(source, address_size)
        return needs

    def missing(self, policy: Policy, host: Endpoint, learned: list[Proposal]) -> list[tuple[Proposal, str]]:
        """Return the entries that are not denied, and that the policy and the `learned` entries lack."""
        # Named sets without twins hold bare addresses, so a port would have no effect.
        ports_matter = not restricting_sets(policy, host) or sets_have_ports(policy, host, self.with_ports)
        found: dict[str, tuple[Proposal, str]] = {}  # by name
        for needed, reason in self.entries.items():
            name = needed.subject
            if overrides.of_name(policy, host, names.from_text(name)):
                continue
            present = _present_entries(name, policy, host, learned)
            if needed.cidrs:  # A router is asked over IPv4.
                present = [entry.for_ipv4() for entry in present]
            if any(entry.covers(needed, ports_matter=ports_matter) for entry in present):
                continue
            # If the user has said into which private networks the name leads, that holds for a new port too.
            permitted = dict.fromkeys(chain.from_iterable(entry.cidrs for entry in present))
            ports = needed.ports if ports_matter else None
            proposal = Proposal(subject=name, ports=ports, cidrs=tuple(permitted) or needed.cidrs)
            if name in found:
                earlier, first_reason = found[name]
                found[name] = _merged(earlier, proposal), first_reason
            else:
                found[name] = proposal, reason
        return list(found.values())

    def warnings(self, policy: Policy, host: Endpoint) -> Iterator[str]:
        """Yield lines about the needs that no entry can meet."""
        for proposal in self.entries:
            if denial := overrides.of_name(policy, host, names.from_text(proposal.subject)):
                yield f"dnsproxy uses {proposal.subject}, but {denial} denies it."
        if self.unnamed:
            yield "dnsproxy also uses these destinations without a name. Accept them in your firewall rules:"
            yield from (f"  {destination}" for destination in sorted(self.unnamed))

    def _add_source(self, source: str, address_size: int) -> None:
        kind, _, where = source.partition(":")
        match kind:
            case "dns":
                servers = " and ".join(resolvers.SERVICES[where].servers[address_size])
                self.unnamed.add(f"UDP port 53 of {servers}, also in a chain that redirects DNS")
            case "gateway":
                self.unnamed.add("the default gateway (UPnP); optional, it only reveals carrier-grade NAT")
            case "igd" if not where:
                self.unnamed.add("your router, and UDP port 1900 of 239.255.255.250 to find it (UPnP)")
            case "fritzbox" | "igd":
                self._add_router(where or router.BOX, is_fritzbox=kind == "fritzbox")
            case "http" | "https":
                self._add_url(source, "DynDNS asks it for the public address")

    def _add_router(self, where: str, *, is_fritzbox: bool) -> None:
        with suppress(ValueError):  # DynDNS reports an invalid port itself.
            parts = urlsplit(f"//{where}")
            # Another router announces its port only when it is asked.
            ports = (f"{parts.port or router.BOX_PORT}/TCP",) if is_fritzbox else None
            proposal = Proposal(subject=parts.hostname or router.BOX, ports=ports, cidrs=_ROUTER_NETWORKS)
            self._add(proposal, "DynDNS asks this router")

    def _add_url(self, url: str, reason: str) -> None:
        with suppress(ValueError):  # The daemon cannot use a malformed URL either, and reports that itself.
            parts = urlsplit(url)
            port = parts.port or SCHEMES[parts.scheme]
            self._add(Proposal(subject=to_ascii(parts.hostname or ""), ports=(f"{port}/TCP",)), reason)

    def _add(self, proposal: Proposal, reason: str) -> None:
        is_address = ":" in proposal.subject or proposal.subject.replace(".", "").isdigit()
        if is_address:
            self.unnamed.add(f"{proposal.subject} ({reason})")
        elif is_sayable(proposal.subject):
            self.entries.setdefault(proposal, reason)


class _PresentEntry(NamedTuple):
    """What an entry of the policy, or a learned one, allows for a name."""

    cidrs: tuple[str, ...]
    ports: OpenPorts | None  # None: every port

    def for_ipv4(self) -> _PresentEntry:
        return self._replace(cidrs=tuple(cidr for cidr in self.cidrs if ":" not in cidr))

    def covers(self, needed: Proposal, *, ports_matter: bool) -> bool:
        """Tell whether this entry makes a needed one superfluous. Any `cidrs` are trusted to be right."""
        if needed.cidrs and not self.cidrs:
            return False
        if self.ports is None or not ports_matter:
            return True
        needed_ports = _ports_of(needed)
        return needed_ports is not None and all(port in self.ports for port in needed_ports)


def _present_entries(
    name: str, policy: Policy, host: Endpoint, learned: list[Proposal]
) -> list[_PresentEntry]:
    present = [_PresentEntry(entry.cidrs, _ports_of(entry)) for entry in learned if entry.subject == name]
    verdict = policy.view(host).verdict(names.from_text(name))
    if verdict.allowed:
        grants = verdict.grants.allowing
        present += [_PresentEntry(tuple(map(str, grant.cidrs)), grant.ports) for grant in grants]
    return present


def _merged(first: Proposal, second: Proposal) -> Proposal:
    """Return one entry that allows all that two entries for the same name do."""
    cidrs = tuple(dict.fromkeys(first.cidrs + second.cidrs))
    if first.ports is None or second.ports is None:
        return replace(first, ports=None, cidrs=cidrs)
    return replace(first, ports=tuple(dict.fromkeys(first.ports + second.ports)), cidrs=cidrs)


def _ports_of(proposal: Proposal) -> OpenPorts | None:
    """Return the ports that an entry opens, or None for every port."""
    if proposal.ports is None:
        return None
    ranges = chain.from_iterable(map(parse_ports, proposal.ports))
    return port_set(tuple(ranges))
