"""Connections to DNS servers over TLS (RFC 7858): whom to trust, and reasons for people."""

from __future__ import annotations

import ssl
import time
from functools import cache
from typing import Final

CLOCK: Final = "this host's clock"  # in each reason that a wrong time can cause
NO_HTTP2: Final = "it does not offer HTTP/2"
# Codes of OpenSSL, x509_vfy.h.
_NOT_YET_VALID, _EXPIRED = 9, 10
_REASONS: Final = {
    _NOT_YET_VALID: f"its certificate is not valid yet, so {CLOCK} is probably behind (it shows {{today}})",
    _EXPIRED: f"its certificate has expired, unless {CLOCK} is ahead (it shows {{today}})",
    62: "its certificate is not valid for the name {name}",
    64: "its certificate is not valid for the address {name}",
} | dict.fromkeys(
    (18, 19, 20, 21),
    "its certificate is not signed by an authority that this host trusts (see /etc/ssl/certs)",
)


class ClockReason(str):
    """A result of `reason` that a wrong time on this host can cause."""

    __slots__ = ()


def new_context(cafile: str | None = None) -> ssl.SSLContext:
    """Return settings for connections: TLS 1.2 or newer, and a valid certificate for the right name."""
    made = ssl.create_default_context(cafile=cafile)
    made.minimum_version = ssl.TLSVersion.TLSv1_2  # Debian's Python leaves this to the settings of OpenSSL
    return made


context = cache(new_context)  # for all upstream servers; to read the certificates takes 20 ms


@cache
def http2_context() -> ssl.SSLContext:
    """Return the settings for the upstream servers that are asked over HTTPS."""
    made = new_context()
    made.set_alpn_protocols(["h2"])
    return made


def reason(error: BaseException, name: str) -> str:
    """Tell why a server could not be reached whose certificate should be for `name`."""
    if isinstance(error, TimeoutError):
        return "it does not respond"
    if isinstance(error, ssl.SSLCertVerificationError):
        found = _REASONS.get(error.verify_code, f"its certificate is not accepted: {error.verify_message}")
        text = found.format(name=name, today=time.strftime("%Y-%m-%d"))
        return ClockReason(text) if error.verify_code in (_NOT_YET_VALID, _EXPIRED) else text
    if isinstance(error, ssl.SSLError):
        if "no application protocol" in str(error):
            return NO_HTTP2
        return f"the TLS handshake failed ({error.reason or error})"
    return getattr(error, "strerror", None) or str(error) or "it has closed the connection"
