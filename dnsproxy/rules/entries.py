"""An entry of `allow` as people type it: in a file, a label, an option or a request.

What has one meaning is read. All else is a ValueError, whose advice never allows more than was written.
"""

from __future__ import annotations

import re
from contextlib import suppress
from ipaddress import IPv4Address, ip_network, summarize_address_range
from typing import Final, NamedTuple

from dnsproxy.util.text import placeholder

SCHEMES: Final = {"http": 80, "https": 443, "ws": 80, "wss": 443, "ssh": 22, "git": 9418}

_URL = re.compile(r"([A-Za-z][-+.A-Za-z0-9]*)://(\[[^]]*\]|[^/:?#]*)(?::([^/?#]*))?(.*)", re.DOTALL).fullmatch
_BRACKETED = re.compile(r"\[([^]]*)\](:?)(.*)").fullmatch
_WITH_PORT = re.compile(r"([^:]+):([-\w/]*)").fullmatch
_LIKE_IPV4 = re.compile(r"(?:\*\.){0,3}\d+(?:\.(?:[\d*][-\d* ]*|[xX]+))+\.?(?:/[\d.]*)?").fullmatch
_STARRED_IPV4 = re.compile(r"((?:\d+\.){1,3})[*xX](?:\.[*xX]){0,2}").fullmatch
# This does not match `web.1`, as Swarm names a task.
_ENDS_LIKE_PORT = re.compile(r"(?:[^.]+\.){2,}\d+|\d+(?:-\d+)?").fullmatch
_HAS_SECOND_ENTRY = re.compile(r""" - +["'*A-Za-z]""").search
is_like_port: Final = re.compile(r"\d+(?:-\d+)?(?:/[A-Za-z]+)?|ping").fullmatch
_PATH = "has a path, but only hosts and ports can be enforced: remove the path to match the whole host"


class Entry(NamedTuple):
    """A name, a pattern or a network, and its ports such as `443/TCP`; empty for every port."""

    subject: str
    ports: str
    is_address: bool = False


class SeveralPortsError(ValueError):
    """An entry has a list of ports. The message has an entry for each of them."""

    def __init__(self, entry: Entry, ports: list[str]) -> None:
        host = f"[{entry.subject}]" if ":" in entry.subject else entry.subject
        self.entry = entry
        quoted = " and ".join(f'"{host}:{port}"' for port in ports)
        super().__init__(f"an entry has only one port or range: write {quoted}")


def several_ports(text: str) -> list[str]:
    """Return the ports of `80,443` or `{80, 443}`, or none if a text is no list of ports."""
    ports = re.split(r"[,;\s]+", text.strip("[]{} "))
    if len(ports) < 2 or not all(map(is_like_port, ports)):
        return []
    # In `80,443/tcp`, as ufw writes it, the protocol is meant for both. The first must not open UDP too.
    protocol = ports[-1].partition("/")[2]
    if protocol.upper() in ("TCP", "UDP", "SCTP"):
        for place, port in enumerate(ports):
            if "/" not in port and port != "ping":
                ports[place] = f"{port}/{protocol}"
    return ports


def with_each_port(text: str) -> list[str]:
    """Return an entry for each port of one such as `example.com:80,443`. Any other text stays as it is."""
    host, _, ports = text.rpartition(":")
    listed = several_ports(ports) if host and not host.startswith("{") else []
    return [f"{host}:{port}" for port in listed] or [text]


def split_entry(text: str) -> Entry:
    """Read `example.com`, `*.example.com:443/TCP`, `[fd00::/8]:22` or `https://example.com`."""
    text = text.strip()
    if message := placeholder(text):
        raise ValueError(message)
    if _HAS_SECOND_ENTRY(text):  # YAML joins a line that is indented too far to the one before it.
        raise ValueError("two entries are read as one: indent the next entry like this one")
    text = _without_scheme(text)
    address = split_address(text)
    subject, colon, ports = address or text.partition(":")
    if colon and not ports:
        raise ValueError(f"{text!r} has no port after the colon: add one, such as {text}443")
    if address is None:
        if message := almost_address(subject, colon + ports) or leading_dot(subject, colon + ports):
            raise ValueError(message)
        name, _, check = subject.partition("/")
        if check in ("TLS", "HTTP") and not colon:
            raise ValueError(f"{text!r} needs a port: write {name}:{443 if check == 'TLS' else 80}/{check}")
        if subject.startswith("/"):  # dnsmasq writes a domain like this.
            raise ValueError("an entry cannot begin with a slash: write only the name, such as example.com")
        if "/" in subject:
            raise ValueError(f"{subject.partition('/')[0] + '/...'!r} {_PATH}")
        if ":" in ports:
            raise ValueError(
                f"invalid entry {text!r}: expected an address, a network, or one name with an optional port"
            )
    entry = Entry(subject, ports, address is not None)
    if ports and (listed := several_ports(ports)):
        raise SeveralPortsError(entry, listed)
    return entry


def _without_scheme(text: str) -> str:
    """Return a URL as `host:port`, and any other text as it is. Errors leave out what may be a secret."""
    if not (url := _URL(text)):
        return text
    scheme, host, port, rest = url[1].lower(), url[2], url[3], url[4]
    if "@" in text:
        raise ValueError(
            "this URL has a user name or a path, but only hosts and ports can be enforced: write only the "
            "host and the port"
        )
    if rest not in ("", "/"):
        raise ValueError(f"the URL '{text[: url.start(4)]}/...' {_PATH}")
    if not host:
        raise ValueError(f"invalid URL {text!r}: the host is missing")
    if not port and scheme not in SCHEMES:
        raise ValueError(f"the URL {text!r} has no known default port: write {host}:PORT")
    return f"{host}:{port or SCHEMES[scheme]}" + (f"/{scheme}" if scheme in ("tcp", "udp") else "")


def no_name(text: str, *, port: bool = False) -> str | None:
    """Return a message if a text is a URL, an address, or a name with a port (unless `port` allows it)."""
    try:
        bare = _without_scheme(text)
    except ValueError as error:
        return str(error)
    if split_address(bare):
        return f"{text!r} is an address, not a name: list addresses under `allow`, or in toCIDR"
    if ":" in bare and (bare != text or not port) and (found := _WITH_PORT(bare)):
        what = "a name and a port" if bare == text else "a URL"
        return f"{text!r} is {what}: write {found[1]} here, and add {found[2] or 'its port'} to the ports"
    return almost_address(text)


def split_address(text: str) -> tuple[str, str, str] | None:
    """Return address, colon and port of `10.0.0.0/8:443/TCP` or `[fd00::/8]:443`; None for a name."""
    parts = text.partition(":") if text.count(":") < 2 else (text, "", "")
    if bracketed := _BRACKETED(text):
        parts = bracketed[1], bracketed[2], bracketed[3]
    if not (parts[0][:1].isdigit() or ":" in parts[0]):  # most names: ip_network is slow to refuse them
        return None
    try:
        ip_network(parts[0].removesuffix("."), strict=False)
    except ValueError:
        return None
    return None if parts[0].isdigit() else parts


def leading_dot(name: str, ports: str = "") -> str | None:
    """Return a message for `.example.com`, which includes the domain itself in some programs only."""
    if not name.startswith(".") or name == "." or ".." in name:
        return None
    return (
        f'{name!r} begins with a dot: write "**{name}{ports}" for all names below the domain, '
        f'and "{name[1:]}{ports}" for the domain itself (in Squid, the dot means both)'
    )


def almost_address(text: str, ports: str = "") -> str | None:
    """Return a message for `192.168.1.*`, `192.168.1.300` or a range, which would pass for names."""
    if not _LIKE_IPV4(text):
        return None
    exact = ", ".join(f"{network}{ports}" for network in _networks(text))
    return f"invalid address {text!r}: write {exact or 'an address, or a network such as 192.0.2.0/24'}"


def ends_like_list(text: str) -> bool:
    """Tell whether a text has the ending of a list's file. Neither is a top-level domain."""
    return text.lower().endswith((".txt", ".list"))


def ends_like_port(text: str) -> bool:
    """Tell whether a text is a bare port or range, or has a port as tcpdump prints it: `example.com.443`."""
    return text[-1:].isdigit() and _ENDS_LIKE_PORT(text) is not None


def is_mistyped_address(text: str) -> bool:
    """Tell whether a text only looks like an address. Release 0.1.0 took it for a name."""
    return _LIKE_IPV4(text) is not None and split_address(text) is None


def _networks(text: str) -> list[str]:
    """Return the networks that are exactly `10.1.*`, `10.0.0.4-10.0.0.9` or `10.0.0.4-9`."""
    with suppress(ValueError):
        if starred := _STARRED_IPV4(text):
            octets = starred[1].count(".")
            return [str(ip_network(f"{starred[1]}{'.'.join('0' * (4 - octets))}/{8 * octets}"))]
        first, last = map(str.strip, text.split("-"))
        last = last if "." in last else f"{first.rpartition('.')[0]}.{last}"
        return list(map(str, summarize_address_range(IPv4Address(first), IPv4Address(last))))
    return []


def to_ascii(name: str) -> str:
    """Return a name or a pattern with its international labels in the form of IDNA 2008."""
    if name.isascii():
        return name
    if any("\udc80" <= character <= "\udcff" for character in name):
        raise ValueError(f"{name!r} is not UTF-8; save the file as UTF-8")
    import idna  # noqa: PLC0415 - large tables, for few names

    try:
        labels = idna.uts46_remap(name, std3_rules=False).split(".")
        encoded = ".".join(label if label.isascii() else idna.alabel(label).decode() for label in labels)
    except idna.IDNAError as error:
        raise ValueError(f"invalid internationalized name {name!r} (IDNA 2008): {error}") from None
    if encoded.count("*") != name.count("*"):
        raise ValueError(f"{name!r} contains a character that looks like '*' but is not: replace it with '*'")
    return encoded
