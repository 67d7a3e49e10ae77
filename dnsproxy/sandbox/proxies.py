"""A company's proxy. It leads anywhere, so the command gets one of ours in its place.

    command --HTTP--> a listener on its loopback --judged by the Inspector--> the company's proxy

`proxy_variables.py` reads the environment, and `proxy_http.py` speaks HTTP. Only runs that have a proxy
import these files.
"""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.daemon.eventloop import Threads
from dnsproxy.linux.hosts_file import is_loopback
from dnsproxy.linux.links import family_of
from dnsproxy.sandbox import proxy_variables
from dnsproxy.sandbox.proxy_http import RequestError, Session
from dnsproxy.sandbox.record import ENTRIES, Refusal
from dnsproxy.sandbox.sockets import bound
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from dnsproxy.linux.netns import Namespace
    from dnsproxy.sandbox.inspector import Inspector
    from dnsproxy.sandbox.network import Network
    from dnsproxy.sandbox.options import Options
    from dnsproxy.sandbox.proxy_http import Target
    from dnsproxy.sandbox.proxy_variables import CompanyProxy
    from dnsproxy.sandbox.reading import NameCheck
    from dnsproxy.sandbox.tcp import TcpRelay

_REMEMBERED: Final = 30.0  # seconds that a lookup is used
_LOOKUP_TIMEOUT: Final = 12.0  # the C library asks its second server after 5 s, and the third after 10
_SHORT_LOOKUP_TIMEOUT: Final = (
    3.0  # with --proxy-resolves: a company's DNS may never answer for outside names
)
_CONNECT_TIMEOUT: Final = 10.0  # for each address of the proxy


class _Found(NamedTuple):
    """The packed addresses of a name, and the name at the end of its CNAMEs."""

    addresses: list[bytes]
    canonical: str = ""


class HostLookups:
    """Finds addresses as a program on the host would, also in /etc/hosts."""

    def __init__(self, host: Namespace) -> None:
        self._host, self._threads = host, Threads()
        self._known: dict[str, tuple[float, asyncio.Future[_Found]]] = {}  # with the time of the start

    async def addresses(self, name: str, patience: float = _LOOKUP_TIMEOUT) -> list[bytes]:
        """Return the packed addresses of a name; none if the host cannot resolve it in time."""
        return (await self.find(name, patience)).addresses

    async def find(self, name: str, patience: float) -> _Found:
        """Return the addresses of a name as `addresses` does, with its canonical name."""
        clock = asyncio.get_running_loop().time
        if name not in self._known or self._known[name][0] + _REMEMBERED < clock():
            if len(self._known) >= ENTRIES:
                self._known.clear()
            try:
                # A thread is born in the network namespace of the thread that starts it.
                thread = self._host.call(self._threads.submit, _addresses_of, name)
            except RuntimeError:  # this must not pass for a name that has no address
                raise RequestError(HTTPStatus.SERVICE_UNAVAILABLE, "too many lookups are waiting") from None
            self._known[name] = clock(), asyncio.wrap_future(thread)
        started, lookup = self._known[name]
        if not lookup.done():
            await asyncio.wait([lookup], timeout=max(0.0, started + patience - clock()))
        found = lookup.result() if lookup.done() else _Found([])
        if not found.addresses and clock() < started + patience:
            self._known.pop(name, None)  # the host may be between two networks, and to ask again is quick
        return found


def _addresses_of(name: str) -> _Found:
    try:
        answers = socket.getaddrinfo(name.encode(), None, type=socket.SOCK_STREAM, flags=socket.AI_CANONNAME)
    except (OSError, UnicodeError):
        return _Found([])
    found = dict.fromkeys(addresses.from_text(str(answer[4][0])) for answer in answers)
    return _Found(list(found), answers[0][3] if answers else "")


class Proxies:
    """All proxies of the environment.

    After `start`, `variables` are the changes for the command's environment, and `places` the hosts and
    ports of the proxies, which the report must not suggest.
    """

    def __init__(self, options: Options, network: Network, inspector: Inspector, tcp: TcpRelay) -> None:
        self.variables: dict[str, str] = {}
        self.places: set[tuple[str, int]] = set()
        self.ports: set[int] = set()  # of our listeners on the command's loopback
        self.problems: dict[str, None] = {}  # for the user, when the command has ended
        self._options, self._network, self._inspector, self._tcp = options, network, inspector, tcp
        self._private = [addresses.network(text) for text in options.private]
        self._lookups = HostLookups(network.host)
        self._routes: dict[socket.socket, _Route] = {}  # by listener

    async def start(self) -> list[str]:
        """Listen in place of each proxy that the command may not use by itself. Return lines for the user."""
        proxies, notes = proxy_variables.find(os.environ)
        lines = [f"note: {note}" for note in notes]
        for proxy, variables in proxies.items():
            if await self._is_allowed(proxy):
                lines.append(
                    f"warning: the proxy {proxy} ({variables[0]}) is allowed, so the command reaches all "
                    "that the proxy does. Allow only the names: they are sent through the proxy automatically"
                )
                continue
            listener = bound(self._network.command, socket.SOCK_STREAM, ("127.0.0.1", 0))
            listener.listen(socket.SOMAXCONN)
            self._routes[listener], port = _Route(self, proxy), listener.getsockname()[1]
            self.variables |= dict.fromkeys(variables, f"http://127.0.0.1:{port}")
            self.places.add((proxy.host.removesuffix("."), proxy.port))
            self.ports.add(port)
        if self.variables:
            self.variables |= proxy_variables.without_loopback(os.environ)
        return list(dict.fromkeys(lines))

    async def _is_allowed(self, proxy: CompanyProxy) -> bool:
        """Tell whether the options open the proxy's own port."""
        try:
            name, found = b"", [addresses.from_text(proxy.host)]
        except ValueError:
            name, found = names.from_text(proxy.host), []
        # Most runs allow neither the name nor any address, and do not wait for a lookup.
        if name and (proxy.port in self._options.host_ports or self._inspector.may_open(name)):
            found = await self._lookups.addresses(proxy.host)
        return any(
            proxy.port in self._options.host_ports
            if is_loopback(address)
            else self._inspector.opens(name, address, proxy.port, self._private)
            for address in found
        )

    async def run(self) -> None:
        """Serve the command until cancelled."""
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as tasks:
            try:
                for listener, route in self._routes.items():
                    loop.add_reader(listener, self._accept, listener, route, tasks)
                await loop.create_future()
            finally:
                for listener in self._routes:
                    loop.remove_reader(listener)

    def _accept(self, listener: socket.socket, route: _Route, tasks: asyncio.TaskGroup) -> None:
        try:
            inner, _ = listener.accept()
        except OSError:
            return
        inner.setblocking(False)
        if self._tcp.reserve():
            tasks.create_task(self._serve(inner, route))
        else:
            self._tcp.join(inner, None)

    async def _serve(self, inner: socket.socket, route: _Route) -> None:
        try:
            if tunnel := await Session(inner, route).serve():
                self._tcp.join(*tunnel)
        except Exception as error:  # one connection must not end the others; its text might quote a request
            self.problems[f"a request to the proxy failed with {type(error).__name__}"] = None
        finally:
            self._tcp.unreserve()

    async def admit(self, target: Target) -> NameCheck | None:
        """Judge a request as `Route.admit` does."""
        where = addresses.with_port(target.host, target.port)
        name, found = await self._addresses_if_allowed(target.host)
        if not found and self._options.learn and not self._options.proxy_resolves:
            self.problems["only the proxy can resolve some names: pass --proxy-resolves with --policy"] = None
        refusal = self._inspector.judge_request(
            name,
            found,
            target.port,
            self._private,
            unresolved=self._options.proxy_resolves,
            is_tunnel=target.is_tunnel,
        )
        if refusal is Refusal.UNRESOLVED:
            raise RequestError(
                HTTPStatus.FORBIDDEN, f"{target.host} has no address here: see --proxy-resolves"
            )
        if refusal:
            raise RequestError(HTTPStatus.FORBIDDEN, f"{where} is not allowed")
        return self._inspector.requested(name, found, target.port, is_tunnel=target.is_tunnel)

    async def _addresses_if_allowed(self, host: str) -> tuple[bytes, list[bytes]]:
        """Return the wire name of a host, which is empty for an address, and its addresses."""
        with suppress(ValueError):
            return b"", [addresses.from_text(host)]
        try:
            name = names.from_text(host)
        except ValueError:
            raise RequestError(HTTPStatus.BAD_REQUEST, f"invalid name {host}") from None
        if not self._inspector.admits_lookup(name):  # a refused name must not reach a DNS server
            raise RequestError(HTTPStatus.FORBIDDEN, f"{host} is not allowed")
        patience = _SHORT_LOOKUP_TIMEOUT if self._options.proxy_resolves else _LOOKUP_TIMEOUT
        found = await self._lookups.find(host, patience)
        with suppress(ValueError):  # there is no canonical name, or an odd one
            if not self._inspector.admits_target(name, names.from_text(found.canonical)):
                raise RequestError(HTTPStatus.FORBIDDEN, f"{host} leads to a denied name")
        return name, found.addresses

    async def connect(self, proxy: CompanyProxy) -> socket.socket:
        """Return a connection from the host to the first address of a proxy that accepts."""
        reason = "its name has no address"
        for address in map(addresses.to_text, await self._lookups.addresses(proxy.host)):
            try:
                return await self._connect_to(address, proxy.port)
            except OSError as error:
                reason = os.strerror(error.errno) if error.errno else "timeout"
        problem = f"cannot connect to the proxy {proxy}: {reason}"
        self.problems[problem] = None
        raise RequestError(HTTPStatus.BAD_GATEWAY, problem)

    async def _connect_to(self, address: str, port: int) -> socket.socket:
        sock = self._network.host.socket(family_of(address), socket.SOCK_STREAM)
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT):
                await asyncio.get_running_loop().sock_connect(sock, (address, port))
        except BaseException:
            sock.close()
            raise
        return sock


class _Route:
    """The `Route` through one of the proxies."""

    def __init__(self, proxies: Proxies, proxy: CompanyProxy) -> None:
        self._proxies, self._proxy = proxies, proxy
        self.authorization, self.admit = proxy.authorization, proxies.admit

    async def connect(self) -> socket.socket:
        return await self._proxies.connect(self._proxy)

    def password_refused(self) -> None:
        self._proxies.problems[f"the proxy {self._proxy} did not accept the user and password"] = None
