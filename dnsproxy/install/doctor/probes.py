"""Probes for `dnsproxy doctor`: sockets, /proc, other network namespaces, the `nft` command."""

from __future__ import annotations

import errno
import os
import shutil
import socket
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import dns.exception
import dns.message
import dns.query
import dns.rcode

from dnsproxy.errors import DnsproxyError, NetworkError
from dnsproxy.linux import sockets
from dnsproxy.linux.netns import inside
from dnsproxy.util import tls

if TYPE_CHECKING:
    from dns.message import Message

    from dnsproxy.wire.addresses import ServerAddress

CAPABILITIES = {"CAP_NET_BIND_SERVICE": 10, "CAP_NET_ADMIN": 12}  # linux/capability.h
TRANSPORTS = {False: "UDP", True: "TCP"}  # by `stream`
RESOLV_CONF = Path("/etc/resolv.conf")
REPLY = 2.0  # seconds for one answer; a resolver with an empty cache needs about one

_SO_MARK = getattr(socket, "SO_MARK", 36)
_OURS = {15, 18}  # extended errors (RFC 8914) Blocked and Prohibited, with which we refuse


class ClientNetwork(NamedTuple):
    """A client: its network namespace and its resolv.conf."""

    title: str
    net: Path
    resolv_conf: Path

    @property
    def is_host(self) -> bool:
        """Whether it shares the network of this host, as a container with `--network host` does."""
        try:
            return self.net.samefile("/proc/self/ns/net")
        except OSError:  # The process has ended meanwhile.
            return False


def client(netns: str | None, pid: int | None) -> ClientNetwork | None:
    """Return the client that options name; DnsproxyError if it is not there."""
    if netns is not None:
        own = Path("/etc/netns", netns, "resolv.conf")  # `ip netns exec` shows it in place of the host's
        found = ClientNetwork(f"namespace {netns}", Path("/run/netns", netns),
                       own if own.exists() else RESOLV_CONF)  # fmt: skip
    elif pid is not None:
        found = ClientNetwork(
            f"process {pid}", Path(f"/proc/{pid}/ns/net"), Path(f"/proc/{pid}/root/etc/resolv.conf")
        )
    else:
        return None
    if not found.net.exists():
        raise DnsproxyError(f"{found.title} does not exist: see `ip netns list` and `ps`")
    return found


# -- asking a server


class DnsReply(NamedTuple):
    """A reply: its code as text, whether this proxy refused, and the seconds that it took."""

    rcode: str
    ours: bool
    seconds: float


def ask(
    server: ServerAddress, name: str, *, stream: bool, mark: int = 0, net: Path | None = None
) -> DnsReply | str:
    """Ask a server for a name; return the reply, or the reason why there is none."""
    query = dns.message.make_query(name, "NS", payload=1232)
    began = time.monotonic()
    try:
        reply = _asked(server, query, stream=stream, mark=mark, net=net)
    except TimeoutError:
        return f"no answer within {REPLY:g} s"
    except (OSError, NetworkError) as error:
        return tls.reason(error, server.certificate)
    except dns.exception.DNSException:
        return "the reply is not a DNS message"
    ours = any(error.code in _OURS for error in reply.extended_errors())
    return DnsReply(dns.rcode.to_text(reply.rcode()), ours, time.monotonic() - began)


def _asked(server: ServerAddress, query: Message, *, stream: bool, mark: int, net: Path | None) -> Message:
    kind = socket.SOCK_STREAM if stream else socket.SOCK_DGRAM
    family = socket.AF_INET6 if ":" in server.address else socket.AF_INET
    make = partial(socket.socket, family, kind)
    with make() if net is None else inside(net, make) as sock:
        sock.settimeout(REPLY)
        if mark:
            _mark(sock, mark)
        # Only getaddrinfo keeps the interface of a link-local address, as in fe80::1%eth0.
        sock.connect(socket.getaddrinfo(*server[:2], family, kind, flags=socket.AI_NUMERICHOST)[0][4])
        if server.path:
            return _posted(sock, server, query)
        if server.certificate:
            with tls.context().wrap_socket(sock, server_hostname=server.certificate) as secured:
                return _streamed(secured, query)
        if stream:
            return _streamed(sock, query)
        dns.query.send_udp(sock, query, None)
        reply: Message = dns.query.receive_udp(sock, ignore_errors=True, query=query)[0]
        return reply


def _streamed(sock: socket.socket, query: Message) -> Message:
    dns.query.send_tcp(sock, query)
    try:
        return dns.query.receive_tcp(sock)[0]
    except EOFError:
        raise ConnectionResetError(errno.ECONNRESET, "the connection was closed without an answer") from None


def _posted(sock: socket.socket, server: ServerAddress, query: Message) -> Message:
    from dnsproxy.proxy.transport.doh import DohSession

    session = DohSession(server.certificate, server.port, server.path)
    session.ask(query.to_wire())
    with tls.http2_context().wrap_socket(sock, server_hostname=server.certificate) as secured:
        if secured.selected_alpn_protocol() != "h2":
            raise NetworkError(tls.NO_HTTP2)
        deadline = time.monotonic() + REPLY
        while time.monotonic() < deadline:
            secured.sendall(session.take_output())
            data = secured.recv(65_536)
            if not data:
                raise NetworkError("the connection was closed without an answer")
            results = session.feed(data)
            if results.failures:
                raise NetworkError(results.failures[0][1])
            if results.answers:
                return dns.message.from_wire(results.answers[0])
    raise TimeoutError


def _mark(sock: socket.socket, mark: int) -> None:
    try:
        sock.setsockopt(socket.SOL_SOCKET, _SO_MARK, mark)
    except PermissionError:
        return  # then a firewall that lets only marked queries out will say so by silence


# -- processes that hold a port


def bind_error(address: str, port: int, *, stream: bool) -> OSError | None:
    """Bind a socket to an address and close it; return the error, if any."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM if stream else socket.SOCK_DGRAM) as sock:
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            if stream:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((address, port))
    except OSError as error:
        return error
    return None


def holders(port: int, *, stream: bool) -> dict[int, str]:
    """Return the processes (ID -> command) that hold a port, as far as /proc shows them to this user."""
    inodes = {f"socket:[{inode}]" for inode in sockets.inodes_at(port, stream=stream)}
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        if inodes and _has(process, inodes):
            command = _line(process / "comm")  # the kernel keeps only 15 characters
            found[int(process.name)] = "systemd-resolved" if command == "systemd-resolve" else command
    return found


def _has(process: Path, inodes: set[str]) -> bool:
    try:
        return any(str(entry.readlink()) in inodes for entry in (process / "fd").iterdir())
    except OSError:  # it has gone, or is not ours to see
        return False


def _line(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return "?"


# -- rights


def capabilities(pid: int | str = "self") -> set[str] | None:
    """Return the rights of CAPABILITIES that a process has; None if they cannot be read."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return None
    bits = int(status.partition("CapEff:")[2].split()[0], 16)
    return {name for name, bit in CAPABILITIES.items() if bits >> bit & 1}


def first_free_port() -> int:
    """Return the lowest port that may be bound without a right."""
    found = _line(Path("/proc/sys/net/ipv4/ip_unprivileged_port_start"))
    return int(found) if found.isdigit() else 1024


# -- nft


def nft(*arguments: str, stdin: str = "") -> str:
    """Run `nft` and return its output; DnsproxyError has the first line of its errors."""
    tool = shutil.which("nft", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")
    if tool is None:
        raise DnsproxyError("the command nft is not installed")
    done = subprocess.run([tool, *arguments], input=stdin, capture_output=True, text=True, check=False)
    if done.returncode:
        raise DnsproxyError(done.stderr.strip().partition("\n")[0] or "nft failed")
    return done.stdout


def sandbox_error() -> str:
    """Return the message of `dnsproxy exec` if it cannot run an empty command."""
    command = [sys.executable, "-Pm", "dnsproxy", "exec", "--", sys.executable, "-Sc", ""]
    # `exec` creates tmux's folder in /tmp to cover it, but `doctor` has to leave the machine unchanged.
    # No folder can be created below /dev/null, and `exec` then skips that step.
    variables = os.environ | {"TMUX_TMPDIR": os.devnull}
    try:
        done = subprocess.run(
            command, env=variables, input="", capture_output=True, text=True, timeout=60, check=False
        )
    except subprocess.TimeoutExpired:
        return "timed out after a minute"
    if done.returncode == 0:
        return ""
    return done.stderr.removeprefix("dnsproxy: ").strip() or f"exit code {done.returncode}"
