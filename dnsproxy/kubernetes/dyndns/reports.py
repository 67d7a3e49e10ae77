"""The status of an object, with its Ready condition."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.dyndns.plan import Phase
from dnsproxy.dyndns.status import DomainStatus, RecordView, status

if TYPE_CHECKING:
    from dnsproxy.dyndns.plan import Clock
    from dnsproxy.kubernetes.api.client import Json
    from dnsproxy.kubernetes.dyndns.objects import DomainObject


class Report(NamedTuple):
    """A status, and the reason and message of its condition."""

    status: DomainStatus
    reason: str
    message: str

    def patch(self, item: DomainObject) -> Json:
        """Return the merge patch for the status of an object."""
        ready = str(bool(self.status.last_result))
        since = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        for before in item.status.get("conditions", ()):
            if (before.get("type"), before.get("status")) == ("Ready", ready):
                since = before.get("lastTransitionTime", since)
        condition = {
            "type": "Ready",
            "status": ready,
            "reason": self.reason,
            "message": self.message,
            "lastTransitionTime": since,
            "observedGeneration": item.generation,
        }
        fields = self.status.model_dump(by_alias=True) | {"conditions": [condition]}
        if self.status.last_loop:
            fields["lastLoop"] = _whole_seconds(self.status.last_loop)
        return {"metadata": {"uid": item.reference.uid}, "status": fields}


def of_record(view: RecordView, clock: Clock) -> Report:
    """Return the report after a pass."""
    shown = status(view, clock)
    message = shown.message or ""
    if view.phase is Phase.SPACED and shown.next_run:
        message = (
            f"the update is delayed by the rate limit; the next check is at {_whole_seconds(shown.next_run)}"
        )
    return Report(shown, view.phase.value.title().replace("-", ""), message)


def of_rejected(item: DomainObject) -> Report:
    """Return the report for an object that has an error, or whose host belongs to another."""
    phase, reason, message = "invalid", "ConfigInvalid", item.error
    if item.domain is not None:
        phase, reason = "conflict", "Conflict"
        message = (
            f"another Domain manages {item.domain.hostname}: delete one (see `kubectl get domains -A`). "
            "One Domain can update both addresses, with `families: [ipv4, ipv6]`"
        )
    fields = {"lastResult": False, "phase": phase, "message": message, "observedGeneration": item.generation}
    return Report(DomainStatus.model_validate(fields), reason, message)


def _whole_seconds(time: str) -> str:
    return time.partition(".")[0] + "Z"
