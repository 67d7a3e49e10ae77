"""Holds back the edits of files that may be half written, and applies all others.

A half-written file may be valid: cut off between two documents, it only has fewer of them. So a changed file
alone cannot free a client. Somebody has to ask for the reload, or remove the file. Until then the file is
*held*: it keeps its former documents, and only those with new names and addresses are added.

    cameras.yaml has lost the policy of `door`      held, so `door` stays restricted
    tv.yaml has a further client                    applied

A held file applies to the clients of both its versions (documents/both_versions.py), so a device that has
replaced another is restricted at once. Holding therefore frees nobody, and a start holds the same files as a
running daemon.
"""

from __future__ import annotations

import os
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import DocumentError, Problem, distinct
from dnsproxy.rules.clients import as_text
from dnsproxy.sources.files import is_enforced, with_former_files
from dnsproxy.sources.mistakes import missed_clients

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from dnsproxy.config import Config
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.sources.files import Beside, Loaded

HELD_EDIT: Final = "held"  # the code of the problem that says why a file is held
_ADVICE: Final = "To apply the change, run: dnsproxy reload"


class Suspicion(NamedTuple):
    """A sign of an accident, with the files to hold against it. The first one is the most likely cause."""

    problem: Problem
    files: list[str]


def suspicions(before: Loaded, after: Loaded) -> list[Suspicion]:
    """Return one for each restricted client that would be free though its file is still there."""
    found: dict[str, Suspicion] = {}
    freed = list(_freed(before, after))
    homes = _homes(after) if freed else {}
    for endpoint, owner in freed:
        policy_files = [each.place.file for each in before.policy.selecting(endpoint) if each.default_deny]
        if after.policy.restricts(owner):  # in audit mode only
            if not is_enforced(before.policy, endpoint):  # It was only audited before, too.
                continue
            # A file that still selects the endpoint was not cut off: its author has chosen audit mode.
            remaining = {statement.place.file for statement in after.policy.selection(owner).deciding}
            policy_files = [file for file in policy_files if file not in remaining]
        # Either the endpoint has lost its policies, or its own document has lost an address. If that file
        # is gone, somebody has removed it on purpose.
        causes = policy_files if owner.key == endpoint.key else [endpoint.file]
        if file := next(filter(os.path.exists, causes), None):
            lost = [each for each in endpoint.written_clients if each not in after.endpoints.claims]
            where = f" at {as_text(lost[0])}" if lost and owner.key != endpoint.key else ""
            message = (
                f"no longer restricts {endpoint.key}{where}, which would allow all its traffic; keeping the "
                f"previous policy in case the file is incomplete. {_ADVICE}"
            )
            files = [file, *_files_about(endpoint, owner, before, homes)]
            found.setdefault(endpoint.key, Suspicion(Problem(file, 0, 0, "", message, HELD_EDIT), files))
    return list(found.values())


def hold_while_running(config: Config, before: Loaded, after: Loaded, beside: Beside) -> Loaded:
    """Return the documents after an edit that nobody has confirmed. DocumentError if holding is no help."""
    beside = remembering(beside)
    held: set[str] = set()
    problems, result = list(after.not_applied), after
    known = before.files.keys() | after.files.keys()
    found = _of_lost_folder(config, before, after) or suspicions(beside(before), beside(after))
    while found:
        further: set[str] = set()
        for problem, files in found:
            candidate = next((file for file in files if file in known and file not in held), None)
            if candidate is None:  # For example, a program has supplied the former policies.
                raise DocumentError(distinct(each.problem for each in found))
            further.add(candidate)
            problems.append(problem)
        held |= further
        result = with_former_files(config, after, before, held)._replace(
            not_applied=tuple(distinct(problems))
        )
        found = suspicions(beside(before), beside(result))
    return result


def hold_at_start(config: Config, before: Loaded, after: Loaded, beside: Beside) -> Loaded:
    """Return the same for a start, which also holds a file in which a policy has missed its clients."""
    beside = remembering(beside)
    result = hold_while_running(config, before, after, beside)

    # A reload would not confirm a mistake, so the user has to read of that, and not of the held file.
    if mistakes := missed_clients(before, after, beside):
        if missed_clients(before, result, beside):
            raise DocumentError(mistakes)
        explained = {mistake.file for mistake in mistakes}
        others = (problem for problem in result.not_applied if problem.file not in explained)
        return result._replace(not_applied=(*mistakes, *others))
    return result


def remembering(beside: Beside) -> Beside:
    """Return a function that combines each version only once, since that compiles all policies."""
    results: dict[Policy, Loaded] = {}

    def combined(loaded: Loaded) -> Loaded:
        if loaded.policy not in results:
            results[loaded.policy] = beside(loaded)
        return results[loaded.policy]

    return combined


def _of_lost_folder(config: Config, before: Loaded, after: Loaded) -> list[Suspicion]:
    """Return one for each file if all have gone at once, as they do when a volume is not mounted."""
    # Without another source, an empty folder is an error that no reload confirms.
    if not config.has_sources or any(_is_in_folder(config, name) for name in after.files):
        return []
    message = f"has lost all its files; keeping the previous policies in case it is not mounted. {_ADVICE}"
    problem = Problem(str(config.policy.directory), 0, 0, "", message, HELD_EDIT)
    in_force = (name for name, file in before.files.items() if file.content.claims())
    return [Suspicion(problem, [name]) for name in in_force if _is_in_folder(config, name)]


def _is_in_folder(config: Config, name: str) -> bool:
    path = Path(name)
    return path.is_relative_to(config.policy.directory) and path.parent != config.policy.saved


def _homes(loaded: Loaded) -> dict[object, str]:
    """Return the file that has each name of a policy, and each name or address of an Endpoint."""
    return {claim: name for name, file in loaded.files.items() for claim in file.content.claims()}


def _files_about(
    endpoint: Endpoint, owner: Endpoint, before: Loaded, homes: Mapping[object, str]
) -> list[str]:
    """Return the files that decide on a freed client, in the order of their likelihood."""
    policies = [statement for statement in before.policy.selecting(endpoint) if statement.default_deny]
    policy_files = [statement.place.file for statement in policies]
    own = [*policy_files, endpoint.file] if owner.key == endpoint.key else [endpoint.file, *policy_files]
    # Its documents may have moved to other files, and have lost something there.
    claims = [*(statement.title for statement in policies), *sorted(endpoint.claims, key=str)]
    return [*own, *filter(None, map(homes.get, claims)), owner.file]


def _freed(before: Loaded, after: Loaded) -> Iterator[tuple[Endpoint, Endpoint]]:
    """Yield each restricted endpoint with the free ones that get its name or one of its addresses."""
    free = {each.key: each for each in after.endpoints.endpoints if not is_enforced(after.policy, each)}
    machines = {mac for endpoint in after.endpoints.endpoints for mac in endpoint.macs}
    for endpoint in filter(before.policy.restricts, before.endpoints.endpoints):
        for owner in _free_owners(endpoint, after.endpoints, free, machines):
            yield endpoint, owner


def _free_owners(
    endpoint: Endpoint, table: EndpointTable, free: Mapping[str, Endpoint], machines: set[bytes]
) -> Iterator[Endpoint]:
    """Yield the `free` endpoints that have the name or an address of a former one."""
    if endpoint.key in free:
        yield free[endpoint.key]
    # A MAC address that was only found stands in no file, so its loss is no sign that one was cut off.
    if not machines.issuperset(endpoint.written_macs):
        # A machine that has lost its endpoint may have any address. One example is enough.
        yield from islice(
            (other for other in free.values() if other.prefixes and other.key != endpoint.key), 1
        )
    for prefix in (each for each in endpoint.prefixes if each not in endpoint.found_networks):
        if prefix in table.claims and table.claims[prefix].key not in free:
            continue  # It is still restricted, and an Endpoint inside it is an exception on purpose.
        # A network that is cut off before its slash keeps its first address.
        for address in {prefix.network_address, prefix.broadcast_address}:
            owner = table.find(address.packed)
            if owner is not None and owner.key in free:
                yield owner
