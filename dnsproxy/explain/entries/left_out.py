"""The names and addresses that the user has unticked or removed in the dashboard.

Each stays in the policy file as a comment. The comment refuses nothing, but keeps `learn` from adding the
entry again, for which the record of the audit would still give a reason. MARK is a stored format.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.rules.entries import split_address
from dnsproxy.rules.pattern import is_sayable
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.policy import Policy

MARK: Final = "# left out: "


def marked(text: str, subjects: Iterable[str]) -> str:
    """Return the text of a policy file with a comment for each subject at its end."""
    subjects = dict.fromkeys(subjects)
    rest = unmarked(text, subjects).removesuffix("\n")
    return "\n".join([rest, *(MARK + subject for subject in subjects), ""])


def unmarked(text: str, subjects: Iterable[str]) -> str:
    """Return the text of a policy file without the comments of some subjects, which are allowed now."""
    comments = {MARK + subject for subject in subjects}
    return "\n".join(line for line in text.split("\n") if line.strip() not in comments)


def places(texts: Mapping[str, str], policy: Policy, endpoint: Endpoint) -> dict[str, str]:
    """Return the file of each subject that the policies of an endpoint leave out."""
    found = {}
    for file in sorted({statement.place.file for statement in policy.selecting(endpoint)}):
        for line in map(str.strip, texts.get(file, "").split("\n")):
            if line.startswith(MARK):
                found[line.removeprefix(MARK)] = file
    return found


def allowing_place(subject: str, policy: Policy, endpoint: Endpoint) -> str | None:
    """Return the file and line of a rule that lets an endpoint look a name up."""
    if not is_sayable(subject) or split_address(subject):
        return None
    verdict = policy.view(endpoint).verdict(names.from_text(subject))
    return verdict.rule.place if verdict.allowed and verdict.rule else None


def brought_back(
    texts: Mapping[str, str], before: Policy, after: Policy, endpoint: Endpoint
) -> Iterator[str]:
    """Yield a sentence for each name that was left out, and that a change allows, as by a pattern."""
    for subject, file in places(texts, before, endpoint).items():
        if allowing_place(subject, after, endpoint) and not allowing_place(subject, before, endpoint):
            yield f"this allows {subject}, which was left out in {file}"
