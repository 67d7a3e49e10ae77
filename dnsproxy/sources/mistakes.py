"""The judge of an edit of the policies. A reload, `check`, `diff` and the Python API all ask it.

An edit is a *mistake*, which not even a reload confirms, in three cases:

    ads.json has become {"error": "rate limit"}    it drops a file that is in force
    tv.yaml has gained `deny: [ads.txt]`           it adds a flaw (flaws.py)
    a selector has become `app: vt`                it makes a policy miss its clients

A start takes the same three steps, but refuses file by file (daemon/last_rules.py).
"""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from pathlib import PurePath
from typing import TYPE_CHECKING

from dnsproxy.rules.clients import as_text
from dnsproxy.rules.endpoints import CLIENT_LABEL
from dnsproxy.sources import flaws
from dnsproxy.sources.files import is_enforced

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.errors import Problem
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.statements import Statement
    from dnsproxy.sources.files import Beside, Loaded


def mistakes_of_edit(
    site: flaws.Site, before: Loaded, after: Loaded, former_site: flaws.Site | None = None
) -> list[Problem]:
    """Return the errors for which an edit is refused. It has a `former_site` if it changes the settings."""
    errors = dropped(before, after.left_out)
    if errors or (after.policy is before.policy and former_site is None):
        return errors
    return flaws.added(site, before, after, former_site) or missed_clients(before, after, site.beside_others)


def may_depend_on_former(after: Loaded) -> bool:
    """Tell whether documents without a flaw can be a mistake. Their former version takes time to load."""
    return bool(after.left_out) or _may_miss_clients(after)


def dropped(before: Loaded, left_out: Iterable[Problem]) -> list[Problem]:
    """Return those of the reasons for leaving out a file that are about one in force.

    An optional file in which no policy can be recognised is usually skipped. But it may have been damaged.
    """
    in_force = {statement.place.file for statement in before.policy.statements}
    in_force.update(endpoint.file for endpoint in before.endpoints.endpoints)
    advice = "Its former version is in force: restore the file, or delete it to remove its policies"
    return [replace(each, message=f"{each.message}. {advice}") for each in left_out if each.file in in_force]


def missed_clients(before: Loaded, after: Loaded, beside_others: Beside) -> list[Problem]:
    """Return the errors of an edit that makes a policy miss its clients."""
    if not _may_miss_clients(after):  # Then the slow combination with the other sources is not needed.
        return []
    before, after = beside_others(before), beside_others(after)
    return _mistyped(before, after) or _lost_by_parting(before, after)


def _may_miss_clients(loaded: Loaded) -> bool:
    return any(each.named_clients for each in loaded.policy.statements) or bool(_selecting_nobody(loaded))


def _name(file: str) -> str:
    """Return the name of a file without its folder, since `diff` reads the edit from another one."""
    return PurePath(file).name


def _lost_by_parting(before: Loaded, after: Loaded) -> list[Problem]:
    """Return an error for each client that an edit frees from a policy that names others of its file."""
    # A policy is known by the clients that it names, since whoever changes these means to change who has it.
    naming = {each.named_clients: each for each in after.policy.statements if each.named_clients}
    if not naming:
        return []
    errors: list[Problem] = []
    for former in before.endpoints.endpoints:
        if not former.short_file:
            continue
        named = (each.named_clients for each in before.policy.selecting(former) if each.refuses)
        for statement in filter(None, map(naming.get, named)):
            errors += _losses(statement, former, after)
    return errors


def _losses(statement: Statement, former: Endpoint, after: Loaded) -> Iterator[Problem]:
    """Yield an error for each client of a former endpoint that would miss a statement."""
    for client in former.written_clients:
        heir = after.endpoints.claims.get(client)
        if heir is None or not statement.refuses:
            continue
        selecting = after.policy.selecting(heir)
        # Allowed names only add up, so a list of them is no loss while another one is enforced.
        is_needed = statement.denials or statement.denied_names or not is_enforced(after.policy, heir)
        # The heir may have a copy of the statement, with only its restrictions.
        if not is_needed or any(each.place == statement.place for each in selecting):
            continue
        # A client that has none of these files any more was moved away from the others on purpose.
        shared_files = {_name(each.file) for each in (former, *after.policy.selected_by(statement))}
        if any(each.clients and _name(each.place.file) in shared_files for each in selecting):
            message = (
                f"{as_text(client)} would lose this policy, which it has as a part of {former.key}: add it "
                f"to the values of {CLIENT_LABEL}, or give it an enforced policy of its own"
            )
            yield replace(statement.place, message=message)


def _selecting_nobody(loaded: Loaded) -> list[Statement]:
    """Return the statements that would restrict an endpoint, but select none."""
    in_use = {each for endpoint in loaded.endpoints.endpoints for each in loaded.policy.selecting(endpoint)}
    return [each for each in loaded.policy.statements if each.default_deny and each not in in_use]


def _newly_unused(before: Loaded, after: Loaded) -> list[Statement]:
    """Return the statements that select nobody after an edit, unless they were like that before."""
    unused_before = [(each.title, each.requirements) for each in _selecting_nobody(before)]
    return [each for each in _selecting_nobody(after) if (each.title, each.requirements) not in unused_before]


def _mistyped(before: Loaded, after: Loaded) -> list[Problem]:
    """Return an error for each policy that selects nobody after an edit, if that frees one of its clients.

    Nobody writes such a policy on purpose, so the selector or a label has a typo.
    """
    unused = _newly_unused(before, after)
    if not unused:
        return []
    former_titles = {statement.title for statement in before.policy.statements}
    errors: dict[Statement, Problem] = {}
    for endpoint in _freed_by_edit(before, after):
        enforced = [former for former in before.policy.selecting(endpoint) if former.enforces]
        for former, statement in product(enforced, unused):
            # The typo may be in the namespace, which is a part of the title.
            is_in_same_file = _name(statement.place.file) == _name(former.place.file)
            is_renamed = is_in_same_file and statement.title not in former_titles
            if statement.title == former.title or is_renamed:
                message = (
                    f"selects no endpoint any more, which would allow all traffic of {endpoint.key}: correct "
                    "the selector or the endpoint's labels, or delete the policy"
                )
                errors.setdefault(statement, replace(statement.place, message=message))
    return list(errors.values())


def _freed_by_edit(before: Loaded, after: Loaded) -> Iterator[Endpoint]:
    """Yield the enforced endpoints that an edit would free without deleting them."""
    owners = {claim: endpoint for endpoint in after.endpoints.endpoints for claim in endpoint.claims}
    for endpoint in before.endpoints.endpoints:
        # A renamed endpoint is a new one with a former address. The host outlives its deleted document.
        heirs = (owners[claim] for claim in endpoint.claims if claim in owners)
        successors = (
            each for each in heirs if each.key == endpoint.key or each.key not in before.endpoints.claims
        )
        remaining = (each for each in successors if each.declared or not endpoint.declared)
        is_free = any(not is_enforced(after.policy, each) for each in remaining)
        if is_free and is_enforced(before.policy, endpoint):
            yield endpoint
