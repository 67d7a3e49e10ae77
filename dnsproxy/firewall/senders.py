"""The chains that note the control group of a reported packet of this host.

    the endpoint's chain ── within its limit ──> its reporting chain ──> dnsproxy/sender, and then the report

The report has the user only, and the socket of a refused connection is closed before the daemon could look
for it. So the kernel writes the control group down first. Allowed packets never come here.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.chains import RETURN, Chain, Log, Match, Update, Verdict
from dnsproxy.firewall.endpoint import IP, LOG_GROUP, PART
from dnsproxy.firewall.maps import SENDER_GROUPS, SENT_PACKETS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from dnsproxy.firewall.chains import Rule
    from dnsproxy.firewall.maps import NamedSets
    from dnsproxy.firewall.settings import Settings

CHAIN: Final = "dnsproxy/sender"

_DEEPEST: Final = 6  # level of a unit's control group; a usual service has 2, and a restricted one 4
_REPORT: Final = Log("{}", LOG_GROUP)
_THEN_REPORT: Final = Verdict("jump", PART + "report.{}")


def sets(settings: Settings) -> NamedSets:
    """Return the sets that take the notes."""
    if not settings.judges_programs:
        return {}
    return {name: {} for name in (SENDER_GROUPS, *SENT_PACKETS.values())}


def chains(settings: Settings) -> dict[str, Chain]:
    """Return the shared chain. A rule can load only a given level, so the deepest one that exists counts."""
    # `socket cgroupv2` needs Linux 5.13, which we require only with `firewall.host`, units or users.
    if not settings.judges_programs:
        return {}
    rules: list[Rule] = []
    ports = "th sport", "th dport"
    for level in range(_DEEPEST, 0, -1):
        group = f"socket cgroupv2 level {level}"
        for version, ip in IP.items():
            packet = Update(SENT_PACKETS[version], (f"{ip} daddr", *ports, "meta skuid", group))
            family = Match("meta nfproto", f"ipv{version}")
            rules.append((family, packet, Update(SENDER_GROUPS, ports, group), RETURN))
    return {CHAIN: Chain(tuple(rules))}


def with_notes(chain: Chain, parts: Mapping[str, Chain]) -> tuple[Chain, dict[str, Chain]]:
    """Return the chain and the parts of an endpoint, changed so that each report has a note before it.

    The kernel refuses them for an endpoint that forwarded packets can reach, because those have no socket.
    """
    reporting = Chain(((Verdict("jump", CHAIN),), (_REPORT,)), chain.endpoint)
    changed = {name: _reporting_by_jump(part) for name, part in parts.items()}
    return _reporting_by_jump(chain), {_THEN_REPORT.chain.format(chain.endpoint): reporting, **changed}


def _reporting_by_jump(chain: Chain) -> Chain:
    rules: list[Rule] = []
    for rule in chain.rules:
        if rule[-1] == _REPORT:
            rules.append((*rule[:-1], _THEN_REPORT))
        else:
            rules.append(rule)
    return chain._replace(rules=tuple(rules))
