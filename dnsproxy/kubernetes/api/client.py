"""Requests to the API server. Every failure, also one of the network, is an `ApiError`."""

from __future__ import annotations

import json
import re
import socket
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self, TypeAlias
from urllib.parse import quote

import aiohttp

from dnsproxy import __version__
from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import libc

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Mapping

    from dnsproxy.kubernetes.api.credentials import Credentials

Json: TypeAlias = dict[str, Any]

TIMEOUT: Final = 30.0  # seconds for a request
CONNECT_TIMEOUT: Final = 5.0
KEEPALIVE: Final = 5  # quiet seconds until TCP asks whether the server is still there
DEAD_AFTER: Final = 10  # seconds without any acknowledgement that end a connection
MAX_BODY: Final = 16 << 20  # bytes of a response or an event; etcd stores 1.5 MB, which JSON may make 9
MAX_DEPTH: Final = 64

_STRING_OR_BRACKET: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"|([\[{])|([\]}])')


class ApiError(DnsproxyError):
    """A request has failed. `status` is that of HTTP, or 0 without an answer; `retry_after` is in seconds."""

    def __init__(self, message: str, status: int = 0, retry_after: float = 0.0) -> None:
        super().__init__(message)
        self.status = status
        self.retry_after = retry_after


class Resource(NamedTuple):
    """A kind of object, such as `Resource("v1", "pods")`. An `optional` one may be missing."""

    api_version: str
    plural: str
    optional: bool = False

    def path(self, namespace: str = "", name: str = "") -> str:
        """Return the path of all objects, of those in a namespace, or of one."""
        parts = [*(("namespaces", namespace) if namespace else ()), self.plural, *filter(None, [name])]
        root = "apis" if "/" in self.api_version else "api"
        return f"/{root}/{self.api_version}/" + "/".join(quote(part, safe="") for part in parts)


class Client:
    """The connections to one API server, open inside `async with`."""

    def __init__(self, credentials: Credentials) -> None:
        self.credentials = credentials

    async def __aenter__(self) -> Self:
        connector = aiohttp.TCPConnector(limit=0, socket_factory=_probing_socket)
        headers = {"User-Agent": f"dnsproxy/{__version__}"}
        self._session = aiohttp.ClientSession(connector=connector, headers=headers)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def request(
        self, method: str, path: str, body: Json | None = None, query: Mapping[str, str] | None = None
    ) -> Json:
        """Return the object that the server answers. A PATCH is a merge patch."""
        limits = aiohttp.ClientTimeout(total=TIMEOUT, connect=CONNECT_TIMEOUT)
        async with self._response(method, path, body, query, limits) as response:
            return decode(await _body(response))

    async def events(self, path: str, query: Mapping[str, str], silence: float) -> AsyncGenerator[Json, None]:
        """Yield `{}` when a watch is open, then its events, until its end or `silence` quiet seconds."""
        limits = aiohttp.ClientTimeout(connect=CONNECT_TIMEOUT, sock_read=silence)
        async with self._response("GET", path, None, query, limits) as response:
            yield {}
            rest = b""  # a line that is cut off is dropped; the next watch repeats it
            try:
                async for chunk in response.content.iter_any():
                    *lines, rest = (rest + chunk).split(b"\n")
                    _check_size(len(rest))
                    for line in filter(None, lines):
                        yield decode(line)
            except TimeoutError:
                return  # no error yet: the next request shows whether the server is there

    @asynccontextmanager
    async def _response(
        self,
        method: str,
        path: str,
        body: Json | None,
        query: Mapping[str, str] | None,
        limits: aiohttp.ClientTimeout,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        server = self.credentials.server
        patch = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
        try:
            async with self._session.request(
                method,
                server + path,
                params=query,
                json=body,
                headers=self.credentials.headers() | patch,
                timeout=limits,
                allow_redirects=False,
                ssl=self.credentials.tls,
                server_hostname=self.credentials.server_name,
            ) as response:
                if response.status == HTTPStatus.UNAUTHORIZED:
                    self.credentials = self.credentials.read_again()
                if response.status >= HTTPStatus.MULTIPLE_CHOICES:
                    raise _refusal(response, await _body(response))
                yield response
        except aiohttp.ClientConnectorCertificateError as error:
            self.credentials = self.credentials.read_again()
            raise ApiError(f"the API server {server} is not trusted: {error.certificate_error}") from None
        except (aiohttp.ClientError, OSError) as error:
            reason = getattr(error, "strerror", None) or str(error) or "timeout"
            raise ApiError(f"no response from the API server {server}: {reason}") from None


def _probing_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    """Return a socket that notices a lost server. A watch only reads, so nothing else would."""
    family, kind, protocol, _, _ = address
    sock = socket.socket(family, kind, protocol)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    sock.setsockopt(socket.IPPROTO_TCP, libc.TCP_USER_TIMEOUT, DEAD_AFTER * 1000)
    return sock


async def _body(response: aiohttp.ClientResponse) -> bytes:
    body = bytearray()
    async for chunk in response.content.iter_any():
        body += chunk
        _check_size(len(body))
    return bytes(body)


def _check_size(size: int) -> None:
    if size > MAX_BODY:
        message = f"the response of the API server is larger than {MAX_BODY >> 20} MB"
        raise ApiError(message, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)


def _refusal(response: aiohttp.ClientResponse, body: bytes) -> ApiError:
    try:
        reason = decode(body)["message"]
    except (ApiError, KeyError):
        reason = response.reason
    pause = response.headers.get("Retry-After", "")
    message = f"the API server returned {response.status}: {reason}"
    return ApiError(message, response.status, int(pause) if pause.isdecimal() else 0)


def decode(text: bytes) -> Json:
    """Return the object in a JSON text."""
    try:
        value = json.loads(text)
    except RecursionError:
        # The server stores 10,000 levels, and Python reads fewer. One such object must not end a watch.
        return decode(_shallow(text))
    except ValueError:
        value = None
    if not isinstance(value, dict):
        raise ApiError("the response of the API server is not a JSON object")
    return value


def _shallow(text: bytes) -> bytes:
    """Return a JSON text with null in place of everything deeper than MAX_DEPTH."""
    kept, start, depth = [], 0, 0
    for token in _STRING_OR_BRACKET.finditer(text):
        if token[1]:
            depth += 1
            if depth == MAX_DEPTH:
                kept.append(text[start : token.start()])
                start = len(text)
        elif token[2]:
            if depth == MAX_DEPTH:
                start = token.end()
            depth -= 1
    return b"null".join([*kept, text[start:]])
