"""Notes on references to CIDR groups that the cluster lacks. Such a rule allows or denies nothing."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem
from dnsproxy.kubernetes.agent.policies import Policies
from dnsproxy.kubernetes.agent.selectors import NAME, CidrGroups

if TYPE_CHECKING:
    from collections.abc import Container, Iterator

    from dnsproxy.kubernetes.agent.policies import Policy

_MISSING: Final = "missing-cidr-group"


class CheckedPolicies(Policies):
    """Policies whose notes follow the CIDR groups of the cluster."""

    def check_references(self, existing: Container[str]) -> None:
        """Bring the notes up to date with the names of the existing groups. No statement changes."""
        for policy in list(self):
            if policy.errors:
                continue
            others = (note for note in policy.notes if note.code != _MISSING)
            notes = *dict.fromkeys(self._missing(policy, existing)), *others
            if notes != policy.notes:
                self._enter(replace(policy, notes=notes))

    def _missing(self, policy: Policy, existing: Container[str]) -> Iterator[Problem]:
        for statement in policy.statements:
            for verb, accesses in (
                ("denies", statement.denials),
                ("allows", statement.opened + statement.checked),
            ):
                external = (
                    (access, group) for access in accesses for group in access.peers.groups if group.external
                )
                for access, group in external:
                    match self._groups.selections[group]:
                        # `cidrGroupRef` makes a selection with a single term, which has one name.
                        case CidrGroups(((key, _, (name,)),)) if key == NAME and name not in existing:
                            message = f"the CIDR group {name} does not exist, so it {verb} nothing: create it"
                            yield Problem(access.rule.file, 0, 0, access.rule.path, message, _MISSING)
