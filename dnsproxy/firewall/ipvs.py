"""The rules that judge a pod's packets after IPVS has chosen their backend (kube-proxy's IPVS mode).

Every address of a Service is local there, and IPVS translates it on input, after our usual chain. So that
chain only checks the sender of a pod's packet, and the verdict comes later, at one of two places:

    input ──> dnsproxy/clients ──> IPVS ─┬─> dnsproxy/ipvs-input    for this host, translated or not
                                         └─> dnsproxy/ipvs-output   for a backend elsewhere

Both know such a packet by its source address alone. A mark would not do, because network plugins overwrite
marks in between. The endpoint's chain then sees the backend in the packet, and the Service in conntrack, as
it does behind DNAT.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.chains import ACCEPT, Chain, Hook, Lookup, Match, Verdict
from dnsproxy.firewall.endpoint import IP
from dnsproxy.firewall.maps import CLIENTS, LINKED

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.firewall.chains import Rule
    from dnsproxy.firewall.settings import Settings

VERDICT: Final = "dnsproxy/ipvs"
_LOCAL: Final = "dnsproxy/ipvs-local"
_AFTER_IPVS, _BEFORE_MANGLE = 101, -160  # priorities; IPVS has 99 on input


def _from_pods(*rule: Match | Verdict) -> tuple[Rule, ...]:
    return tuple((Lookup((f"{ip} saddr",), LINKED[version]), *rule) for version, ip in IP.items())


def postponed(settings: Settings) -> tuple[Rule, ...]:
    """Return the rules that let a pod's packet go on to IPVS without a verdict."""
    return _from_pods(Match("fib daddr type", "local"), ACCEPT) if settings.ipvs else ()


def not_from_host(settings: Settings) -> tuple[Rule, ...]:
    """Return the rules that keep the host's own policy from the packets that IPVS sends on for pods."""
    return _from_pods(ACCEPT) if settings.ipvs else ()


def may_be_translated(settings: Settings) -> tuple[Match, ...]:
    """Return the matches for the two places behind IPVS, where conntrack does not tell of a translation."""
    # On output, a packet has no incoming interface. On input, its destination is local.
    return (Match("iif", "0"), Match("fib daddr type", "local")) if settings.ipvs else ()


def chains(
    settings: Settings, for_everybody: Iterable[Rule], before_verdict: Iterable[Rule]
) -> dict[str, Chain]:
    """Return the chains behind IPVS. `for_everybody` accepts what every client may use of this host."""
    if not settings.ipvs:
        return {}
    to_verdict = Verdict("goto", VERDICT)
    senders = ((Lookup((f"{ip} saddr",), CLIENTS[version], verdicts=True),) for version, ip in IP.items())
    return {
        "dnsproxy/ipvs-input": Chain(
            _from_pods(Verdict("goto", _LOCAL)), hook=Hook("filter", "input", _AFTER_IPVS)
        ),
        "dnsproxy/ipvs-output": Chain(_from_pods(to_verdict), hook=Hook("filter", "output", _BEFORE_MANGLE)),
        _LOCAL: Chain((*for_everybody, (to_verdict,))),
        VERDICT: Chain((*before_verdict, *senders)),
    }
