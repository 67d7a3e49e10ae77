"""The documents in the policy folder. daemon/reload.py puts them in force, together with the settings.

A half-written file may be valid: cut off between two documents, it only has fewer of them. So a changed
file alone cannot take the last policy from an endpoint, which would open everything for it. Somebody has to
ask for the reload, or remove the file.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.dyndns import documents
from dnsproxy.errors import Problem
from dnsproxy.rules.loading import load
from dnsproxy.sources import folder
from dnsproxy.sources.source import Contribution

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from dnsproxy.config import Config
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy

NAME: Final = "files"


class Loaded(NamedTuple):
    """The checked documents: for the proxy, and for DynDNS. `unread` names policies that were left out."""

    endpoints: EndpointTable
    policy: Policy
    records: documents.Documents
    notes: tuple[Problem, ...]
    unread: tuple[Problem, ...] = ()
    skipped: tuple[Problem, ...] = ()  # files without a policy


def load_documents(config: Config) -> Loaded:
    """Read and check all documents; DocumentError names every fault in the policies.

    A fault in a document of DynDNS is no reason against a policy: it stands in `records.faults`.
    """
    selection = folder.configured(config.policy, optional=config.has_sources)
    texts = selection.texts
    records = documents.load(texts)
    policies = [(file, text) for file, text in texts if file not in records.broken]
    endpoints, policy = load(
        policies,
        enforcement=config.policy.enforcement,
        inside=config.firewall.has_clients,
        host=config.firewall.host,
    )
    notes = (*selection.unread, *selection.notes, *policy.notes, *records.notes)
    return Loaded(endpoints, policy, records, notes, tuple(selection.unread), tuple(selection.notes))


def load_domains(config: Config) -> documents.Documents:
    """Read and check the documents of DynDNS alone."""
    return documents.load(folder.configured(config.policy).texts)


def no_documents(config: Config) -> Loaded:
    """Return what an empty folder would give: the host, and no policy."""
    return Loaded(*load([], enforcement=config.policy.enforcement), documents.Documents(), ())


def contribution(loaded: Loaded) -> Contribution:
    """Return the files' share in the rules. Its first endpoint is the host."""
    return Contribution(loaded.endpoints.endpoints, loaded.policy.statements, errors=loaded.unread)


def watched(config: Config) -> list[Path]:
    """Return the paths whose changes start a reload."""
    return [config.policy.directory]


def dropped(before: Loaded, after: Loaded) -> list[Problem]:
    """Return why files that are in force would be left out. A file that has been read is optional no more."""
    in_force = {statement.place.file for statement in before.policy.statements}
    in_force.update(endpoint.file for endpoint in before.endpoints.endpoints)
    return [problem for problem in after.unread + after.skipped if problem.file in in_force]


def opened(before: Loaded, after: Loaded) -> list[Problem]:
    """Return a fault for each restricted client that would be free though its file is still there.

    Either no policy selects its endpoint any more, or a free endpoint has one of its addresses.
    """
    faults = []
    for endpoint in filter(before.policy.restricts, before.endpoints.endpoints):
        policies = [each.place.file for each in before.policy.selecting(endpoint) if each.default_deny]
        for owner in _owners(endpoint, after.endpoints):
            sources = policies if owner.key == endpoint.key else [endpoint.file]
            file = next(filter(os.path.exists, sources), None)
            if file and not after.policy.restricts(owner):
                message = (
                    f"restricts {endpoint.key} no more, which opens everything for it; the former policy "
                    "stays in force, in case the file is half written. If it is meant so: dnsproxy reload"
                )
                faults.append(Problem(file, 0, 0, "", message))
                break
    return faults


def _owners(endpoint: Endpoint, table: EndpointTable) -> Iterator[Endpoint]:
    """Yield the endpoints that have the addresses of a former one; a machine may have any address."""
    machines = {mac for each in table.endpoints for mac in each.macs}
    for each in table.endpoints:
        if each.key == endpoint.key or (each.prefixes and not machines.issuperset(endpoint.macs)):
            yield each
    for prefix in endpoint.prefixes:
        owner = table.find(prefix.network_address.packed)
        if owner is not None:
            yield owner
