"""The advice for names that the daemon itself needs, when the host's policy has refused them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from dnsproxy.explain.entries import homes
from dnsproxy.rules.default_sets import default_sets
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.explain.daemon import Daemon

RECENT: Final = 3600.0  # seconds; a resolver in between may repeat a refusal from its cache


def explain_denial(state: Daemon, urls: Iterable[str]) -> str:
    """Return which entries the host's policy lacks for these URLs, or "" if it has refused none of them."""
    host = state.endpoints().host
    view = state.plan.policy.view(host)
    # On most hosts the daemon's lookups pass by the policy, so a verdict alone would blame it wrongly.
    refusals = state.exchange.seen.names(host.key, since=state.clock() - RECENT)
    refused = {names.to_text(each.name).removesuffix("."): each.name for each in refusals if not each.audited}
    entries = {}
    for url in urls:
        try:
            parts = urlsplit(url)
            name, port = parts.hostname or "", parts.port
        except ValueError:  # No lookup was made for a malformed URL.
            continue
        if name not in refused:
            continue
        verdict = view.verdict(refused[name])
        if verdict.allowed or verdict.audited:
            continue
        if verdict.by_deny:
            return f"a deny entry of this host's policy matches {name}: see `dnsproxy why {name} -e host`"
        if port is None:
            port = 443 if parts.scheme == "https" else 80
        entries[name] = f'`- "{name}:{port}/TCP"`'
    if not entries:
        return ""
    place = "a policy of the endpoint host"
    if remark := default_sets(state.plan.policy, host).remark:
        place = f"{homes.policy_of(state.plan.policy, host)}; {remark}"
    return (
        f"this host's policy does not allow {', '.join(entries)}: add {' and '.join(entries.values())} "
        f"under `allow` in {place}"
    )
