"""The documents in the policy folder."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.dyndns import documents
from dnsproxy.rules.policy import load
from dnsproxy.util import files

if TYPE_CHECKING:
    from dnsproxy.config import Config
    from dnsproxy.errors import Problem
    from dnsproxy.rules.endpoints import EndpointTable
    from dnsproxy.rules.policy import Policy


class Loaded(NamedTuple):
    """The checked documents: for the proxy, and for DynDNS."""

    endpoints: EndpointTable
    policy: Policy
    records: documents.Documents
    notes: tuple[Problem, ...]


def load_documents(config: Config) -> Loaded:
    """Read and check all documents; DocumentError names every fault in the policies.

    A fault in a document of DynDNS is no reason against a policy: it stands in `records.faults`.
    """
    texts = files.read_policies(config.policy.directory)
    records = documents.load(texts)
    policies = [(file, text) for file, text in texts if file not in records.broken]
    endpoints, policy = load(
        policies,
        enforcement=config.policy.enforcement,
        inside=bool(config.firewall.inside),
        host=config.firewall.host,
    )
    return Loaded(endpoints, policy, records, (*policy.notes, *records.notes))


def load_domains(config: Config) -> documents.Documents:
    """Read and check the documents of DynDNS alone."""
    return documents.load(files.read_policies(config.policy.directory))
