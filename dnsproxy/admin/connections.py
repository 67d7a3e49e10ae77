"""HTTP connections to the admin API: how many there are, and which requests over TCP are answered.

A loopback port can be reached by every user of the host and, through their browsers, by every web page they
visit. So over TCP a request needs a loopback address or `localhost` as its Host (a page whose own name
resolves to 127.0.0.1 cannot send that), it must not come from another page (Origin), and it needs the token
or the secrets of a browser that is logged in (`page.py`), except for metrics and health.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import socket
from contextlib import AsyncExitStack, asynccontextmanager
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from dnsproxy.admin import page
from dnsproxy.admin.api import HEALTH, LINK, OPERATIONS
from dnsproxy.admin.http import application, refusal
from dnsproxy.admin.metrics import registry_of
from dnsproxy.admin.page import Logins
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping, Sequence

    from aiohttp.typedefs import Handler, Middleware
    from prometheus_client import CollectorRegistry

    from dnsproxy.admin.openapi import Operation
    from dnsproxy.admin.state import State

CONNECTIONS: Final = 64  # on one listener; the next ones are closed at once
SHUTDOWN: Final = 1.0  # seconds for a request to end


def _is_ours(record: logging.LogRecord) -> bool:
    """Keep records about malformed HTTP out of the log: they may contain a token."""
    return not record.exc_info or not isinstance(record.exc_info[1], HttpProcessingError)


log = logging.getLogger("dnsproxy.admin.http")  # aiohttp's own words
log.addFilter(_is_ours)


async def answer(
    state: State,
    *,
    unix: socket.socket | None = None,
    port: socket.socket | None = None,
    metrics: socket.socket | None = None,
    open_port: Callable[[], socket.socket] | None = None,
    token: bytes = b"",
    per_endpoint: bool = False,
    registry: CollectorRegistry | None = None,
    operations: tuple[Operation, ...] = OPERATIONS,
    health: tuple[Operation, ...] = HEALTH,
    unix_guards: Sequence[Middleware] = (),
) -> None:
    """Answer on listening sockets until cancelled: everything, but on `metrics` only metrics and health.

    `open_port` makes the socket for the page as soon as somebody asks for a link, if `port` is not there.
    """
    registry = registry or registry_of(state, per_endpoint=per_endpoint)
    async with AsyncExitStack() as stack:
        link = None
        if open_port is not None:
            logins = Logins()
            app = application(state, registry, operations, _from_here, _known(token, logins))
            door = _Door(app, logins, stack, open_port)
            link = door.link
            if port is not None:
                await door.open(port)
        if unix is not None:
            app = application(state, registry, operations, *unix_guards)
            app[LINK] = link
            await stack.enter_async_context(_serving(app, unix))
        if metrics is not None:
            private = ip_address(metrics.getsockname()[0]).is_loopback
            app = application(state, registry, health, *([_from_here] if private else []))
            await stack.enter_async_context(_serving(app, metrics))
        await asyncio.Event().wait()


@asynccontextmanager
async def _serving(app: web.Application, sock: socket.socket) -> AsyncIterator[None]:
    loop = asyncio.get_running_loop()
    # A request's transport is None once its client has gone.
    requests: dict[asyncio.Transport | None, web.Request] = {}

    @web.middleware
    async def note_request(request: web.Request, handler: Handler) -> web.StreamResponse:
        transport = request.transport
        requests[transport] = request
        try:
            return await handler(request)
        finally:
            requests.pop(transport, None)

    app.middlewares.append(note_request)
    runner = web.AppRunner(app, access_log=None, logger=log, shutdown_timeout=SHUTDOWN)
    await runner.setup()
    answering = runner.server
    assert answering is not None, "a runner that is set up"

    def meet() -> asyncio.BaseProtocol:
        has_room = len(answering.connections) < CONNECTIONS or _evict(answering, requests)
        return answering() if has_room else _Full()

    listening = loop.create_unix_server if sock.family == socket.AF_UNIX else loop.create_server
    server = await listening(meet, sock=sock)
    try:
        yield
    finally:
        server.close()
        await runner.cleanup()


def _evict(answering: web.Server, requests: Mapping[asyncio.Transport | None, web.Request]) -> bool:
    """Close the oldest idle connection, so that idle clients cannot lock out others."""
    # A connection is busy only once its request has come in full, since the client may never send the rest.
    busy = {transport for transport, request in requests.items() if request.content.is_eof()}
    handlers = {handler.transport: handler for handler in answering.connections if handler.transport}
    idle = [transport for transport in handlers if transport not in busy and not transport.is_closing()]
    if not idle:
        return False
    # A client that is still sending or reading goes last. It is not spared, since it may never go on.
    evicted = min(idle, key=lambda each: each in requests or each.get_write_buffer_size() > 0)
    handlers[evicted].force_close()
    evicted.abort()  # It leaves the connections in the loop's next turn.
    return True


class _Full(asyncio.Protocol):
    """Closes a connection that is beyond the limit."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


@web.middleware
async def _from_here(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Refuse requests that a browser sends for a web page."""
    if not _is_here(request.host):
        return refusal(403, f"invalid host {request.host!r}: use localhost or the loopback address")
    origin = request.headers.get("Origin")
    if origin is not None and origin != f"http://{request.host}":
        return refusal(403, "requests from other web pages are not allowed")
    return await handler(request)


def _is_here(host: str) -> bool:
    """Tell whether a Host header means this host: localhost or a loopback address, with a port or not."""
    if host.startswith("["):
        name, bracket, port = host[1:].partition("]")
        port = port.removeprefix(":") if bracket else "?"
    else:
        name, _, port = host.partition(":")
    if port and not port.isdigit():
        return False
    try:
        return name.lower() == "localhost" or ip_address(name).is_loopback
    except ValueError:
        return False


class _Door:
    """The loopback port with the page and the API."""

    def __init__(
        self,
        app: web.Application,
        logins: Logins,
        stack: AsyncExitStack,
        open_port: Callable[[], socket.socket],
    ) -> None:
        self._app, self._logins, self._stack, self._open_port = app, logins, stack, open_port
        self._address: tuple[str, int] | None = None
        app[LINK] = self.link
        app.router.add_get("/", _page)
        app.router.add_post("/login", self._login)

    async def open(self, port: socket.socket) -> None:
        """Serve on a socket."""
        self._address = port.getsockname()[:2]
        await self._stack.enter_async_context(_serving(self._app, port))

    async def link(self) -> str:
        """Return a link that logs in one browser; NetworkError if another program has the port."""
        if self._address is None:
            await self.open(self._open_port())
        assert self._address is not None, "it is open"
        code = self._logins.invite(asyncio.get_running_loop().time())
        return f"http://{addresses.with_port(*self._address)}/#{code}"

    async def _login(self, request: web.Request) -> web.Response:
        found = self._logins.enter(_bearer(request), asyncio.get_running_loop().time())
        if found is None:
            return refusal(401, "this link has been used or has expired: `dnsproxy ui` prints a new one")
        cookie, key = found
        response = web.json_response({"key": key}, headers={"Cache-Control": "no-store"})
        response.set_cookie(_cookie(request), cookie, httponly=True, samesite="Strict")
        return response


async def _page(_: web.Request) -> web.Response:
    html, headers = page.document()
    return web.Response(text=html, content_type="text/html", headers=headers)


def _cookie(request: web.Request) -> str:
    """Return the name of the cookie. All ports of a host share their cookies, also those of ssh tunnels."""
    return f"dnsproxy-{request.url.port}"


def _bearer(request: web.Request) -> str:
    scheme, _, given = request.headers.get("Authorization", "").partition(" ")
    return given.strip() if scheme.lower() == "bearer" else ""


def _known(token: bytes, logins: Logins) -> Middleware:
    """Return the middleware that asks for the token or a login. The page itself has no secrets."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        given = _bearer(request)
        if (
            request.path in ("/", "/login")
            or (token and hmac.compare_digest(given.encode("utf-8", "surrogateescape"), token))
            or logins.knows(request.cookies.get(_cookie(request), ""), given)
        ):
            return await handler(request)
        message = "log in with a link from `dnsproxy ui`, or send the token in admin.token_file"
        return refusal(401, message, headers={"WWW-Authenticate": "Bearer"})

    return check
