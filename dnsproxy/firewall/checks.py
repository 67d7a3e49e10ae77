"""The chains that bring the data of checked connections to the daemon, through a netfilter queue.

    client ──> prerouting: queue ──> DNAT ──> the endpoint's chain ──> dnsproxy/check ──> SNAT ──> server
    client <── postrouting: queue <── NAT is undone <───────────────────────────────────────────── server

The endpoint's chain judges the address of every packet, and marks the connection at its SYN. From then on
the mark brings packets to the queue, on the client's side of all NAT: the daemon sees the address that the
client used, and a reset needs no translation. docs/design/name-checks.md has the reasons.

    ASKING  PASSED   what goes to the queue
    no      no       nothing; on a checked port, such a connection is older than the rule and is refused
    yes     no       the data of both sides
    yes     yes      the client's data (HTTP, where every request names a host)
    no      yes      nothing

A later request for a WebSocket leads from the third row back to the second.
No change of the mark leads through a state that lets more pass than the states before and after it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from zlib import crc32

from dnsproxy.firewall.chains import (
    ACCEPT,
    DROP,
    RESET,
    RETURN,
    TAG,
    Chain,
    Hook,
    Limit,
    Lookup,
    Mark,
    Match,
    Meter,
    Queue,
    Verdict,
    tag,
)
from dnsproxy.firewall.maps import (
    CHECK_FLOOD_RATES,
    CHECK_FLOODERS,
    CHECK_FLOODING,
    CHECK_RATES,
    CHECK_SETS,
    LINKED,
)
from dnsproxy.firewall.marks import UNROUTABLE
from dnsproxy.rules.compiled import version_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from dnsproxy.firewall.chains import Rule, Statement
    from dnsproxy.firewall.maps import NamedSets
    from dnsproxy.firewall.settings import Settings
    from dnsproxy.namemanager.elements import TableId

# Bits of a connection's mark. If another table copies them to its packets, `_cleaning_chains` removes them.
ASKING: Final = 0x01000000
PASSED: Final = 0x08000000
AUDITED: Final = 0x80000000  # nothing is dropped or refused, also while no daemon runs

# The daemon's verdict, in bits of the packet's mark that common.py uses at other places of the packet's way.
REFUSE: Final = 0x20000000  # on a packet of the client: reset the connection
RECALL: Final = 0x30000000  # on a packet of the client: undo PASS_SERVER
PASS_SERVER: Final = 0x10000000  # on a packet of the server: its further packets bypass the queue
PASS_BOTH: Final = 0x30000000  # on a packet of the server: the packets of both sides bypass it
TRANSLATED: Final = 0x10000000  # on a queued packet of the client: DNAT or IPVS may change its destination
VERDICT_BITS: Final = 0x30000000

ENFORCE: Final = "dnsproxy/check"
AUDIT: Final = "dnsproxy/check-audit"
# Its name begins like those of an endpoint's other parts, so it is loaded before the endpoint's chain.
THEN_LIMIT: Final = Verdict("jump", "dnsproxy/part.limit.{}")
PACKET_RATE: Final = 10_000  # queued packets a second for each client address
PACKET_BURST: Final = 1_000
FLOOD_RATE: Final = 500  # the same for an address that floods
ALL_FLOODS_RATE: Final = 2_000  # for all such addresses together, since one endpoint can have very many
CONNECTION_RATE: Final = 4_000  # new connections a second for each endpoint; more than its CPU time allows
FLOOD_CONNECTION_RATE: Final = 100  # the same while it floods
_BEFORE_DNAT, _AFTER_SNAT = -181, 181  # priorities; the verdict is carried out at the next one
_BEFORE_MANGLE, _AFTER_ALL = -161, 999  # priorities just before those of common.py
_IP: Final = {4: "ip", 6: "ip6"}
_HEADER_WORDS: Final = (8, 5, 10, 11, 6, 7, 9, 12, 13, 14, 15)  # sizes of a TCP header, the usual ones first

_TCP: Final = Match("meta l4proto", "tcp")
_SYN: Final = Match("tcp flags", "syn")


def hand_over(*, audited: bool) -> Verdict:
    """Return the end of a rule that matches a checked TCP port. Packets that are to be refused come back."""
    return Verdict("jump", AUDIT if audited else ENFORCE)


def limiting_rules(*, audited: bool) -> tuple[Rule, ...]:
    """Return the rules of an endpoint's chain THEN_LIMIT, which limit new connections and then hand over.

    Each SYN brings a SYN-ACK to the queue, and an endpoint with a whole network could evade the limits of
    single addresses.
    """
    verdict = ACCEPT if audited else DROP
    return (
        (_SYN, Lookup((TAG,), CHECK_FLOODERS), Limit(FLOOD_CONNECTION_RATE, over=True), verdict),
        (_SYN, Limit(CONNECTION_RATE, over=True), verdict),
        # After a `goto`, a packet that the check refuses returns to the endpoint's chain.
        (Verdict("goto", hand_over(audited=audited).chain),),
    )


def flood_elements(endpoint_key: str, address: bytes) -> list[tuple[str, bytes]]:
    """Return the sets and the keys that limit a flooding address and its endpoint."""
    endpoint_tag = b"".join(tag(endpoint_key.replace("/", ".", 1)))
    return [(CHECK_FLOODING[version_of(address)], address), (CHECK_FLOODERS, endpoint_tag)]


def is_used(rules: Iterable[Rule]) -> bool:
    """Tell whether some rules hand packets to the shared chains."""
    return any(isinstance(rule[-1], Verdict) and rule[-1].chain in (ENFORCE, AUDIT) for rule in rules)


def queue_numbers(table: TableId) -> tuple[int, int]:
    """Return the queues for enforced and for audited connections. Each table has its own."""
    # A table with another name gets a pair between 10,000 and 59,999, so that two daemons can run at once.
    first = 5300 if table[1] == "dnsproxy" else 10_000 + 2 * (crc32(table[1].encode()) % 25_000)
    return first, first + 1


def uses_queue(settings: Settings) -> bool:
    """Tell whether the chains bring packets to a queue."""
    return settings.queue in ("nft", "xtables")


def sets(settings: Settings) -> NamedSets:
    """Return the sets that `chains` needs."""
    return {name: {} for name in (CHECK_FLOODERS, *(CHECK_SETS if uses_queue(settings) else ()))}


def chains(settings: Settings) -> dict[str, Chain]:
    """Return the shared chains. If the kernel has no queue, checked ports stay closed, except under audit."""
    if not uses_queue(settings):
        verdict = ACCEPT if settings.queue == "relay" else RETURN  # The relay of `exec` checks the names.
        return {ENFORCE: Chain(((verdict,),)), AUDIT: Chain(((ACCEPT,),))}
    return {
        **_verdict_chains(),
        **_hook_chains(settings),
        **_queue_chains(settings),
        **_cleaning_chains(settings),
    }


def _has(bit: int, *, on: bool = True) -> Mark:
    return Mark(bit, of="ct", on=on)


def _set(bit: int, *, on: bool = True) -> Mark:
    return Mark(bit, sets=True, of="ct", on=on)


def _goto(name: str) -> Verdict:
    return Verdict("goto", f"{ENFORCE}-{name}")


def _verdict_chains() -> dict[str, Chain]:
    """Return the chains that an endpoint's chain jumps to."""
    # Conntrack may give a new connection the entry of an old one from the same port, with its mark.
    # The SYN goes to the queue only if it has data (TCP Fast Open), which the daemon takes out.
    opening = _SYN, Match("tcp flags", "ack", differs=True), _set(ASKING), _set(PASSED, on=False)
    enforce = (
        (Match("ct state", "invalid,untracked"), DROP),
        (*opening, _set(AUDITED, on=False), _goto("data")),
        # If an audit ends during the check, the connection has not been held back, so it cannot pass here.
        (_has(AUDITED), _has(ASKING), RETURN),
        (_has(ASKING), ACCEPT),
        (_has(PASSED), ACCEPT),
    )
    audit = ((_set(AUDITED),), (*opening, _goto("data")), (ACCEPT,))
    return {ENFORCE: Chain(enforce), AUDIT: Chain(audit)}


def _hook_chains(settings: Settings) -> dict[str, Chain]:
    """Return the chains that select packets for the queue, each with one behind it that obeys the daemon."""
    arriving = [(Match("iifname", f'"{name}"'),) for name in settings.inside]
    leaving = [(Match("oifname", f'"{name}"'),) for name in settings.inside]
    # IPVS sends the translated packets of pods through the output hook, after we have seen them.
    senders = (Lookup((f"{ip} saddr",), LINKED[version]) for version, ip in _IP.items())
    from_pods = [(sender, ACCEPT) for sender in senders] if settings.ipvs else []
    found: dict[str, Chain] = {}
    if settings.inside:
        found |= _client_hooks("prerouting", arriving) | _server_hooks("postrouting", leaving)
        found[f"{ENFORCE}-forward"] = _forged_replies(arriving)
    if settings.judges_programs:
        found |= _client_hooks("output", [()], from_pods) | _server_hooks("input", [()])
    return found


def _forged_replies(scopes: Sequence[Rule]) -> Chain:
    """Return the chain that drops packets which a client sends in the name of its server.

    The chains of common.py let packets between two ports of a bridge pass, whoever has sent them. But those
    reach postrouting too, where one that acknowledges a lost hello would release its connection.
    """
    forged = Mark(UNROUTABLE), Match("ct direction", "reply")
    rules = tuple(
        (*forged, _has(bit), *scope, Verdict("goto", "dnsproxy/forged"))
        for bit in (ASKING, PASSED)
        for scope in scopes
    )
    return Chain(rules, hook=Hook("filter", "forward", _BEFORE_MANGLE))


def _cleaning_chains(settings: Settings) -> dict[str, Chain]:
    """Return the chains that take our bits out of a packet's mark, before a route or a qdisc looks at it.

    A VPN or a second uplink usually copies the connection's mark to each packet, and `ip rule fwmark 1`
    compares all 32 bits.
    """
    rules = (
        (_has(ASKING), Mark(ASKING, sets=True, on=False)),
        (_has(PASSED), Mark(PASSED, sets=True, on=False)),
        # An audited packet bypasses the queue while no daemon runs, and then keeps TRANSLATED.
        (_has(AUDITED), Mark(AUDITED | TRANSLATED, sets=True, on=False)),
    )
    # The kernel looks for a new route when a chain of the type "route" has changed the mark.
    kinds = {"prerouting": "filter", "postrouting": "filter"}
    if settings.judges_programs:
        kinds["output"] = "route"
    return {
        f"{ENFORCE}-{place}-marks": Chain(rules, hook=Hook(kind, place, _AFTER_ALL))
        for place, kind in kinds.items()
    }


def _client_hooks(place: str, scopes: Sequence[Rule], exempt: Iterable[Rule] = ()) -> dict[str, Chain]:
    """Return the two chains at a hook for the client's packets. Each of `scopes` selects an interface."""
    ours = Match("ct direction", "original"), _TCP
    selecting = (*exempt, *((_has(ASKING), *ours, *scope, _goto("client")) for scope in scopes))
    obeying = tuple((Mark(REFUSE), *ours, *scope, _goto("refused")) for scope in scopes)
    return _hooked(place, _BEFORE_DNAT, selecting, obeying)


def _server_hooks(place: str, scopes: Sequence[Rule]) -> dict[str, Chain]:
    """Return the two chains at a hook for the server's packets."""

    def rules_to(name: str) -> tuple[Rule, ...]:
        ours = Match("ct direction", "reply"), _TCP
        # A SYN-ACK is queued even with PASSED, which may be left from a former connection on this port.
        states: tuple[Rule, ...] = (_has(ASKING), *ours), (_has(PASSED), *ours, _SYN)
        return tuple((*state, *scope, _goto(name)) for state in states for scope in scopes)

    return _hooked(place, _AFTER_SNAT, rules_to("server"), rules_to("passed"))


def _hooked(
    place: str, priority: int, selecting: tuple[Rule, ...], obeying: tuple[Rule, ...]
) -> dict[str, Chain]:
    """Return a chain that selects packets for the queue, and one that obeys the daemon's verdict.

    A packet that comes back from a queue goes on with the next chain of the hook, not with the next rule.
    """
    return {
        f"{ENFORCE}-{place}": Chain(selecting, hook=Hook("filter", place, priority)),
        f"{ENFORCE}-{place}-verdict": Chain(obeying, hook=Hook("filter", place, priority + 1)),
    }


def _queue_chains(settings: Settings) -> dict[str, Chain]:
    """Return the chains between the hooks and the queue."""
    enforced, audited = queue_numbers(settings.table)
    by_xtables = settings.queue == "xtables"
    clear_verdict = Mark(VERDICT_BITS, sets=True, on=False)
    # Where an enforced connection would be dropped or reset, an audited one passes and is no longer read.
    stop_auditing: tuple[Statement, ...] = (
        _has(AUDITED),
        _set(PASSED, on=False),
        _set(ASKING, on=False),
        ACCEPT,
    )
    translated = () if settings.ipvs else (Match("ct status", "dnat"),)  # Conntrack does not show IPVS.
    rules: dict[str, tuple[Rule, ...]] = {
        "client": (
            (_SYN, Match("tcp flags", "ack", differs=True), ACCEPT),  # the endpoint's chain comes first
            (Match("tcp flags", "fin,rst,urg"), _goto("queue")),  # The daemon sees these even without data.
            (_goto("data"),),
        ),
        # The SYN-ACK tells where both streams begin.
        "server": ((clear_verdict,), (_SYN, _goto("queue")), (_has(PASSED), ACCEPT), (_goto("data"),)),
        "data": (*_without_data(), (_goto("queue"),)),
        "queue": (
            *_too_fast(),
            (*translated, Match("ct direction", "original"), Mark(TRANSLATED, sets=True)),
            (_has(AUDITED), Queue(audited, bypass=True, by_xtables=by_xtables)),
            (Queue(enforced, by_xtables=by_xtables),),
        ),
        "flood": (stop_auditing, (DROP,)),
        "refused": (
            # RECALL includes the bit of REFUSE, so its packets come here too.
            (Mark(RECALL), _has(ASKING), _set(PASSED, on=False), clear_verdict, ACCEPT),
            # Packets that waited in the queue while their connection passed are unknown to the daemon.
            (_has(ASKING, on=False), _has(PASSED), clear_verdict, ACCEPT),
            (_has(AUDITED), clear_verdict),
            stop_auditing,
            (_has(ASKING), RESET),
        ),
        "passed": (
            # A verdict on the former connection from this port may have come after the SYN.
            (_SYN, _set(ASKING), _set(PASSED, on=False), ACCEPT),
            (Mark(PASS_SERVER), _set(PASSED)),
            (Mark(PASS_BOTH), _set(ASKING, on=False)),
            (clear_verdict,),
        ),
    }
    return {f"{ENFORCE}-{name}": Chain(chain) for name, chain in rules.items()}


def _too_fast() -> Iterator[Rule]:
    """Yield the rules that keep the excess of a client from the queue."""
    for version, ip in _IP.items():
        family, client = Match("meta nfproto", f"ipv{version}"), f"ct original {ip} saddr"
        floods = family, Lookup((client,), CHECK_FLOODING[version])
        yield *floods, Meter(CHECK_FLOOD_RATES[version], client, FLOOD_RATE, FLOOD_RATE), _goto("flood")
        yield *floods, Limit(ALL_FLOODS_RATE, over=True), _goto("flood")
        yield family, Meter(CHECK_RATES[version], client, PACKET_RATE, PACKET_BURST), _goto("flood")


def _without_data() -> Iterator[Rule]:
    """Yield the rules that accept segments without data. nftables cannot subtract, so each size has one."""
    for words in _HEADER_WORDS:
        size = Match("tcp doff", str(words))
        # The length of IPv4 includes its header of 20 octets, while that of IPv6 counts only the payload.
        yield size, Match("ip length", str(20 + 4 * words)), ACCEPT
        yield size, Match("ip6 length", str(4 * words)), ACCEPT
