"""Stops an `init` that would cut off an endpoint whose policy was written for the user's own firewall."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.install import installed, sets_setup
from dnsproxy.install.errors import ChoiceError
from dnsproxy.sources import inputs

if TYPE_CHECKING:
    from dnsproxy.install.installed import Installation
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.statements import Statement

TO_SETS_MODE: Final = "add `mode: sets` to its `spec`, and remove `resolve`"


def restricting_with_sets(policy: Policy, endpoint: Endpoint) -> list[Statement]:
    """Return the statements that fill the user's sets, and by which our firewall would restrict too."""
    found = []
    for statement in policy.selecting(endpoint):
        fills_sets = statement.sets or any(grant.sets for _, grant in statement.grants)
        if fills_sets and statement.default_deny:
            found.append(statement)
    return found


def lacks_sets_mode(statement: Statement) -> bool:
    """Tell whether a statement has the form in which the manual of 0.5.0 filled sets and refused nothing."""
    return (
        statement.refuses
        and bool(statement.allow_line)
        and any(dns.everything for dns in statement.dns_rules)
    )


def check(use: str, installation: Installation) -> None:
    """Raise ChoiceError if a use cannot be added to an installation without harm to what works there."""
    if reason := _conflict(use, installation):
        raise ChoiceError(f"nothing was written, because {reason}")


def _conflict(use: str, installation: Installation) -> str:
    if use in ("host", "unit") and sets_setup.is_set_up(installation.root):
        return (
            "`dnsproxy init sets` has left the programs of this machine to your own rules, and each firewall "
            "would block what only the other allows. Run `dnsproxy init sets --undo` first"
        )
    if use == "dyndns" or installation.has_use(use):
        return ""
    table, policy = installed.load(installation.root, installation.policies())
    affected = [table.host]
    if use in ("router", "docker"):
        affected = [each for each in table.endpoints if not (each.is_host or each.is_local)]
    for endpoint in affected:
        if not inputs.governs(installation.settings.firewall, endpoint):
            for statement in restricting_with_sets(policy, endpoint):
                if reason := _harm(use, endpoint, statement):
                    return reason
    if use == "sets" and (installation.settings.firewall.host or table.local):
        return (
            "the firewall of dnsproxy filters programs of this machine already, and each firewall would "
            "block what only the other allows. Take `init host`, `init unit` and `init user` back with --undo"
        )
    return ""


def _harm(use: str, endpoint: Endpoint, statement: Statement) -> str:
    """Return what a use would do to an endpoint with this statement, and the remedy; or ""."""
    policy = f"the policy in {statement.place.file}"
    if lacks_sets_mode(statement):
        if use == "unit":  # The host stays unfiltered, and its own rules block no service.
            return ""
        return (
            f"{policy} would then cut {endpoint.key} off from all but its names. If it should only fill your "
            f"sets, {TO_SETS_MODE}. Then run this again"
        )
    if statement.audit or (use == "sets" and set(statement.sets) >= sets_setup.SETS):
        return ""
    return (
        f"{policy} restricts {endpoint.key} through your own rules, and each firewall would block what only "
        "the other allows. Remove those rules and the policy's `set`, or give it `mode: sets` if it should "
        "restrict nothing. Then run this again"
    )
