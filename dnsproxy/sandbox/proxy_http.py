"""One connection of the command to its HTTP proxy: each request is judged, and then goes to the real one.

Every request is parsed and written anew, also on a connection that is kept alive. Bytes pass unread only
after the company's proxy has agreed to a tunnel.
"""

from __future__ import annotations

import asyncio
import re
import socket
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import h11

from dnsproxy.firewall.name_checks.http import with_ascii_target
from dnsproxy.sandbox.stream import reset_on_close

if TYPE_CHECKING:
    from dnsproxy.sandbox.reading import NameCheck

_AUTHORITY: Final = (
    rb"(?P<authority>(?:(?P<name>[-\w.]+)|\[(?P<address>[0-9a-f:.]+)\])(?::(?P<port>\d{1,5}))?)"
)
_TUNNEL: Final = re.compile(_AUTHORITY, re.IGNORECASE)
_URL: Final = re.compile(rb"(?P<scheme>https?|ftp)://" + _AUTHORITY + rb"(?:[/?].*)?", re.IGNORECASE)
_PORTS: Final = {b"http": 80, b"https": 443, b"ftp": 21}
_LARGEST_HEAD: Final = 128 * 1024  # octets; Kerberos tickets are large
_PIECE: Final = 256 * 1024


class Target(NamedTuple):
    """Where a request wants to go. `authority` is that as the client wrote it."""

    host: str
    port: int
    is_tunnel: bool
    authority: bytes


class RequestError(Exception):
    """A request gets our own answer, with this status and text."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class Route(Protocol):
    """The way through one company proxy."""

    @property
    def authorization(self) -> bytes:
        """The value for Proxy-Authorization, or nothing."""

    async def admit(self, target: Target) -> NameCheck | None:
        """Return the judge of a tunnel's TLS name, if that counts. RequestError if the target is refused."""

    async def connect(self) -> socket.socket:
        """Return a new connection to the proxy. RequestError if there is none."""

    def password_refused(self) -> None:
        """Note that the proxy has refused the password."""


class Tunnel(NamedTuple):
    """Two sockets that carry no more HTTP, and the judge of the first data."""

    inner: socket.socket
    outer: socket.socket
    check: NameCheck | None


class _Peer:
    """A socket that speaks HTTP/1.1."""

    def __init__(self, sock: socket.socket, role: type[h11.CLIENT | h11.SERVER]) -> None:
        self.sock, self.http = sock, h11.Connection(role, _LARGEST_HEAD)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    async def send(self, event: h11.Event) -> None:
        if data := self.http.send(event):
            await asyncio.get_running_loop().sock_sendall(self.sock, data)

    async def receive(self) -> object:
        while (event := self.http.next_event()) is h11.NEED_DATA:
            await self.readable()
            with suppress(BlockingIOError):
                size = _PIECE
                if self.http.their_state is not h11.SEND_BODY:
                    # A head is read line by line, so that the first data of a tunnel stays in the socket.
                    size = self.sock.recv(4096, socket.MSG_PEEK).find(b"\n") + 1 or 4096
                data = self.sock.recv(size)
                if self._awaits_request_line():
                    data = with_ascii_target(data)
                self.http.receive_data(data)
        return event

    def _awaits_request_line(self) -> bool:
        is_before_request = self.http.our_role is h11.SERVER and self.http.their_state is h11.IDLE
        return is_before_request and b"\n" not in self.http.trailing_data[0]

    async def readable(self) -> None:
        loop, ready = asyncio.get_running_loop(), asyncio.Event()
        if self.has_news():
            await asyncio.sleep(0)  # a fast download must not keep DNS and the other connections waiting
            return
        loop.add_reader(self.sock.fileno(), ready.set)
        try:
            await ready.wait()
        finally:
            loop.remove_reader(self.sock.fileno())

    def has_news(self) -> bool:
        """Tell whether data, the end or an error waits in the socket."""
        try:
            self.sock.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return False
        return True


class Session:
    """Serves one client. It keeps one connection to the proxy, as logins such as NTLM require."""

    def __init__(self, sock: socket.socket, route: Route) -> None:
        self._client, self._route = _Peer(sock, h11.SERVER), route
        self._proxy: _Peer | None = None

    async def serve(self) -> Tunnel | None:
        """Return when the connection has become a tunnel, or else when it is closed."""
        tunnel = None
        try:
            tunnel = await self._serve_requests()
        except* RequestError as errors:
            await self._answer(errors.exceptions[0])
        except* (OSError, h11.ProtocolError):
            reset_on_close(self._client.sock)  # or half a download could look whole
        finally:
            if tunnel is None:
                self._client.sock.close()
                self._hang_up()
        return tunnel

    async def _serve_requests(self) -> Tunnel | None:
        client = self._client
        while request := await self._next_request():
            target = _target_of(request)
            check = await self._route.admit(target)
            proxy = self._proxy or _Peer(await self._route.connect(), h11.CLIENT)
            self._proxy = proxy
            await proxy.send(self._rewritten(request, target))
            async with asyncio.TaskGroup() as tasks:
                # The answer may come before the end of the body, and `100 Continue` before its beginning.
                upload = tasks.create_task(self._upload(proxy))
                await self._download(proxy, target)
                upload.cancel()
            if proxy.http.their_state is h11.SWITCHED_PROTOCOL:
                if client.http.trailing_data[0]:
                    raise ConnectionAbortedError  # it was sent behind an earlier body, and escapes the check
                return Tunnel(client.sock, proxy.sock, check)
            if not _start_next_cycle(proxy):
                self._hang_up()
            if not _start_next_cycle(client):
                await self._linger()
                break
        return None

    async def _next_request(self) -> h11.Request | None:
        try:
            request = await self._client.receive()
        except h11.RemoteProtocolError as error:
            raise RequestError(error.error_status_hint, "invalid HTTP request") from None
        try:
            if self._proxy and self._proxy.has_news():  # the proxy has closed the idle connection
                self._hang_up()
        except OSError:
            self._hang_up()
        return request if isinstance(request, h11.Request) else None

    def _rewritten(self, request: h11.Request, target: Target) -> h11.Request:
        # Another Host could lead to another site on the same server (RFC 9112 section 3.2.2).
        own = [(b"Host", target.authority)]
        if self._route.authorization:
            own.append((b"Proxy-Authorization", self._route.authorization))
        replaced = {name.lower() for name, _ in own}
        others = [
            (name, value) for name, value in request.headers.raw_items() if name.lower() not in replaced
        ]
        return h11.Request(method=request.method, target=request.target, headers=own + others)

    async def _upload(self, proxy: _Peer) -> None:
        while isinstance(event := await self._client.receive(), h11.Data):
            try:
                await proxy.send(event)
            except OSError:
                return  # its answer may still say why it has hung up
        await proxy.send(h11.EndOfMessage())
        # A client that gives up must not leave a connection behind that waits for a silent server.
        await self._client.readable()
        if not self._client.sock.recv(1, socket.MSG_PEEK):
            raise ConnectionAbortedError

    async def _download(self, proxy: _Peer, target: Target) -> None:
        client = self._client
        while True:
            event = await proxy.receive()
            if isinstance(event, h11.Response | h11.InformationalResponse):
                self._keep_password_secret(event, target)
                # h11 writes only HTTP/1.1, whatever the proxy speaks.
                head = type(event)(status_code=event.status_code, reason=event.reason, headers=event.headers)
                await client.send(head)
            elif isinstance(event, h11.Data):
                await client.send(event)
            elif isinstance(event, h11.EndOfMessage):
                await client.send(h11.EndOfMessage())
                return
            else:
                raise ConnectionResetError
            if proxy.http.their_state is h11.SWITCHED_PROTOCOL:
                return

    def _keep_password_secret(
        self, response: h11.Response | h11.InformationalResponse, target: Target
    ) -> None:
        """Replace the proxy's own error pages: those of Squid can quote the request with its password."""
        status = response.status_code
        if not self._route.authorization or status < HTTPStatus.BAD_REQUEST:
            return
        if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            self._route.password_refused()
        elif not (target.is_tunnel or b"x-squid-error" in dict(response.headers)):
            return
        raise RequestError(status, f"the corporate proxy answered {status} for {target.authority.decode()}")

    async def _answer(self, error: Exception) -> None:
        assert isinstance(error, RequestError)
        body = f"dnsproxy: {error}\n".encode()
        headers = [
            ("Content-Type", "text/plain"),
            ("Content-Length", str(len(body))),
            ("Connection", "close"),
        ]
        reason = next((status.phrase for status in HTTPStatus if status == error.status), "Error")
        with suppress(OSError, h11.ProtocolError):  # the answer to HEAD has no body
            await self._client.send(h11.Response(status_code=error.status, reason=reason, headers=headers))
            await self._client.send(h11.Data(body))
        await self._linger()

    async def _linger(self) -> None:
        """Take what the client still sends: closing over unread data would reset it before it reads."""
        with suppress(OSError):  # also the timeout
            self._client.sock.shutdown(socket.SHUT_WR)
            async with asyncio.timeout(5):
                while True:
                    await self._client.readable()
                    if not self._client.sock.recv(_PIECE):
                        return

    def _hang_up(self) -> None:
        if self._proxy:
            self._proxy.sock.close()
        self._proxy = None


def _start_next_cycle(peer: _Peer) -> bool:
    """Prepare for the next request; False if the connection cannot have one."""
    reusable = peer.http.our_state is h11.DONE and peer.http.their_state is h11.DONE
    if reusable:
        peer.http.start_next_cycle()
    return reusable


def _target_of(request: h11.Request) -> Target:
    """Return the target of a request. RequestError if the company's proxy might read another into it."""
    headers, is_tunnel = dict(request.headers), request.method == b"CONNECT"
    is_chunked, length = b"transfer-encoding" in headers, headers.get(b"content-length")
    if (is_chunked and length is not None) or (is_tunnel and (is_chunked or int(length or 0))):
        raise RequestError(HTTPStatus.BAD_REQUEST, "the length of this request is ambiguous")
    if request.method.upper() == b"TRACE":  # its answer is the request, with the password
        raise RequestError(HTTPStatus.METHOD_NOT_ALLOWED, "TRACE is not passed on")
    if parts := (_TUNNEL if is_tunnel else _URL).fullmatch(request.target):
        port = int(parts["port"] or (0 if is_tunnel else _PORTS[parts["scheme"].lower()]))
        if 0 < port < 65536:
            return Target((parts["name"] or parts["address"]).decode(), port, is_tunnel, parts["authority"])
    raise RequestError(HTTPStatus.BAD_REQUEST, "expected CONNECT HOST:PORT, or a whole URL without a user")
