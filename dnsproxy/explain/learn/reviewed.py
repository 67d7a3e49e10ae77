"""The policy that a review in the dashboard writes: the ticked entries of `learn`, for one endpoint alone."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from dnsproxy.explain.entries import homes, left_out
from dnsproxy.explain.entries.saving import Change
from dnsproxy.util.yaml import yamledit

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence
    from pathlib import Path

    from dnsproxy.explain.entries.proposal import Proposal
    from dnsproxy.rules.endpoints import Endpoint


@dataclass(frozen=True, slots=True)
class Review:
    """The entries on offer, each with its reason, and the text that their file had at that time."""

    endpoint: Endpoint
    entries: Sequence[tuple[Proposal, str]]
    sets: Sequence[str]
    path: Path
    before: str | None
    unticked: Container[str]  # the subjects that the user has left out before, and those without evidence
    numerous: Container[str]  # those of them that `learn` would not add anyway, since they are so many
    allowed_at: Mapping[str, str | None]  # for each subject, the rule that allows its name already
    is_timed: bool = False  # The entries are from a timed audit, and not from audit mode.

    def change(self, ticked: Container[int]) -> Change:
        """Return the change that enforces the entries with these numbers. The others become comments."""
        chosen, omitted = [], []
        for number, (proposal, reason) in enumerate(self.entries):
            if number in ticked:
                chosen.append((proposal, reason))
            elif proposal.subject not in self.numerous:
                omitted.append(proposal.subject)
        is_pod = homes.home_of(self.endpoint) is homes.Home.CLUSTER
        head = (
            "" if is_pod else homes.allowed_head(self.endpoint, audit=False, sets=self.sets, kind="reviewed")
        )
        text = homes.as_learned_policy(self.endpoint, chosen, self.path, head=head, sets=self.sets)
        if self.before is not None:  # The user may have gone back to audit mode since the last review.
            text = yamledit.set_word(text, -1, homes.MODE_PATH, "enforce")
        return Change(self.path, self.before, left_out.marked(text, omitted))
