"""One HTTP request, and nothing else: no redirect, no proxy from the environment, no cookie, no netrc.

The certificate is verified against the system's store, which is read anew each time, because a process may
live longer than a root certificate. Failures are values and no exceptions: aiohttp's exceptions carry the
headers of the request, and the password is in them.

aiohttp repeats a GET by itself if the connection breaks off before the reply. An update must not be repeated,
so `_once` prevents it.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from dataclasses import dataclass, field, replace
from enum import Enum
from socket import AF_UNSPEC, AddressFamily
from typing import TYPE_CHECKING, Final, NamedTuple

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from yarl import URL

from dnsproxy import __version__
from dnsproxy.util import own_traffic, tls

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

LARGEST_BODY: Final = 65_536  # octets of a body
USER_AGENT: Final = f"dnsproxy-dyndns/{__version__}"


class Limits(NamedTuple):
    """Timeouts in seconds: for the connection with TLS, and for the whole request."""

    connect: float
    total: float


@dataclass(frozen=True, slots=True)
class Question:
    """One request. `url` is sent as it stands; the headers may hold credentials."""

    url: str
    method: str = "GET"
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    body: bytes | None = None
    family: AddressFamily = AF_UNSPEC  # of the socket
    may_send: Callable[[], bool] | None = None  # asked last, when the connection is open


@dataclass(frozen=True, slots=True)
class Response:
    """The answer; a body longer than `LARGEST_BODY` is cut there."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def whole(self) -> bool:
        """Whether the body is complete."""
        return len(self.body) < LARGEST_BODY


class Trouble(Enum):
    """The kinds of failures."""

    TLS = "tls"  # nothing was sent
    NETWORK = "network"
    TIMEOUT = "timeout"
    GARBLED = "garbled"  # an answer that is no HTTP


@dataclass(frozen=True, slots=True)
class Failure:
    """No response; `reason` is half a sentence to a person."""

    trouble: Trouble
    reason: str
    sent: bool = field(default=True, compare=False)  # False: it is certain that no byte of the request left


async def fetch(question: Question, limits: Limits, cafile: str | None = None) -> Response | Failure:
    """Make one request; `cafile` replaces the system's store of certificates."""
    gate = _SendGate(question.may_send)
    try:
        return await _fetch(question, limits, cafile, gate)
    except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
        return replace(_failure(error, limits), sent=gate.passed)


async def _fetch(question: Question, limits: Limits, cafile: str | None, gate: _SendGate) -> Response:
    context = await asyncio.to_thread(tls.new_context, cafile)
    connector = aiohttp.TCPConnector(
        family=question.family, ssl=context, force_close=True, resolver=_Resolver(), socket_factory=_socket
    )
    session = aiohttp.ClientSession(
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=limits.total, connect=limits.connect),
        auto_decompress=False,
        trust_env=False,
        middlewares=(_once(),),
        trace_configs=[gate.trace],
    )
    headers = {"User-Agent": USER_AGENT, "Accept": "*/*", "Accept-Encoding": "identity", **question.headers}
    async with (
        session,
        session.request(
            question.method,
            URL(question.url, encoded=True),
            headers=headers,
            data=question.body,
            allow_redirects=False,
        ) as response,
    ):
        return Response(response.status, response.headers, await _body(response.content))


class _Resolver(AbstractResolver):
    """Asks the daemon before the system, if the request is the daemon's own."""

    async def resolve(
        self, host: str, port: int = 0, family: AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        results = []
        for address in await own_traffic.addresses_of(host, family):
            version = socket.AF_INET6 if ":" in address else socket.AF_INET
            results.append(
                ResolveResult(hostname=host, host=address, port=port, family=version, proto=0, flags=0)
            )
        return results or await aiohttp.ThreadedResolver().resolve(host, port, family)

    async def close(self) -> None:
        """Do nothing, since it keeps no socket."""


def _socket(address: aiohttp.AddrInfoType) -> socket.socket:
    family, kind, protocol, *_ = address
    sock = socket.socket(family, kind, protocol)
    own_traffic.mark(sock)
    return sock


class _SendGate:
    """The last step before a request is written to its connection. `passed` tells whether it got that far."""

    def __init__(self, may_send: Callable[[], bool] | None) -> None:
        self.passed = False
        self._may_send = may_send
        self.trace = aiohttp.TraceConfig()
        self.trace.on_request_headers_sent.append(self._check)  # Despite its name, it runs before the write.

    async def _check(self, *_: object) -> None:
        if self._may_send is not None and not self._may_send():
            raise aiohttp.ClientConnectionError
        self.passed = True


def _once() -> aiohttp.ClientMiddlewareType:
    sent = False

    async def middleware(
        request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        nonlocal sent
        if sent:
            raise aiohttp.ClientConnectionError
        sent = True
        return await handler(request)

    return middleware


async def _body(content: aiohttp.StreamReader) -> bytes:
    body = b""
    while len(body) < LARGEST_BODY and (part := await content.read(LARGEST_BODY - len(body))):
        body += part
    return body


def _failure(error: Exception, limits: Limits) -> Failure:
    """Return the failure in our own words, because the text of the error may quote the request."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        reason = getattr(error.certificate_error, "verify_message", "") or "it does not match the host name"
        return Failure(Trouble.TLS, f"the certificate is not trusted: {reason}")
    if isinstance(error, ssl.SSLError | aiohttp.ClientSSLError):
        return Failure(Trouble.TLS, "the TLS handshake failed")
    if isinstance(error, aiohttp.ClientConnectorDNSError):
        return Failure(Trouble.NETWORK, "cannot resolve the server's name")
    if isinstance(error, aiohttp.ConnectionTimeoutError):
        return Failure(Trouble.NETWORK, f"cannot connect within {limits.connect:g} s")
    if isinstance(error, TimeoutError):
        return Failure(Trouble.TIMEOUT, f"no response within {limits.total:g} s")
    if isinstance(error, aiohttp.ClientConnectorError):
        return Failure(Trouble.NETWORK, f"cannot connect: {error.os_error.strerror or 'unreachable'}")
    if isinstance(error, aiohttp.ClientConnectionError | aiohttp.ClientPayloadError | OSError):
        return Failure(Trouble.NETWORK, "the connection was interrupted")
    return Failure(Trouble.GARBLED, "the response is not valid HTTP")
