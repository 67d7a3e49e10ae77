"""A router with clients behind a bridge and a server outside, and programs that talk through it.

    tv   10.0.0.10  fd00::10 --+
    ci   10.0.0.20  fd00::20 --+-- br0 -- router -- server  198.51.100.10 .11  2001:db8::10 ::11
    odd  10.0.0.30  fd00::30 --+

Each server answers a datagram and each piece of a stream with its own name, from the address that was asked.
"""

from __future__ import annotations

import errno
import queue
import re
import selectors
import socket
import subprocess
import tempfile
import threading
from contextlib import contextmanager
from ipaddress import ip_network
from pathlib import Path
from types import SimpleNamespace

from dnsproxy.demo.lab import Lab
from dnsproxy.rules.endpoints import Endpoint, EndpointTable, built_in_host
from dnsproxy.rules.peers import EVERY_KIND, Connections
from dnsproxy.rules.resolvers import resolvers_of
from dnsproxy.rules.snapshot import InForce
from helpers.router.source_ports import bind_fresh

SERVER = {4: "198.51.100.10", 6: "2001:db8::10"}
OTHER = {4: "198.51.100.11", 6: "2001:db8::11"}
ROUTER = {4: "10.0.0.1", 6: "fd00::1"}
TV, CI, ODD = ({4: f"10.0.0.{last}", 6: f"fd00::{last}"} for last in (10, 20, 30))
MACS = {"tv": "02:00:00:00:00:10", "ci": "02:00:00:00:00:20", "odd": "02:00:00:00:00:30"}

KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
REFUSED = {
    errno.ECONNREFUSED: "refused",  # TCP: reset
    errno.ECONNRESET: "refused",
    errno.EHOSTUNREACH: "refused",  # UDP over IPv4: prohibited
    errno.EACCES: "refused",  # UDP over IPv6: prohibited
    errno.EPERM: "refused",  # a program of the router itself
}
_PKTINFO = {4: (socket.IPPROTO_IP, 8), 6: (socket.IPPROTO_IPV6, 49)}


def without_owner(ruleset):
    """Return a listing that `nft` can load. Its tables are `owner`, or with a newer nft `owner,persist`."""
    return re.sub(r"flags owner\S*", "", ruleset)


class Server(threading.Thread):
    """Answers with `name` on a port of all addresses of a namespace, over UDP and TCP."""

    def __init__(self, ns, name, port):
        super().__init__(daemon=True)
        self.word, self._selector = name.encode(), selectors.DefaultSelector()
        self._ender, self._ended = socket.socketpair()
        self._selector.register(self._ended, selectors.EVENT_READ, None)
        self._open = [self._ender, self._ended]
        self.heard = queue.SimpleQueue()  # the datagrams
        for version, host in ((4, "0.0.0.0"), (6, "::")):
            family = socket.AF_INET if version == 4 else socket.AF_INET6
            for kind in KINDS.values():
                made = ns.call(lambda family=family, kind=kind: socket.socket(family, kind))
                made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if version == 6:
                    made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                if kind == socket.SOCK_DGRAM:
                    made.setsockopt(*_PKTINFO[version], 1)
                made.bind((host, port))
                if kind == socket.SOCK_STREAM:
                    made.listen()
                self._register(made, self._accept if kind == socket.SOCK_STREAM else self._datagram)
        self.start()

    def _register(self, made, answer):
        self._open.append(made)
        self._selector.register(made, selectors.EVENT_READ, answer)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def run(self):
        while True:
            for key, _ in self._selector.select():
                if key.data is None:
                    return
                try:
                    key.data(key.fileobj)
                except OSError:
                    self._selector.unregister(key.fileobj)

    def _accept(self, listener):
        self._register(listener.accept()[0], self._stream)

    def _stream(self, stream):
        if stream.recv(2000):
            stream.send(self.word)
        else:
            self._selector.unregister(stream)
            stream.close()

    def _datagram(self, made):
        data, asked, _, peer = made.recvmsg(2000, 100)
        self.heard.put(data)
        made.sendmsg([self.word], asked, 0, peer)

    def close(self):
        self._ender.send(b"x")
        self.join()
        for made in self._open:
            made.close()


class World:
    """The network above. The server answers on 80, 443 and 53, the router on 5353 (the proxy) and 8080."""

    def __init__(self, lab):
        self.lab = lab
        self.router, self.server, self.tv, self.ci, self.odd = (
            lab.namespace(name) for name in ("router", "server", "tv", "ci", "odd")
        )
        self.router.batch(["link add br0 type bridge", "link set br0 address 02:00:00:00:00:01 up"])
        self.router.address("br0", "10.0.0.1/24", "fd00::1/64")
        lab.link(
            self.server, self.router, _both(SERVER) + _both(OTHER), ["198.51.100.1/24", "2001:db8::1/64"]
        )
        for client, own in ((self.tv, TV), (self.ci, CI), (self.odd, ODD)):
            lab.link(client, self.router, _both(own), [])
            client.run("ip", "link", "set", "router", "address", MACS[client.name])
            client.sysctl("net.ipv6.conf.router.accept_ra", 0)
            self.router.run("ip", "link", "set", client.name, "master", "br0")
            for version in (4, 6):
                client.route("default", ROUTER[version])
        self.server.route("default", "198.51.100.1")
        self.server.route("default", "2001:db8::1")
        self.router.forward()
        self.router.sysctl("net.ipv4.icmp_ratelimit", 0)
        self.router.sysctl("net.ipv6.icmp.ratelimit", 0)
        web = Server(self.server, "web", 80)
        self.heard = web.heard
        places = [(self.server, "foreign", 53), (self.server, "web", 443), (self.ci, "neighbour", 80)]
        places += [(self.router, "host", 8080)]
        proxy = Server(self.router, "proxy", 5353)
        self.asked = proxy.heard
        self.programs = [web, proxy, *(Server(*place) for place in places)]

    def close(self):
        for program in self.programs:
            program.close()


def _both(addresses):
    return [f"{addresses[4]}/24", f"{addresses[6]}/64"]


def world():
    """Yield the network, for a fixture."""
    with Lab() as lab:
        made = World(lab)
        try:
            yield made
        finally:
            made.close()


@contextmanager
def control_group(directory):
    """Yield the path of a new control group, for the proxy; the file system is mounted on a directory."""
    subprocess.run(["mount", "-t", "cgroup2", "none", directory], check=True)
    # All runs on a machine share the hierarchy, and one that was killed leaves its groups behind.
    made = Path(tempfile.mkdtemp(prefix="pytest-", dir=directory))
    made.chmod(0o755)
    try:
        yield made
    finally:
        made.rmdir()
        subprocess.run(["umount", directory], check=True)


class Here:
    """The network namespace of the calling program, for `ask`."""

    @staticmethod
    def call(function):
        return function()


def ask(ns, address, kind="tcp", port=80, *, source=""):
    """Return the name of the server that answers a new connection, or "refused"; silence is an error."""
    try:
        with connected(ns, address, kind, port, source=source) as made:
            return again(made)
    except OSError as error:
        return _refused(error)


def send_igmp_report(ns, interface):
    """Send what the kernel sends for the members of multicast groups. OSError if a rule refuses it."""
    empty_report = bytes([0x22, 0, 0xDD, 0xFF, 0, 0, 0, 0])  # RFC 3376, with its checksum
    with ns.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_IGMP)) as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        raw.sendto(empty_report, ("224.0.0.22", 0))


def connected(ns, address, kind="tcp", port=80, *, source=""):
    """Return a socket in a namespace that is connected."""
    made = ns.call(lambda: socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, KINDS[kind]))
    try:
        made.settimeout(5)
        bind_fresh(made, source)
        host, _, scope = address.partition("%")
        made.connect((host, port, 0, int(scope)) if scope else (host, port))
    except OSError:
        made.close()
        raise
    return made


def again(made):
    """Return what the server says to one more packet of a connection, or "refused"."""
    try:
        made.send(b"hello")
        return made.recv(100).decode()
    except OSError as error:
        return _refused(error)


def _refused(error):
    if error.errno not in REFUSED:
        raise error
    return REFUSED[error.errno]


class Restricting:
    """A policy that restricts the endpoints whose names it was given; `more` are their other connections."""

    def __init__(self, *names, **more):
        self.names, self.more, self.timed = names, more, {}

    def connections(self, endpoint):
        return Connections(endpoint.name in self.names, **self.more)

    def restricts(self, endpoint):
        return endpoint.name in self.names

    def selecting(self, endpoint):
        return ()

    def selection(self, endpoint):
        return SimpleNamespace(audited=False, dns_server_names=frozenset())

    def terms(self, endpoint):
        return self.selection(endpoint), ()

    def resolvers(self, endpoint):
        return resolvers_of(())

    def kinds(self, endpoint):
        return EVERY_KIND if endpoint.name in self.names else ()


def endpoint(name, *prefixes, macs=()):
    packed = tuple(bytes.fromhex(mac.replace(":", "")) for mac in macs)
    return Endpoint("default", name, {}, tuple(map(ip_network, prefixes)), macs=packed)


def force(*endpoints, restricted=(), **more):
    """Return rules in force that restrict some endpoints."""
    return InForce(Restricting(*restricted, **more), EndpointTable(endpoints, built_in_host()))
