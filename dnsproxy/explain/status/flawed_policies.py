"""Findings about the flaws of the policies in force (sources/flaws.py)."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Finding
from dnsproxy.sources import flaws

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.explain.daemon import Daemon

_SHOWN: Final = 5  # of one kind
_FIX_FILE: Final = "correct the file, and run `dnsproxy reload`"
_FIX_POLICY: Final = "correct the policy where it is written; if that is a file, then run `dnsproxy reload`"


def site_of(daemon: Daemon) -> flaws.Site:
    """Return what the daemon knows of this host. It reads no file."""
    local, upstreams = daemon.endpoints().host_addresses, daemon.plan.force.dns.upstreams
    return flaws.Site(daemon.files.config, local, upstreams, has_socket_unit=daemon.files.has_socket_unit)


def in_force(daemon: Daemon) -> list[flaws.Flaw]:
    """Return the flaws of the policies in force, whichever source they have."""
    # Of the sets `ep.*`, only the kernel can tell whether the user's rules admit by them.
    judgements = daemon.survey.own_rules.endpoints
    keys = {key for key, each in judgements.items() if any(spec.ours for spec in each.used_sets)}
    site = replace(site_of(daemon), read_by_rules=keys, admitted_by=daemon.survey.own_rules.admitted_by)
    loaded = daemon.files.loaded._replace(endpoints=daemon.endpoints(), policy=daemon.plan.policy)
    return flaws.of(site, loaded, is_in_force=True)


def findings(daemon: Daemon) -> Iterator[Finding]:
    """Yield a critical finding for each flaw."""
    counts: Counter[str] = Counter()
    for flaw in {each.problem: each for each in in_force(daemon)}.values():
        kind, problem = flaw.identity[0], flaw.problem
        counts[kind] += 1
        if counts[kind] > _SHOWN:
            continue
        if flaw.subject:
            yield Finding(flaw.code, "critical", flaw.subject, problem.message, _FIX_POLICY)
        else:
            fix = _FIX_FILE if problem.file in daemon.files.loaded.files else _FIX_POLICY
            if flaw.grants:
                commands = " && ".join(f"dnsproxy grants revoke {number}" for number in flaw.grants)
                fix = f"{commands}   # or {fix}"
            yield Finding(flaw.code, "critical", problem.file, str(problem), fix)
