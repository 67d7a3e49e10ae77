"""The API that Docker and Podman share. Its socket is root on the host, so this client can only GET.

Paths have no version: each engine then uses its newest, and the few fields that we read are in all of them.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

import aiohttp

from dnsproxy.errors import DnsproxyError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

SOCKETS: Final = ("/run/docker.sock", "/run/podman/podman.sock")
TIMEOUT: Final = 20.0  # seconds; a question about a starting container is answered only when it runs
GREETING: Final = 5.0  # seconds for the first request; systemd accepts connections for an engine that hangs
MAX_REPLY: Final = 64 << 20  # bytes
MAX_EVENT: Final = 4 << 20  # bytes; an event has all labels of its container

# The engine filters, so health checks (three events each) cost us nothing. Podman knows `die` as `died`.
_EVENTS: Final = (
    "create", "init", "start", "restore", "rename", "die", "died", "destroy", "remove",
    "connect", "disconnect",
)  # fmt: skip


class EngineError(DnsproxyError):
    """The engine cannot be reached, or has refused a request."""


class NotFoundError(EngineError):
    """The engine has no such object, or none any more."""


def _may_exist(path: str) -> bool:
    """Tell whether a socket exists, or is in a folder that is closed to us, as Podman's is."""
    try:
        Path(path).stat()
    except OSError as error:
        return isinstance(error, PermissionError)
    return True


class Engine:
    """A client for `unix://PATH` or `tcp://HOST:PORT`; None: the first of the usual sockets that exists."""

    def __init__(self, host: str | None) -> None:
        usual = next((path for path in SOCKETS if _may_exist(path)), SOCKETS[0])
        self.host = host or f"unix://{usual}"

    async def __aenter__(self) -> Self:
        scheme, _, place = self.host.partition("://")
        self._session = aiohttp.ClientSession(
            f"http://{'engine' if scheme == 'unix' else place}",
            connector=aiohttp.UnixConnector(place) if scheme == "unix" else None,
            timeout=aiohttp.ClientTimeout(),  # no limit, because the stream of events never ends
            read_bufsize=MAX_EVENT // 2,  # aiohttp accepts a line of twice this size.
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def get(self, path: str, **query: str) -> Any:  # noqa: ANN401 - JSON
        """Return the object at a path."""
        async with self._request(path, **query) as response, asyncio.timeout(TIMEOUT):
            body = bytearray()
            async for chunk in response.content.iter_any():
                body += chunk
                if len(body) > MAX_REPLY:
                    raise ValueError(f"the response is larger than {MAX_REPLY >> 20} MB")
            return json.loads(body)

    async def version(self) -> Any:  # noqa: ANN401 - JSON
        """Return `/version`, which a working engine tells at once."""
        try:
            async with asyncio.timeout(GREETING):
                return await self.get("/version")
        except TimeoutError:
            message = (
                f"GET /version at {self.host}: no response within {GREETING:g} s; check the engine's log"
            )
            raise EngineError(message) from None

    async def events(self, subscribed: asyncio.Event) -> AsyncIterator[dict[str, Any]]:
        """Yield the events from the time when `subscribed` is set. Their end is an EngineError."""
        filters = json.dumps({"type": ["container", "network"], "event": _EVENTS})
        async with self._request("/events", filters=filters) as response:
            subscribed.set()
            async for line in response.content:
                if line.strip():
                    yield json.loads(line)
        raise EngineError(f"{self.host} closed the event stream")

    @asynccontextmanager
    async def _request(self, path: str, **query: str) -> AsyncIterator[aiohttp.ClientResponse]:
        request = f"GET {path} at {self.host}"
        try:
            async with asyncio.timeout(TIMEOUT):
                response = await self._session.get(path, params=query, allow_redirects=False)
            async with response:
                if response.status == HTTPStatus.NOT_FOUND:
                    raise NotFoundError(f"{request}: not found")
                if response.status == HTTPStatus.FORBIDDEN:
                    raise EngineError(
                        f"{request} is forbidden: allow it in the socket proxy in front of the engine"
                    )
                if response.status != HTTPStatus.OK:
                    raise EngineError(f"{request}: {response.status} {response.reason}")
                yield response
        except TimeoutError:
            raise EngineError(f"{request}: no response within {TIMEOUT:g} s") from None
        except aiohttp.ClientConnectorError as error:
            denied = isinstance(error.os_error, PermissionError)
            access = (
                "add dnsproxy to the group of the socket and of its directory, as `dnsproxy init docker` does"
            )
            fix = access if denied else "start it, or set docker.host"
            raise EngineError(f"cannot reach the engine at {self.host}: {error.strerror}; {fix}") from None
        except aiohttp.ClientPayloadError:
            raise EngineError(f"{request}: the connection was closed") from None
        except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError, ValueError) as error:
            raise EngineError(f"{request}: {error}") from None
