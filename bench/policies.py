"""The documents that the proxy is measured with: ten endpoints, and the names that they may ask for."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from world import CLIENTS, DOMAIN

if TYPE_CHECKING:
    from collections.abc import Sequence

_KINDS = ("name{}.example.com", "*.zone{}.example.net", "**.deep{}.example.org", "pre*{}.example.info")


def documents(patterns: int = 1, sets: Sequence[str] = ()) -> str:
    """Return the endpoints of all clients, and a policy of so many patterns; the first allows our names.

    Like the policy in the README, it names no ports, and fills the user's `sets`.
    """
    allowed = [f"*.{DOMAIN}", *(_KINDS[number % 4].format(number) for number in range(1, patterns))]
    entries = "".join(f'  - "{entry}"\n' for entry in allowed)
    named_sets = f"  set: {json.dumps(list(sets))}\n" if sets else ""
    policy = "apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {name: bench}\nspec:\n"
    selector = "  endpointSelector: {matchLabels: {app: bench}}\n"
    return f"{''.join(map(_endpoint, CLIENTS))}{policy}{selector}{named_sets}  allow:\n{entries}"


def _endpoint(address: str) -> str:
    head = "apiVersion: dnsproxy/v1\nkind: Endpoint\n"
    name = f"client{address.rpartition('.')[2]}"
    return (
        f"{head}metadata: {{name: {name}, labels: {{app: bench}}}}\nspec: {{addresses: [{address}]}}\n---\n"
    )
