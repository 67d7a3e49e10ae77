"""The form of the daemon's verdict on itself: a headline, and a list of findings.

admin/finders.py collects the findings. Commands import this module too, so it has to stay light.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from dnsproxy.errors import Finding
from dnsproxy.util.words import counted

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

Tone: TypeAlias = Literal["good", "calm", "warn", "bad"]

FIREWALL: Final = "firewall"  # the subject of the findings that the headline tells of
OPEN, CLOSED, UPSTREAM, NO_DNS = "rules-open", "rules-closed", "rules-block-upstream", "rules-block-dns"
PORTS: Final = "rules-ports"
FAULTS_OF_OWN_RULES: Final = OPEN, CLOSED, UPSTREAM, NO_DNS, PORTS
# The fix for clients whose traffic does not pass this host. `doctor` recognises them by it,
# because each of its three codes is also used for clients that this host does route.
ROUTE_THEM: Final = (
    "to block connections too, run dnsproxy on the clients' router or node, or make this host their router"
)
_TONES: Final[dict[str, Tone]] = {
    "enforcing": "good",
    "sets only": "calm",
    "auditing": "warn",
    "nothing restricted": "warn",
    "shown, not enforced": "warn",
}
# The codes of the findings that `learn` repeats, because its record is incomplete.
BYPASSED: Final = "proxy-bypassed"
UNRECORDED: Final = "connections-unrecorded"


def failing_record(problem: str) -> Finding:
    """Return the finding for a DynDNS record. Without a proxy, `doctor` makes it itself."""
    fix = "follow the steps in the message, or run `dnsproxy domains show` with the record's name"
    return Finding("dyndns-failing", "error", "dyndns", f"DynDNS: {problem}", fix)


def adds_to_headline(finding: Finding) -> bool:
    """Tell whether a finding has to be shown beside the headline. The dashboard repeats this rule."""
    # "Sets only" is also the state of a sound set-up, so it does not show that something fails, nor why.
    is_left_open = (finding.code, finding.severity) == ("sets-unused", "critical")
    return finding.subject != FIREWALL or is_left_open


@dataclass(frozen=True)
class Headline:
    """The state in a word and in a sentence. The `tone` is `bad` exactly if a finding is critical."""

    word: str
    meaning: str
    tone: Tone


def headline(
    state: str, meaning: str, modes: Mapping[str, int] | None, findings: Sequence[Finding]
) -> Headline:
    """Return the headline. Scripts look for its word, so that differs from `state` only where it must.

    `modes` counts the endpoints, as in /v1/status. Without it, the state and its meaning are kept.
    """
    word = state
    if modes and state == "enforcing" and not (modes["enforced"] or modes["unfiltered"]):
        if modes["strangers-blocked"]:
            meaning = "only clients without an Endpoint are blocked; no policy restricts an endpoint"
        else:
            word = "nothing restricted"
            meaning = "the firewall is in place, but no policy restricts an endpoint"
    if modes and state == "auditing" and modes["enforced"]:
        audited = counted(modes["audited"], "endpoint is", "endpoints are")
        enforced = counted(modes["enforced"], "is", "are")
        _, separator, about_own_rules = meaning.partition("; ")  # Keep the part on the user's rules.
        meaning = f"{audited} audited, and {enforced} enforced{separator}{about_own_rules}"
    if modes and state == "sets only" and modes["audited"]:
        meaning += f"; {counted(modes['audited'], 'endpoint is', 'endpoints are')} in audit mode"

    severities = {finding.severity for finding in findings}
    tone = _TONES.get(word, "bad")
    if "critical" in severities:
        tone = "bad"
    elif tone == "good" and ("error" in severities or (modes and not modes["enforced"])):
        tone = "warn"  # The firewall works, but another part fails, or no endpoint is enforced.
    if tone in ("good", "calm") and any(finding.code in FAULTS_OF_OWN_RULES for finding in findings):
        tone = "warn"
    return Headline(word, meaning, tone)
