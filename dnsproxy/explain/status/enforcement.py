"""Whether the proxy is enforcing. `status`, /readyz, systemd, the log, `why` and the API all ask here."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from dnsproxy.sources import inputs
from dnsproxy.util.words import counted

if TYPE_CHECKING:
    from dnsproxy.config import FirewallSection
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.rules.endpoints import Endpoint

# "unfiltered": a policy restricts the endpoint, but its packets do not pass the daemon's firewall.
EndpointMode: TypeAlias = Literal["enforced", "audited", "free", "unfiltered"]

NOT_VERIFIED: Final = "the sets have not been verified yet"
SWITCHED_OFF: Final = "all restrictions are switched off until `dnsproxy firewall on`"
_GAPS_SHOWN: Final = 3


class Mode(StrEnum):
    """What the kernel does with a forbidden packet. Scripts read the values."""

    STARTING = "starting"
    NOT_ENFORCING = "not enforcing"
    ENFORCING = "enforcing"
    AUDITING = "auditing"  # The firewall was read back, and lets endpoints in audit mode pass.
    SETS_ONLY = "sets only"  # Other programs have the rules.
    ONLY_SHOWN = "shown, not enforced"  # The sets are printed, and the kernel has none.


SOUND: Final = (Mode.ENFORCING, Mode.AUDITING, Mode.SETS_ONLY, Mode.ONLY_SHOWN)


@dataclass(frozen=True, slots=True)
class Enforcement:
    """The mode, and what is wrong. A sound mode can have a `problem` too, such as a slow repair.

    `gaps` are the ways around a firewall that is otherwise in place.
    """

    mode: Mode
    problem: str | None = None
    gaps: tuple[str, ...] = ()

    @property
    def failure(self) -> str:
        """Why the kernel does not do what the settings ask for, or "" if it does."""
        if self.mode in SOUND:
            return ""
        return self.problem or NOT_VERIFIED


def enforcement(daemon: Daemon, *, endpoint_gaps: bool = True, outsiders: bool = True) -> Enforcement:
    """Return whether the running proxy enforces the policies, and what is wrong if not.

    `outsiders=False` ignores restricted devices behind an interface that `firewall.inside` lacks, and
    endpoints that the user's own rules leave open. `endpoint_gaps=False` ignores these too, and also every
    other way around the firewall that only one endpoint has.
    """
    firewall = _of_firewall(daemon, endpoint_gaps=endpoint_gaps)
    if not (endpoint_gaps and outsiders):
        return firewall
    if daemon.survey.outsiders and firewall.mode in SOUND:
        who = counted(len(daemon.survey.outsiders), "restricted endpoint is", "restricted endpoints are")
        return Enforcement(Mode.NOT_ENFORCING, f"{who} outside the firewall")
    # The other modes stay, because they do not claim that every forbidden packet is refused.
    if firewall.mode is Mode.ENFORCING and (keys := daemon.survey.left_open):
        who = keys[0] if len(keys) == 1 else f"{len(keys)} endpoints"
        return Enforcement(Mode.NOT_ENFORCING, f"your firewall rules do not restrict {who}")
    return firewall


def _of_firewall(daemon: Daemon, *, endpoint_gaps: bool) -> Enforcement:
    """Judge what happens to the packets that reach the firewall."""
    status = daemon.manager.status()
    mode, problem = Mode(status["state"]), status["problem"]
    if mode is Mode.SETS_ONLY and not daemon.sets.enforces:
        return Enforcement(Mode.ONLY_SHOWN, problem)
    if mode in (Mode.ENFORCING, Mode.SETS_ONLY) and daemon.plan.force.switched_off:
        return Enforcement(Mode.NOT_ENFORCING, SWITCHED_OFF)
    if mode is not Mode.ENFORCING:
        return Enforcement(mode, problem)

    # The manager knows that the kernel has the rules. Whether they refuse anything is up to the policies.
    policy, gaps = daemon.plan.policy, daemon.plan.force.gaps
    if gaps and not endpoint_gaps:
        ignored = set(policy.caveats(daemon.endpoints().endpoints, gaps=True))
        ignored.update(daemon.rulebook.machines.found.gaps.values())
        gaps = tuple(gap for gap in gaps if gap not in ignored)
    if gaps:
        return Enforcement(Mode.NOT_ENFORCING, "; ".join(gaps[:_GAPS_SHOWN]), gaps)
    if policy.audits:
        return Enforcement(Mode.AUDITING, problem)
    return Enforcement(Mode.ENFORCING, problem)


def endpoint_mode(daemon: Daemon, firewall: FirewallSection, endpoint: Endpoint) -> EndpointMode:
    """Return what the policies do to an endpoint while the firewall is in place."""
    selection = daemon.plan.policy.selection(endpoint)
    if selection.only_records:
        return "audited"
    if not (selection.restricted or selection.refuses_names or selection.connections.denied):
        return "free"
    if endpoint.key in daemon.survey.outsiders or not is_filtered(firewall, endpoint):
        return "unfiltered"
    return "enforced"


def is_filtered(firewall: FirewallSection, endpoint: Endpoint) -> bool:
    """Tell whether the packets of an endpoint pass the daemon's own firewall."""
    if endpoint.caveat is not None and endpoint.caveat.gap:
        return False
    return inputs.governs(firewall, endpoint)
