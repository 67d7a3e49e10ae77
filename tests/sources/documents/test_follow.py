"""The entries that may have `follow`. tests/e2e/test_own_sets.py shows what it does."""

from __future__ import annotations

import pytest

from dnsproxy.errors import DocumentError
from dnsproxy.sources.documents.loading import load

HEAD = "apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {name: a}\nspec:\n  endpointSelector: {}\n"


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ('pattern: "*.example.com", set: home', "only an exact name"),
        ("address: 192.0.2.1", "only an exact name"),
        ("name: example.com", "add the key `set`"),
        ("name: example.com, set: home, ports: []", "fills no set"),
    ],
)
def test_an_entry_that_could_follow_nothing_is_refused(keys, words):
    with pytest.raises(DocumentError, match=words):
        load([("policy.yaml", f"{HEAD}  allow: [{{{keys}, follow: true}}]")])
