"""Answers whose CNAME leads to a name under `deny`.

Such an answer has the addresses of the denied name, so the client gets a denial instead. Only the answer
tells that, and the policy alone cannot. So the targets are remembered for `why`, `learn` and `allow`.
"""

from __future__ import annotations

from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING

from dnsproxy.cache.aliases import Alias, Aliases
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.rules.policy import Verdict, View


class DeniedTargets:
    """The denied target of each name that an endpoint has asked for, as of the last answer."""

    def __init__(self) -> None:
        self._targets = Aliases()  # by the name in the query; the `owner` is its target

    def judge(self, view: View, name: bytes, verdict: Verdict, targets: Iterable[bytes]) -> Verdict | None:
        """Return the verdict that replaces that of a query, if a deny entry matches one of its targets."""
        key = view.endpoint.key
        denied = [target for target in targets if view.verdict(target).by_deny]
        # An enforced denial takes precedence over an audited one.
        target = min(denied, key=lambda target: view.verdict(target).audited, default=None)
        if target is None:
            if self._targets.find(key, name, 0.0):
                self._targets.add(Alias(key, name, -inf, b""))  # An expired entry replaces the old target.
            return None
        self._targets.add(Alias(key, name, inf, target))
        return as_alias(verdict, target, view.verdict(target))

    def verdict(self, view: View, name: bytes) -> Verdict:
        """Return the verdict for a name under the present rules, with what its last answer has told."""
        verdict = view.verdict(name)
        known = self._targets.find(view.endpoint.key, name, 0.0) if view.denied_names else None
        if known is None or verdict.by_deny or not (denial := view.verdict(known.owner)).by_deny:
            return verdict
        # A name that is refused itself must not appear to pass because its target is only audited.
        if denial.audited and not (verdict.allowed or verdict.audited):
            return verdict
        return as_alias(verdict, known.owner, denial)

    def forget(self, endpoint: str) -> None:
        """Drop the names of an endpoint that was removed."""
        self._targets.forget(endpoint)


def as_alias(own: Verdict, target: bytes, denial: Verdict) -> Verdict:
    """Return what becomes of the `own` verdict of a name whose CNAME target has a `denial`."""
    reason = f"it is an alias of {names.to_text(target).removesuffix('.')}, which a deny entry matches"
    if denial.audited:  # the answer passes, and opens what it would without the entry
        return replace(denial, reason=reason, denied_target=target, grants=own.grants, cnames=own.cnames)
    return replace(denial, reason=reason, denied_target=target)
