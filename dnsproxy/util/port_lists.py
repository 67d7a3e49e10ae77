"""Reads `example.com:80,443`, as users type it for `dnsproxy allow` and in the dashboard."""

from __future__ import annotations

import re

_match_list = re.compile(r"([^{]+):([\w/-]+(?:, *[\w/-]+)+)").fullmatch


def with_each_port(text: str) -> list[str]:
    """Return a text such as `example.com:80` for each port of a list. Any other text stays as it is."""
    found = _match_list(text)
    if found is None:
        return [text]
    host, ports = found.groups()
    return [f"{host}:{port.strip()}" for port in ports.split(",")]
