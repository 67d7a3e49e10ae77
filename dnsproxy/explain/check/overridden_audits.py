"""Notes on the policies in audit mode that audit nothing, because a file around their clients is enforced."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from dnsproxy.explain.entries.homes import is_restricted_by_place, is_saved_file

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.errors import Problem
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.statements import Statement


def notes(policy: Policy, endpoints: Iterable[Endpoint]) -> Iterator[Problem]:
    """Yield a note for each endpoint that was given a policy in audit mode, and stays restricted."""
    for endpoint in endpoints:
        statements = list(policy.selecting(endpoint))
        audit = next((each for each in statements if _is_own_audit(each, endpoint)), None)
        if audit and policy.selection(endpoint).is_enforced and is_restricted_by_place(policy, endpoint):
            enforced = next(each for each in statements if each.enforces)
            message = (
                f"`mode: audit` starts no audit, because {enforced.place.file} restricts {endpoint.key} too. "
                f"To learn what it needs, run `dnsproxy audit {endpoint.key}`, let it work, and run "
                f"`dnsproxy learn {endpoint.key}`"
            )
            yield replace(audit.place, message=message)


def _is_own_audit(statement: Statement, endpoint: Endpoint) -> bool:
    """Tell whether the user has written a policy in audit mode for just this file or Endpoint."""
    # Saved policies are in audit mode so that they restrict nobody.
    is_saved = bool(statement.named_clients) or is_saved_file(statement.place.file)
    if endpoint.machine or is_saved or not (statement.audit and statement.default_deny):
        return False
    if statement.clients:
        return statement.name == endpoint.short_file
    return not endpoint.short_file and statement.one_label() is not None
