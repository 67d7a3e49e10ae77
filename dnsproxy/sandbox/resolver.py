"""The host's resolv.conf, and the one that the command sees."""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path
from typing import Any

from dnsproxy.sandbox.addresses import GATEWAY

RESOLV_CONF = Path("/etc/resolv.conf")


class Resolver:
    """The servers and search domains of the host, read as the C library does (resolv.conf(5))."""

    def __init__(self) -> None:
        text = RESOLV_CONF.read_text(errors="replace") if RESOLV_CONF.exists() else ""
        lines = [words for words in map(str.split, text.splitlines()) if len(words) > 1]
        self._servers = [words[1] for words in lines if words[0] == "nameserver"]
        searches = [words[1:] for words in lines if words[0] in ("search", "domain")] or [[]]
        self.search = [domain.lower().strip(".") for domain in searches[-1]]
        kept = [" ".join(words) for words in lines if words[0] in ("search", "domain", "options")]
        self.inside = "\n".join([f"nameserver {GATEWAY[0]}", *kept, ""])

    def servers(self) -> list[tuple[Any, ...]]:
        """Return their socket addresses. Call it in the host's network, where `fe80::1%eth0` has its link."""
        found = []
        for text in self._servers:
            with suppress(OSError):
                found.append(socket.getaddrinfo(text.encode(), 53, flags=socket.AI_NUMERICHOST)[0][4])
        return [*found[:3]] or [("127.0.0.1", 53)]
