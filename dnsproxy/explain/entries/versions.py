"""Loads the versions of the policy files that one edit has to judge.

`allow --save` looks at the files to find the endpoint, to see who shares its policy, and to choose the place
for the entry. Then it tries the changed text. That makes two versions, and each is compiled only once. A file
that is equal in both is parsed only once.
"""

from __future__ import annotations

import json
from functools import cached_property, partial
from typing import TYPE_CHECKING

from dnsproxy.explain.entries import homes
from dnsproxy.explain.entries.homes import Home
from dnsproxy.rules import containers
from dnsproxy.sources import inputs, list_files
from dnsproxy.sources.docker import labels
from dnsproxy.sources.documents.parsing import FileParser
from dnsproxy.util.yaml.yamlparse import Budget

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from dnsproxy.config import Config
    from dnsproxy.rules.endpoints import Endpoint, EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.sources.documents.parsing import ParsedFile


class PolicyVersions:
    """The policy files of some settings. They are read at the first use, so a writer takes its lock first.

    The daemon passes the files that it has `parsed`, since a long list would take seconds.
    """

    def __init__(self, settings: Config, parsed: Mapping[str, ParsedFile] | None = None) -> None:
        self.settings = settings
        self._parsed = parsed
        self._loaded: dict[tuple[tuple[str, str], ...], tuple[EndpointTable, Policy]] = {}

    @cached_property
    def on_disk(self) -> Mapping[str, str]:
        """The text of each file."""
        return dict(inputs.policies(self.settings))

    def texts_for(self, endpoint: Endpoint) -> Mapping[str, str]:
        """Return the files, and a text that stands for the endpoint's policies outside of them."""
        home, texts = homes.home_of(endpoint), dict(self.on_disk)
        if home is Home.LABEL:
            # Its record can be older than its labels, so they may allow a part of it by now.
            texts[home.value] = json.dumps(labels.enforced_document(endpoint))
        elif home is Home.CLUSTER:
            # A pod's policies are in its cluster. They allow nothing of the record, so an empty one will do.
            texts[home.value] = homes.egress_policy(
                "learning", endpoint.namespace, homes.selector(endpoint), allow="[]"
            )
        elif endpoint.is_local:
            # A unit that is learned from the host's record may have no policy yet. Without this empty one, it
            # would be allowed everything, and would seem to need no entry.
            texts["unit"] = homes.egress_policy(
                "learning-unit", endpoint.namespace, homes.selector(endpoint), audit=True, allow="[]"
            )
        return texts

    def load(self, texts: Mapping[str, str]) -> tuple[EndpointTable, Policy]:
        """Return the endpoints and the policy of one version. DocumentError names all its faults."""
        version = tuple(texts.items())
        if version not in self._loaded:
            self._loaded[version] = inputs.load(
                list(version), self.settings, lenient=True, parsed=self._parsed_files(), for_edit=True
            )
        return self._loaded[version]

    def policy(self, texts: Mapping[str, str], running: Sequence[Endpoint] = ()) -> Policy:
        """Return the policy of one version, also for the `running` endpoints that only the daemon knows."""
        table, policy = self.load({**texts, **dict(_labels_with_sets(running))})
        for endpoint in running:
            if endpoint.key not in table.claims:
                policy.selection(endpoint)  # This makes the endpoint known to `policy.selected_by`.
        return policy

    def _parsed_files(self) -> Mapping[str, ParsedFile]:
        if self._parsed is None:
            read_list = partial(list_files.read, may_be_empty=True)
            parser = FileParser(
                server_names=self.settings.policy.server_names == "check", read_list=read_list
            )
            parser.parse(self.on_disk.items(), Budget())
            self._parsed = parser.files
        return self._parsed


def _labels_with_sets(running: Iterable[Endpoint]) -> Iterator[tuple[str, str]]:
    """Yield the origin and the policy text of each container label that may fill a set.

    These have to be loaded too, because a set that a label fills is no default for other endpoints.
    """
    for number, endpoint in enumerate(running):
        if containers.POLICY in endpoint.labels and "set" in endpoint.labels.get(containers.ALLOW, ""):
            # Containers with equal labels would otherwise define one name twice.
            metadata = {"name": f"running-label-{number}", "namespace": containers.SOURCE}
            yield endpoint.key, json.dumps(labels.enforced_document(endpoint) | {"metadata": metadata})
