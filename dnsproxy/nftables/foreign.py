"""What the tables of other programs, or of the user, do with a packet.

This module finds the base chains that a packet meets, and evaluation.py runs their rules. Rules of
iptables-legacy are not in nf_tables, so only their presence can be noticed.
"""

from __future__ import annotations

import struct
from contextlib import closing
from functools import cache, partial
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.firewall import guard
from dnsproxy.linux.netlink import attributes, text_of
from dnsproxy.nftables import nfta, packing
from dnsproxy.nftables.connection import Connection
from dnsproxy.nftables.evaluation import (
    ACCEPT,
    DROP,
    LOOPBACK,
    NO_INTERFACE,
    REDIRECTED,
    RETURN,
    UNSEEN,
    Packet,
    Position,
    Run,
)
from dnsproxy.nftables.foreign_table import Data, Table, constant
from dnsproxy.nftables.messages import GET_CHAINS, GET_TABLES, is_our_chain
from dnsproxy.nftables.xtables import INVALID, NEW

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.namemanager.elements import TableId
    from dnsproxy.nftables.foreign_table import Expression

_CONNTRACK_PRIORITY, _DNAT_PRIORITY = -200, -100
_WORK_OF_CHAIN: Final = 100  # Finding a base chain and starting it costs as much as so many rules.
_DORMANT: Final = 1  # a flag of a table
_HOOKS_AROUND: Final = {
    "output": ("output", "postrouting"),
    "forward": ("prerouting", "forward", "postrouting"),
    "input": ("prerouting", "input"),
}


class Dropper(NamedTuple):
    """A base chain, as `FAMILY TABLE CHAIN`, that drops a packet; unless it is `certain`, it only may."""

    chain: str
    certain: bool


def droppers(packet: Packet, ours: TableId) -> Iterator[Dropper]:
    """Yield the chains of other tables that drop a packet, or may. Refusal without CAP_NET_ADMIN."""
    with closing(Connection()) as connection:
        yield from Ruleset(connection, ours).droppers(packet)


def has_legacy_tables(version: int) -> bool:
    """Tell whether iptables-legacy may have rules for an IP version. Asking it would load its tables."""
    prefix = "ip" if version == 4 else "ip6"
    try:
        return bool(Path(f"/proc/thread-self/net/{prefix}_tables_names").read_text())
    except PermissionError:
        # Only root may read that list. The kernel loads this module when a program first uses the table.
        return Path(f"/sys/module/{prefix}table_filter/initstate").exists()
    except OSError:
        return False


class BaseChain(NamedTuple):
    """A chain that is attached to a hook."""

    table: TableId
    name: str
    hook: int
    priority: int
    policy: int
    is_nat: bool

    def __str__(self) -> str:
        return " ".join((*self.table, self.name))


class Outcome(NamedTuple):
    """The verdicts that a base chain may give a packet. `run` tells how it came to them."""

    chain: BaseChain
    verdicts: set[int]
    run: Run

    @property
    def drops(self) -> bool:
        """Whether the chain certainly drops the packet."""
        return self.verdicts == {DROP}


class Passage(NamedTuple):
    """The outcomes of all base chains on the way of a packet, in their order."""

    packet: Packet
    outcomes: list[Outcome]

    @property
    def passes(self) -> bool:
        """Whether every chain certainly accepts the packet."""
        return all(outcome.verdicts == {ACCEPT} for outcome in self.outcomes)

    @property
    def refusals(self) -> list[Outcome]:
        """The outcomes of the chains that certainly drop the packet."""
        found = []
        for outcome in self.outcomes:
            # The later chains may see another packet, or none.
            if UNSEEN in outcome.verdicts or REDIRECTED in outcome.verdicts:
                break
            if outcome.drops:
                found.append(outcome)
        return found

    @property
    def redirection(self) -> Outcome | None:
        """The outcome of the chain that certainly sends the packet to the same port of this host."""
        for outcome in self.outcomes:
            if outcome.verdicts != {ACCEPT}:
                return outcome if outcome.verdicts == {REDIRECTED} else None
        return None

    @property
    def doubtful_chain(self) -> BaseChain | None:
        """The first chain that leaves it open whether the packet passes, or None if the result is certain."""
        if self.passes or self.refusals:
            return None
        return next(outcome.chain for outcome in self.outcomes if outcome.verdicts != {ACCEPT})


class Ruleset:
    """All tables but `ours`. Each part is read once, when a packet first needs it."""

    def __init__(self, connection: Connection, ours: TableId | None) -> None:
        self.work = 0  # grows by about one for each rule that is run
        self._ours = ours
        self._chains: dict[tuple[int, str], list[BaseChain]] = {}
        self._listed = cache(partial(_listed, connection))
        self.table = cache(partial(Table, connection))

    def droppers(self, packet: Packet) -> Iterator[Dropper]:
        """Yield the chains that drop a packet at its hook, or may."""
        for chain, outcome in self._filter_outcomes(packet).items():
            if DROP in outcome.verdicts:
                yield Dropper(chain, certain=outcome.drops)

    def favours(self, packet: Packet, other: Packet) -> bool:
        """Tell whether a chain that may drop the `other` packet has a rule that accepts only the first."""
        outcomes = self._filter_outcomes(packet)
        return any(
            DROP in outcome.verdicts and outcomes[chain].run.accepting - outcome.run.accepting
            for chain, outcome in self._filter_outcomes(other).items()
        )

    def final_drops(self, packet: Packet, base_chain: str) -> set[str]:
        """Return the chains below a base chain whose last rule drops a packet that gets so far."""
        return self._filter_outcomes(packet)[base_chain].run.final_drops

    def has_chain(self, table: TableId, name: str) -> bool:
        """Tell whether a table has a chain."""
        chains = self._listed(GET_CHAINS, table[0])
        return any((text_of(chain[1]), text_of(chain[3])) == (table[1], name) for chain in chains)

    def is_dormant(self, table: TableId) -> bool:
        """Tell whether a table is switched off, so that its chains see no packets."""
        tables = self._listed(GET_TABLES, table[0])
        return any(text_of(row[1]) == table[1] and int.from_bytes(row[2]) & _DORMANT for row in tables)

    def passage(self, packet: Packet) -> Passage:
        """Follow a packet through its hook and those around it, with the marks that it gets on the way."""
        outcomes = self._outcomes(packet, has_left=False)
        if packet.outgoing == LOOPBACK:  # It comes in again.
            last = outcomes[-1].run.packet if outcomes else packet
            arriving = last._replace(hook="input", incoming=LOOPBACK, state=packet.state, user=None)
            outcomes += self._outcomes(arriving, has_left=True)
        return Passage(packet, outcomes)

    def _outcomes(self, packet: Packet, *, has_left: bool) -> list[Outcome]:
        """Run the chains around a hook. With `has_left`, conntrack and NAT have seen the packet on output."""
        outcomes, marked = [], packet
        hooks = _HOOKS_AROUND[packet.hook]
        for hook in hooks:
            for chain in self._chains_at(packet.version, hook):
                # NAT chains see only the first packet of a connection.
                if chain.is_nat and (has_left or packet.state != NEW):
                    continue
                seen = _seen_at(hook, packet, marked)
                if hook == hooks[0] and not (has_left or chain.is_nat):
                    seen = _seen_early(seen, chain.priority)
                outcomes.append(self.outcome(chain, seen))
                marked = outcomes[-1].run.packet
        return outcomes

    def _chains_at(self, version: int, hook: str) -> list[BaseChain]:
        if (version, hook) not in self._chains:
            self._chains[version, hook] = sorted(self._base_chains(version, hook), key=attrgetter("priority"))
        return self._chains[version, hook]

    def telling_ports(self, packet: Packet) -> list[int]:
        """Return some ports such that the rules treat a packet on every other port as on one of them."""
        # Port 0 leaves all conditions on the port undecided. The result of a condition can change only at
        # a port that it names, or at the next port.
        ports = {1}
        for outcome in self.passage(packet._replace(port=0)).outcomes:
            for condition in outcome.run.undecided:
                for port in _possible_ports(self.table(outcome.chain.table), condition):
                    ports.update((port, port + 1))
        return sorted(ports - {0, 1 << 16})

    def _filter_outcomes(self, packet: Packet) -> dict[str, Outcome]:
        """Run each filter chain at the packet's own hook, and return the outcomes by the chains' names."""
        outcomes = {}
        for chain in self._base_chains(packet.version, packet.hook):
            if chain.is_nat:
                continue
            outcomes[str(chain)] = self.outcome(chain, _seen_before_dnat(packet, chain.priority))
        return outcomes

    def outcome(self, chain: BaseChain, packet: Packet) -> Outcome:
        """Run one base chain."""
        run = Run(self.table(chain.table), packet)
        ends = run.chain(chain.name)
        self.work += run.work + _WORK_OF_CHAIN
        if chain.policy == ACCEPT and RETURN in ends:
            run.accepting.add(Position(chain.name))
        verdicts = ends - {RETURN}
        if RETURN in ends:
            verdicts.add(chain.policy)
        if REDIRECTED in verdicts and (packet.hook == "input" or packet.outgoing == LOOPBACK):
            verdicts = verdicts - {REDIRECTED} | {ACCEPT}  # It is for that port of this host anyway.
        return Outcome(chain, verdicts, run)

    def _base_chains(self, version: int, hook: str) -> Iterator[BaseChain]:
        for family in ("inet", "ip" if version == 4 else "ip6"):
            for row in self._listed(GET_CHAINS, family):
                if nfta.CHAIN_HOOK not in row:
                    continue
                chain = _base_chain(family, row)
                # Another instance of dnsproxy has its own clients.
                is_ours = chain.table == self._ours or is_our_chain(chain.name)
                is_ours |= chain.name.startswith(guard.CHAIN_PREFIX)  # It refuses no new connection.
                if chain.hook == packing.HOOKS[hook] and not is_ours and not self.is_dormant(chain.table):
                    yield chain


def _listed(connection: Connection, kind: int, family: str) -> list[Data]:
    return [attributes(body) for body in connection.dump(packing.listing(kind, (family, "")))]


def _base_chain(family: str, row: Data) -> BaseChain:
    attachment = attributes(row[4], 0)
    return BaseChain(
        table=(family, text_of(row[1])),
        name=text_of(row[3]),
        hook=int.from_bytes(attachment[1]),
        priority=int.from_bytes(attachment[2], signed=True),
        policy=int.from_bytes(row[5]),
        is_nat=text_of(row[7]) == "nat",
    )


def _seen_at(hook: str, packet: Packet, marked: Packet) -> Packet:
    """Return a packet as the chains of a hook see it. `marked` is the packet after the previous chain."""
    seen = packet._replace(mark=marked.mark, connection_mark=marked.connection_mark, labels=marked.labels)
    if hook in ("prerouting", "input"):
        return seen._replace(outgoing=NO_INTERFACE)
    if seen.mark != packet.mark and hook != "output":  # Policy routing may choose another way for this mark.
        return seen._replace(outgoing="")
    return seen


def _seen_early(packet: Packet, priority: int) -> Packet:
    """Return a packet as a chain at its first hook sees it, which may come before conntrack and NAT."""
    # Before conntrack, a packet has no connection, which `ct state` reports as invalid.
    if priority < _CONNTRACK_PRIORITY:
        packet = packet._replace(state=INVALID)
    if priority <= _DNAT_PRIORITY and packet.is_reply and packet.masqueraded:
        packet = packet._replace(target=b"", remote=False)  # It may still have the translated address.
    return _seen_before_dnat(packet, priority)


def _seen_before_dnat(packet: Packet, priority: int) -> Packet:
    """Give a chain that comes before DNAT the original port, and an address that we do not know."""
    if packet.sent_to_port and packet.hook != "input" and priority < _DNAT_PRIORITY:
        return packet._replace(port=packet.sent_to_port, target=b"", redirected=False)
    return packet


def _possible_ports(table: Table, condition: Expression) -> Iterator[int]:
    """Yield the numbers in a condition that could be ports. A number too many only costs another try."""
    if condition.name == "match":
        options = condition.data[nfta.MATCH_INFO]
        yield from struct.unpack_from(f"={len(options) // 2}H", options)
    elif condition.name == "cmp":
        yield int.from_bytes(condition.compared[-2:])
    elif condition.name == "range":
        ends = nfta.RANGE_FROM_DATA, nfta.RANGE_TO_DATA
        yield from (int.from_bytes(constant(condition.data[end])[-2:]) for end in ends)
    elif condition.name == "lookup":
        for key in table.keys(text_of(condition.data[nfta.LOOKUP_SET])):
            # Each part of a concatenation begins at a multiple of four octets.
            yield from (int.from_bytes(key[start : start + 2]) for start in range(0, len(key), 4))
