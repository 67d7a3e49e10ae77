"""The machine's own name. Its address is not in the sandbox, but many servers bind to it."""

from __future__ import annotations

import socket
from contextlib import suppress
from io import BytesIO
from typing import TYPE_CHECKING

from dnsproxy.linux import hosts_file, netns
from dnsproxy.sandbox.resolver import Resolver
from dnsproxy.wire import names

if TYPE_CHECKING:
    from dnsproxy.sandbox.inspector import Inspector
    from dnsproxy.sandbox.network import Network
    from dnsproxy.sandbox.process import Command


class OwnName:
    """Lets the name mean the command's loopback, unless the policy allows the machine."""

    def __init__(self, inspector: Inspector, network: Network, command: Command) -> None:
        self._inspector, self._network, self._command = inspector, network, command
        self._name = socket.gethostname().lower()
        self._has_copy = False

    def update(self) -> None:
        """Follow /etc/hosts and the policy. Call it at the start, and when either has changed."""
        own = [(address, texts) for address, texts in hosts_file.cached_lines() if self._name in texts]
        is_loopback = bool(own) and all(hosts_file.is_loopback(address) for address, _ in own)
        listed = [text for _, texts in own for text in texts]
        aliases = list(dict.fromkeys([*listed, self._name]))
        if is_loopback:
            self._put_on_loopback([])
        elif self._is_reachable(aliases, [address for address, _ in own]):
            self._put_on_loopback([])
            self._network.command.call(netns.sysctl, "ipv4/ip_nonlocal_bind", 1)
            if socket.AF_INET6 in self._network.families:
                self._network.command.call(netns.sysctl, "ipv6/ip_nonlocal_bind", 1)
        else:
            self._put_on_loopback(aliases)

    def _is_reachable(self, aliases: list[str], found: list[bytes]) -> bool:
        wire_names = []
        searched = [f"{self._name}.{domain}" for domain in Resolver().search]
        for text in aliases + searched:
            with suppress(ValueError):
                wire_names.append(names.from_text(text))
        return self._inspector.may_reach(wire_names, found)

    def _put_on_loopback(self, aliases: list[str]) -> None:
        """Give the command a copy of /etc/hosts in which the loopback has some names."""
        if not (aliases or self._has_copy):
            return
        try:
            content = hosts_file.HOSTS.read_bytes()
        except OSError:
            return
        if aliases:
            name = self._name.encode(errors="replace")
            if name in content.lower():
                content = b"".join(line for line in BytesIO(content) if not _has_name(line, name))
            own_line = " ".join(["127.0.0.1", *aliases]).encode(errors="replace")
            content = b"%s\n%s\n" % (content.removesuffix(b"\n"), own_line)
        self._command.set_hosts(content)
        self._has_copy = True


def _has_name(line: bytes, name: bytes) -> bool:
    return name in line.partition(b"#")[0].lower().split()
