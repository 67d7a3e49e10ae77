"""The DNS servers that each endpoint has sent queries to.

They count for names whose own server is not known (cache/name_servers.py), such as those that 0.4.0 stored.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from dnsproxy.util.stored import skipping_unreadable
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

MEMO: Final = "servers"  # JSON: the addresses by the key of their endpoint; "" is the proxy itself
MOST: Final = 4  # servers of one endpoint


class UsedServers:
    """Packed addresses by the key of their endpoint, the latest first. An empty one is the proxy itself."""

    def __init__(self) -> None:
        self._servers: dict[str, list[bytes]] = {}
        self.has_changed = False  # since the last `dump`

    def of(self, endpoint: str) -> list[bytes]:
        """Return the servers of an endpoint."""
        return self._servers.get(endpoint, [])

    def add(self, endpoint: str, server: bytes) -> None:
        """Note that an endpoint asks a server."""
        known = self.of(endpoint)
        if server not in known:
            self._servers[endpoint] = [server, *known][:MOST]
            self.has_changed = True

    def keep_only(self, endpoints: Container[str]) -> None:
        """Forget all endpoints but these."""
        for key in [key for key in self._servers if key not in endpoints]:
            del self._servers[key]
            self.has_changed = True

    def restore(self, memo: Mapping[str, bytes]) -> None:
        """Take over the servers of an earlier process."""
        with skipping_unreadable(MEMO):
            for key, texts in json.loads(memo.get(MEMO, b"{}")).items():
                for text in reversed(texts):
                    self.add(key, addresses.from_text(text) if text else b"")

    def dump(self) -> bytes:
        """Return the value to store under MEMO."""
        self.has_changed = False
        texts = {}
        for key, servers in self._servers.items():
            texts[key] = [addresses.to_text(server) if server else "" for server in servers]
        return json.dumps(texts).encode()
