"""Finds out whom a running dnsmasq asks and serves, from its options as dnsmasq(8) describes them."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy.linux import interfaces
from dnsproxy.util import resolver_file
from dnsproxy.wire.addresses import RESOLVED_STUBS, to_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

SETTINGS: Final = "/etc/dnsmasq.conf"
RESOLV_CONF: Final = "/etc/resolv.conf"
LONG_NAMES: Final = {
    "C": "conf-file",
    "7": "conf-dir",
    "r": "resolv-file",
    "S": "server",
    "a": "listen-address",
    "i": "interface",
    "I": "except-interface",
}
SWITCHES: Final = "bdDEfhkKLnNoqRyzZ"  # short options without a value, which can share one dash


def asks_resolved(pid: int) -> bool:
    """Tell whether a dnsmasq forwards ordinary names to systemd-resolved."""
    options = _options(pid)
    # A server for some domains only begins with a slash, and so is no stub's address.
    servers = [value.removesuffix("#53") for name, value in options if name == "server"]
    if "no-resolv" not in dict(options):
        for file in [value for name, value in options if name == "resolv-file"] or [RESOLV_CONF]:
            servers += resolver_file.parse(_read(file)).nameservers
    return any(to_text(stub) in servers for stub in RESOLVED_STUBS)


def guest_addresses(pid: int, addresses: Mapping[str, list[str]]) -> list[str]:
    """Return the addresses of a dnsmasq that runs only as long as a network of guests does.

    A manager of such networks, such as libvirt or NetworkManager, starts one dnsmasq for each of them. That
    must not disturb the host's own DNS server, so it stays off the loopback and ignores the system's
    settings. `addresses` are those of this host, by interface.
    """
    options = _options(pid)
    if "lo" not in _values(options, "except-interface") or SETTINGS in _values(options, "conf-file"):
        return []
    found = _values(options, "listen-address")
    for interface, its_addresses in addresses.items():
        if interfaces.matches(interface, _values(options, "interface")):
            found += its_addresses
    return found


def _values(options: list[tuple[str, str]], wanted: str) -> list[str]:
    """Return all values of an option that can be repeated, and can have a list with commas."""
    found = []
    for name, value in options:
        if name == wanted:
            found += value.split(",")
    return found


def _options(pid: int) -> list[tuple[str, str]]:
    """Return the long names and the values of its options, with those of all the files that it includes."""
    options = list(_of_command_line(_read(f"/proc/{pid}/cmdline").split("\0")))
    if "conf-file" not in dict(options):
        options.append(("conf-file", SETTINGS))
    seen = set()
    for name, value in options:  # the list grows meanwhile
        for file in _included(name, value):
            if file not in seen:
                seen.add(file)
                options += re.findall(r'(?m)^[ \t]*([\w-]+)[ \t]*=?[ \t]*"?([^\s"]*)', _read(file))
    return options


def _of_command_line(words: list[str]) -> Iterator[tuple[str, str]]:
    for word, following in zip(words, [*words[1:], ""], strict=True):
        if word.startswith("--"):
            name, equals, value = word[2:].partition("=")
            yield name, value if equals else following
        elif short := re.fullmatch(f"-([{SWITCHES}]*)(.?)(.*)", word):
            switches, letter, value = short.groups()
            if "R" in switches:
                yield "no-resolv", ""
            if letter in LONG_NAMES:
                yield LONG_NAMES[letter], value or following


def _included(name: str, value: str) -> Iterator[str]:
    if name in ("conf-file", "servers-file"):
        yield value
    elif name == "conf-dir":
        folder, *endings = value.split(",")
        wanted = tuple(ending[1:] for ending in endings if ending.startswith("*")) or ("",)
        skipped = ("~", "#", *(ending for ending in endings if ending and not ending.startswith("*")))
        for file in map(str, Path(folder).glob("[!.]*")):
            if file.endswith(wanted) and not file.endswith(skipped):
                yield file


def _read(file: str) -> str:
    with suppress(OSError):
        if Path(file).is_file():
            return Path(file).read_text(errors="replace")
    return ""
