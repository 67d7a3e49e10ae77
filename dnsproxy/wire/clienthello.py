"""The server name at the start of a TLS connection (RFC 8446 section 4.1.2, RFC 6066 section 3)."""

from __future__ import annotations

import struct
from functools import lru_cache

from dnsproxy.wire import names

LARGEST = 32 * 1024  # octets in which the hello must be whole; with post-quantum keys it has about 2,000
_CLIENT_HELLO, _SERVER_NAME = b"\1", 0
_EXTENSION = struct.Struct("!HH")  # its type and its size


def name_in(message: bytes) -> bytes | None:
    """Return the name in a whole handshake message; None unless it is a hello with exactly one valid name."""
    if not message.startswith(_CLIENT_HELLO):
        return None
    try:
        rest = message[38:]  # behind type, length, version and random
        for width in 1, 2, 1:  # session, cipher suites, compression methods
            _, rest = _vector(rest, width)
        extensions, _ = _vector(rest, 2)
        found = []
        start = 0
        while start < len(extensions):
            kind, size = _EXTENSION.unpack_from(extensions, start)
            start += _EXTENSION.size + size
            if kind == _SERVER_NAME:
                found.append(_vector(extensions[start - size : start], 2)[0])
        if start > len(extensions):
            return None
        (entries,) = found  # of several, the server might choose another one than we do
        name, others = _vector(entries[1:], 2)
        return None if others or entries[0] else _wire_name(name)
    except (ValueError, struct.error):
        return None


@lru_cache(1024)
def _wire_name(text: bytes) -> bytes:
    """Return a name in wire form. Clients connect to the same few names again and again."""
    return names.from_text(text.decode("ascii"))


def _vector(data: bytes, width: int) -> tuple[bytes, bytes]:
    """Return a value that has its length in front, and all behind it."""
    end = width + int.from_bytes(data[:width])
    if end > len(data):
        raise ValueError("cut short")
    return data[width:end], data[end:]
