"""The sources of our public address, one kind in a file. They raise SourceError or OSError."""

from __future__ import annotations

from dnsproxy.dyndns.outcomes import printable
from dnsproxy.errors import DnsproxyError
from dnsproxy.wire import addresses


class SourceError(DnsproxyError):
    """A source gave no answer. The message is half a sentence, without the name of the source."""


class NoAddressError(SourceError):
    """A router says that it has no IPv4 address."""


class UnreachableError(SourceError):
    """The request did not reach the source, so it costs the source nothing if we try again soon."""


def read_address(text: str) -> bytes:
    """Return the address in a text; SourceError for anything else, also for an address with a zone."""
    text = text.strip()
    try:
        if "%" not in text:
            return addresses.from_text(text)
    except ValueError:
        pass
    raise SourceError(f"did not return an address: {printable(text)[:60]!r}")
