"""Answers whose CNAME leads to a name under `deny`.

Such an answer has the addresses of the denied name, so the client gets a denial instead. Only the answer
tells that, and the policy alone cannot. So the targets are remembered for `why`, `learn` and `allow`.

They have to last as long as the record of the name, or `learn` would offer it again. So they are a further
record of the endpoint in `seen`, which outlives a restart and follows the endpoint's clients. An entry there
has the target as its reason, or "" once an answer has shown that the name no longer leads to a denied one.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from dnsproxy.proxy.records.audit import aliases_key
from dnsproxy.rules.policy import Grants, Verdict
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.proxy.records.seen import Seen
    from dnsproxy.rules.policy import View


class DeniedTargets:
    """The denied target of each name that an endpoint has asked for, as of the last answer."""

    def __init__(self, seen: Seen) -> None:
        self._seen = seen

    def judge(
        self, view: View, name: bytes, verdict: Verdict, targets: Iterable[bytes], now: float
    ) -> Verdict | None:
        """Return the verdict that replaces that of a query, if a deny entry matches one of its targets."""
        denied = [target for target in targets if view.verdict(target).by_deny]
        # An enforced denial takes precedence over an audited one.
        target = min(denied, key=lambda target: view.verdict(target).audited, default=b"")
        if target or self._target_of(view, name):
            # The entries of an audit are kept longer, and so are their targets.
            is_audited = verdict.audited or bool(target and view.verdict(target).audited)
            reason = target.decode("latin-1")
            entry = Verdict(False, None, reason, Grants(), cnames=False, audited=is_audited, by_deny=True)
            self._seen.query(aliases_key(self._seen, view.endpoint.key), name, entry, now)
        return as_alias(verdict, target, view.verdict(target)) if target else None

    def verdict(self, view: View, name: bytes) -> Verdict:
        """Return the verdict for a name under the present rules, with what its last answer has told."""
        verdict = view.verdict(name)
        target = self._target_of(view, name) if view.denied_names else b""
        if not target or verdict.by_deny or not (denial := view.verdict(target)).by_deny:
            return verdict
        # A name that is refused itself must not appear to pass because its target is only audited.
        if denial.audited and not (verdict.allowed or verdict.audited):
            return verdict
        return as_alias(verdict, target, denial)

    def is_refused(self, view: View, name: bytes) -> bool:
        """Tell whether an enforced deny entry matches the target in the last answer for a name."""
        target = self._target_of(view, name) if view.denied_names else b""
        if not target:
            return False
        denial = view.verdict(target)
        return denial.by_deny and not denial.audited

    def _target_of(self, view: View, name: bytes) -> bytes:
        seen, endpoint = self._seen, view.endpoint
        entry = seen.entry_of(aliases_key(seen, endpoint.key), name)
        if entry is None and endpoint.origin:  # The machine may have asked before it was singled out.
            entry = seen.entry_of(aliases_key(seen, endpoint.origin), name)
        return entry.verdict.reason.encode("latin-1") if entry else b""


def as_alias(own: Verdict, target: bytes, denial: Verdict) -> Verdict:
    """Return what becomes of the `own` verdict of a name whose CNAME target has a `denial`."""
    reason = f"it is an alias of {names.to_text(target).removesuffix('.')}, which a deny entry matches"
    if denial.audited:  # the answer passes, and opens what it would without the entry
        return replace(denial, reason=reason, denied_target=target, grants=own.grants, cnames=own.cnames)
    return replace(denial, reason=reason, denied_target=target)
