r"""DNS names in wire form, and their text for people.

Inside the program a name is its uncompressed wire form (RFC 1035 section 3.1) in lower case (RFC 4343):
`b"\x03www\x07example\x03com\x00"`. Two names are equal exactly if these bytes are equal, so a label that
contains a dot never passes for two labels. Text is made for people only; unusual bytes are escaped as in
zone files (RFC 1035 section 5.1).
"""

from __future__ import annotations

import re
from contextlib import suppress

MAX_NAME = 255  # octets on the wire, RFC 1035 section 2.3.4
MAX_LABEL = 63

ROOT = b"\x00"
LOCALHOST = b"\x09localhost\x00"
# The last labels of names that only a local network has: RFC 6761, RFC 6762 appendix G, ICANN's `internal`.
_LOCAL_ENDS = frozenset(
    (b"localhost", b"local", b"internal", b"intranet", b"private", b"corp", b"home", b"lan", b"test")
)
_PLAIN = frozenset(b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_*/+:@~")


def labels(name: bytes) -> list[bytes]:
    """Return the labels of a wire name, leftmost first, without the root."""
    found = []
    at = 1
    while length := name[at - 1]:
        found.append(name[at : at + length])
        at += length + 1
    return found


def end_of(wire: bytes) -> int:
    """Return the offset behind the name that octets begin with."""
    at = 0
    while wire[at]:
        at += 1 + wire[at]
    return at + 1


def is_public(name: bytes) -> bool:
    """Tell whether a wire name can be in the public DNS, where anybody may choose the addresses of a name."""
    parts = labels(name)
    return len(parts) > 1 and parts[-1] not in _LOCAL_ENDS and parts[-2:] != [b"home", b"arpa"]


def from_labels(parts: list[bytes]) -> bytes:
    """Return the wire form of labels, leftmost first. Their lengths are not checked."""
    return b"".join(bytes((len(part),)) + part for part in parts) + ROOT


def from_text(text: str) -> bytes:
    """Return the wire form of a name such as `www.example.com`, with or without the final dot.

    ValueError tells a person how to mend the text.
    """
    if text == ".":
        return ROOT
    if odd := next((char for char in text if not "!" <= char <= "~" or char == "\\"), None):
        raise ValueError(f"{text!r} contains the invalid character {odd!r}; {_advice(odd)}")
    parts = text.lower().encode().removesuffix(b".").split(b".")
    if not all(parts):
        raise ValueError(f"{text!r} has an empty label: remove the leading or repeated dot")
    check_lengths(text, [len(part) for part in parts])
    return from_labels(parts)


def from_escaped(text: str) -> bytes:
    r"""Return the wire name for which `to_text` gives a text such as `my\032tv.lan.`, or raise ValueError."""

    def unescaped(escape: re.Match[bytes]) -> bytes:
        return bytes([int(escape[1])]) if escape[1] else escape[2]

    written = re.findall(rb"(?:\\.|[^.\\])+", text.lower().encode())
    parts = [re.sub(rb"\\(?:([01]\d\d|2[0-4]\d|25[0-5])|(.))", unescaped, part).lower() for part in written]
    check_lengths(text, [len(part) for part in parts])
    if to_text(from_labels(parts)) != text.lower():
        raise ValueError(f"{text!r} has a wrong escape: write the name as dnsproxy shows it")
    return from_labels(parts)


def check_lengths(text: str, lengths: list[int]) -> None:
    """Raise ValueError if labels of these lengths make no name; `text` is how the user wrote it."""
    if (longest := max(lengths, default=0)) > MAX_LABEL:
        raise ValueError(
            f"{text!r} has a label of {longest} characters, but DNS allows at most {MAX_LABEL}: shorten the "
            "part between the dots"
        )
    if (octets := sum(lengths) + len(lengths) + 1) > MAX_NAME:
        raise ValueError(
            f"{text!r} takes {octets} bytes in a DNS message, but DNS allows at most {MAX_NAME}: shorten the "
            "name"
        )


def _advice(odd: str) -> str:
    if not odd.isascii():
        return "write an international name in its ASCII form, which starts with xn--"
    if odd == "\\":
        return "write the name without escapes"
    return "write the name without spaces and control characters"


def to_text(name: bytes) -> str:
    r"""Return a wire name as text with a final dot, odd bytes escaped (`a\.b.com.`)."""
    parts = labels(name)
    if _PLAIN.issuperset(b"".join(parts)):
        return b".".join([*parts, b""]).decode() or "."
    return "".join(_label_text(label) + "." for label in parts)


def _label_text(label: bytes) -> str:
    if _PLAIN.issuperset(label):
        return label.decode()
    return "".join(map(_byte_text, label))


def _byte_text(byte: int) -> str:
    if byte in _PLAIN:
        return chr(byte)
    return f"\\{chr(byte)}" if 0x21 <= byte <= 0x7E else f"\\{byte:03d}"


def reversed_address(name: bytes) -> bytes | None:
    """Return the packed address that a wire name in lower case stands for in a reverse lookup, or None."""
    if not name.endswith(b"\x04arpa\x00"):
        return None
    with suppress(ValueError):
        _, zone, *digits = reversed(labels(name))
        if zone == b"in-addr" and len(digits) == 4 and all(map(bytes.isdigit, digits)):
            return bytes(map(int, digits))
        if zone == b"ip6" and list(map(len, digits)) == [1] * 32:
            return bytes.fromhex(b"".join(digits).decode())
    return None
