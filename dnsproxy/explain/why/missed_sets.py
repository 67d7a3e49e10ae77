"""Why an address of a name is in no set, although a policy with `mode: sets` has the name.

Nothing refuses such traffic, so only `why` can show that it takes the usual route.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from dnsproxy.explain.entries.proposal import Proposal, lasting_range
from dnsproxy.explain.why.facts import MissedSet
from dnsproxy.rules.compiled import version_of
from dnsproxy.rules.policy import Grants
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.namemanager.plan import Place, Plan
    from dnsproxy.rules.grants import Grant
    from dnsproxy.rules.statements import Statement


def find(
    plan: Plan, place: Place, grants: Grants, name: str, candidates: Iterable[bytes]
) -> MissedSet | None:
    """Return the first of some addresses of a name that none of its sets gets, with the reason."""
    filling = tuple(grant for grant in grants.grants if grant.only_sets)
    if not filling:
        return None
    only_filling, rule = Grants(filling, is_own_name=grants.is_own_name), filling[0].rule
    statements = plan.policy.selecting(place.view.endpoint)
    statement = next(each for each in statements if each.title == rule.policy)
    for address in candidates:
        text, version = addresses.to_text(address), version_of(address)
        if not place.slots(only_filling, version):
            advice = (
                f"# add a set for IPv{version} to `set` in {statement.place.file}, and use it in your rules"
            )
            return MissedSet(text, f"no set takes its IPv{version} address {text}", advice)
        if not plan.permits(only_filling, address):
            problem = f"its address {text} is in no set, because that address is not public"
            if addresses.is_own(address):
                return MissedSet(text, problem, "# such an address stays on the client or its link")
            return MissedSet(text, problem, _entry_with_cidrs(name, text, filling[0], statement))
    return None


def _entry_with_cidrs(name: str, address: str, grant: Grant, statement: Statement) -> str:
    """Return advice for an entry that permits a private address, and fills the same sets as `grant`."""
    own_sets = [text for text in grant.sets if text not in statement.sets]
    fields = (("set", json.dumps(own_sets)),) if own_sets else ()
    proposal = Proposal(subject=name, cidrs=(lasting_range(address),), other_fields=fields)
    advice = f"- {proposal.as_entry()}   # under `allow` in {statement.place.file}"
    if grant.rule.is_listed:
        advice += "; for all names of the list, give `cidrs` to the entry that names it"
    return advice
