"""Sets and their elements: names, keys and comments.

There are four kinds of sets, each for IPv4 and for IPv6:

- Ours, for an endpoint: `ep.NAMESPACE.NAME.addr4` holds addresses, `ep.NAMESPACE.NAME.port4` holds address,
  protocol and port. `checked-port4` and `checked-addr4` are their twins for names that are checked.
- Ours, for the grants of an endpoint: `ep.NAMESPACE.NAME.grant-port4`, whose elements have timeouts.
  Its twin for checked names is `grant-checked-port4`.
- Ours, named by a rule: `set: github` means `github4` and `github6`.
- The user's: `4#inet#fw4#github`. We never create such a set, and delete only elements that we have added.
  If `sets.with_ports` lists it, its twin `github_ports` gets the entries with ports.
"""

from __future__ import annotations

import shlex
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from dnsproxy.rules import icmp
from dnsproxy.rules.peers import TIMED
from dnsproxy.wire import names
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator


PROTOCOLS = {6: "tcp", 17: "udp", 132: "sctp"}  # IANA protocol numbers, as nft names them
VERSIONS = (4, 6)
TWIN_SUFFIX = "_ports"
# The kernel keeps its note that an endpoint has used an element for this long. So the note outlasts many
# passes of the Tracker, and a long stop of the daemon.
USED_SECONDS = 7200

SET_SIZE = 50_000  # elements in one of our sets, which the kernel lists in 0.2 seconds
MAX_COMMENT = 127  # octets; nft's own limit is 128 with the final NUL
_CUT = "..."  # never part of a name: a name has no empty label
_HEAD = 32  # octets kept of the beginning of a long name; the end tells the owner of the domain
END_SIZE = 5  # octets of the end of a grant in a key, which makes the length of that key odd

TableId: TypeAlias = tuple[str, str]  # nftables family and name, such as ("inet", "dnsproxy")


class SetSpec(NamedTuple):
    """One nftables set.

    `family` is the nftables family of the table (inet, ip, ip6). `version` is 4 or 6, for the addresses. With
    `ports`, a key is address . inet_proto . inet_service, else an address alone. `ours`: we may create it.
    The kernel deletes the elements at `until`, in seconds since the host was started; 0: they stay;
    TIMED: each at the end that its key has.
    """

    family: str
    table: str
    name: str
    version: int
    ports: bool
    ours: bool
    until: int = 0

    def __str__(self) -> str:
        return f"{self.family} {self.table} {self.name}"


class Element(NamedTuple):
    """One key of one set, with the domain name that opens it (text, as `comment` makes it).

    `key` is the kernel's own form: the packed address, and in sets with ports the protocol number and the
    port, each padded to four octets: `c0000201 06000000 01bb0000`.
    """

    spec: SetSpec
    key: bytes
    name: str


def endpoint_set(
    table: TableId, endpoint: str, version: int, *, ports: bool, until: int = 0, checked: bool = False
) -> SetSpec:
    """Return the set of one endpoint, given by its `namespace/name`."""
    name = f"ep.{endpoint.replace('/', '.', 1)}.{kind_text(ports, version, until, checked)}"
    return SetSpec(*table, name, version, ports, ours=True, until=until)


def kind_text(ports: bool, version: int, until: int = 0, checked: bool = False) -> str:
    """Return the end of the name of an endpoint's set: `addr4`, `port6`, `grant-port4` or `checked-port4`."""
    grant = {0: "", TIMED: "grant-"}.get(until, f"grant{until}-")  # `SetSpec` explains `until`.
    return f"{grant}{'checked-' * checked}{'port' if ports else 'addr'}{version}"


def named_set(table: TableId, text: str, version: int) -> SetSpec | None:
    """Return the set that a rule names by `text`, for one family of addresses; None if it is for the other.

    A set of the user's form that is in our own table is ours all the same.
    """
    if "#" not in text:
        return SetSpec(*table, f"{text}{version}", version, ports=False, ours=True)
    number, family, theirs, name = text.split("#")
    if int(number) != version:
        return None
    return SetSpec(family, theirs, name, version, ports=False, ours=(family, theirs) == table)


def twin_with_ports(spec: SetSpec) -> SetSpec:
    """Return the set that gets the entries with ports in place of a set that `sets.with_ports` lists."""
    return spec._replace(name=spec.name + TWIN_SUFFIX, ports=True)


def named_sets(table: TableId, texts: Iterable[str], with_ports: Container[str]) -> Iterator[SetSpec]:
    """Yield the sets that these values of the field `set` stand for, each followed by its twin."""
    for text in sorted(texts):
        for version in VERSIONS:
            spec = named_set(table, text, version)
            if spec is None:  # A set of the user's has only one IP version.
                continue
            yield spec
            if text in with_ports:
                yield twin_with_ports(spec)


def key_types(spec: SetSpec) -> tuple[str, ...]:
    """Return nft's data types of the key of a set, in order."""
    address = f"ipv{spec.version}_addr"
    return (address, "inet_proto", "inet_service") if spec.ports else (address,)


def key_suffix(protocol: int, port: int) -> bytes:
    """Return the second part of a key with ports: protocol and port."""
    if protocol in icmp.TYPES:
        port <<= 8  # For ICMP, the two octets of the port hold the type, and code 0.
    return bytes((protocol, 0, 0, 0)) + port.to_bytes(2, "big") + b"\x00\x00"


def end_suffix(until: int) -> bytes:
    """Return the last part of the key of a grant's element. The kernel gets it as a timeout."""
    return until.to_bytes(END_SIZE)


def split_end(key: bytes) -> tuple[bytes, int]:
    """Return a key as the kernel has it, and the end of its grant, or 0."""
    # The kernel's keys have whole words, so only the end of a grant makes the length odd.
    return (key[:-END_SIZE], int.from_bytes(key[-END_SIZE:])) if len(key) % 2 else (key, 0)


def address_of(key: bytes) -> bytes:
    """Return the address in a key, with ports or without."""
    # A key for IPv4 has 4 octets, or 12 with protocol and port. The end of a grant may follow.
    return key[:4] if len(key) in (4, 12, 4 + END_SIZE, 12 + END_SIZE) else key[:16]


def key_text(key: bytes) -> str:
    """Return a key as `nft` prints it, such as `192.0.2.1 . tcp . 443`."""
    suffix = split_end(key)[0].removeprefix(address_of(key))
    if not suffix:  # The key is for all ports.
        return to_text(address_of(key))
    protocol, port = suffix[0], int.from_bytes(suffix[4:6])
    return f"{to_text(address_of(key))} . {PROTOCOLS.get(protocol, protocol)} . {port}"


def ports_text(ports: Iterable[tuple[int, int]]) -> list[str]:
    """Return (protocol, port) as people write them, ports in a row as a range: `80-82/tcp`, `443/udp`."""
    ranges: list[tuple[int, int, int]] = []  # first port, last port and protocol
    previous = None
    for protocol, port in sorted(ports):
        first = port
        if protocol in PROTOCOLS and previous == (protocol, port - 1):  # Types of ICMP form no ranges.
            first, _, _ = ranges.pop()
        ranges.append((first, port, protocol))
        previous = protocol, port
    return [port_text(protocol, first, last) for first, last, protocol in sorted(ranges)]


def port_text(protocol: int, first: int, last: int) -> str:
    """Return a range of ports, such as `80-82/tcp`, or one port, such as `443/tcp`; or `ping`."""
    if protocol in icmp.TYPES:
        version = "v6" * (protocol == icmp.ICMPV6)  # for `ping6` and `ICMPv6 type 1`
        return f"ping{version[1:]}" if (protocol, first) in icmp.PINGS else f"ICMP{version} type {first}"
    if protocol not in PROTOCOLS:
        return f"protocol {protocol}"
    return f"{first}{'' if first == last else f'-{last}'}/{PROTOCOLS.get(protocol, protocol)}"


def comment(name: str) -> str:
    r"""Return the comment of an element that `name` opens: at most 127 ASCII octets.

    A quotation mark (`\"` in the text of a name) becomes `\034`, which is the same name: nft knows no
    escapes in a comment, so the mark would end it and a saved ruleset would read the rest as rules.
    A longer name keeps its beginning and its end around `...`. A second call changes nothing more.
    """
    if len(name) <= MAX_COMMENT and name.isascii() and '"' not in name:
        return name
    text = name.encode("ascii", "backslashreplace").decode("ascii")
    text = text.replace('\\"', "\\034").replace('"', "\\034")
    return text if len(text) <= MAX_COMMENT else text[:_HEAD] + _CUT + text[_HEAD + len(_CUT) - MAX_COMMENT :]


def comment_of(name: bytes) -> str:
    """Return the comment of an element that a wire name opens."""
    return comment(names.to_text(name))


@lru_cache(maxsize=4096)  # A set lists a name's addresses far apart, and a device has 2,000 names.
def name_in(text: str) -> bytes | None:
    """Return the wire name in a comment; None if the name was cut, or if we did not write the comment."""
    try:
        name = names.from_text(text)
    except ValueError:
        return None
    return name if comment_of(name) == text else None


def add_table(spec: SetSpec) -> str:
    """Return the command that creates the table of a set."""
    return f"nft add table {spec.family} {spec.table}"


def add_set(spec: SetSpec) -> str:
    """Return the command that creates a set as we need it."""
    return f"nft add set {spec} '{{ type {' . '.join(key_types(spec))}; }}'"


def add_elements(spec: SetSpec, elements: Iterable[Element]) -> str:
    """Return the command that adds elements, with their names as comments."""
    parts = (f'{key_text(element.key)} comment "{comment(element.name)}"' for element in elements)
    return f"nft add element {spec} {_block(parts)}"


def delete_elements(spec: SetSpec, elements: Iterable[Element]) -> str:
    """Return the command that deletes elements."""
    return f"nft delete element {spec} {_block(key_text(element.key) for element in elements)}"


def _block(parts: Iterable[str]) -> str:
    return shlex.quote(f"{{ {', '.join(parts)} }}")
