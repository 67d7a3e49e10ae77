"""Small servers and clients for the tests of `dnsproxy exec`.

python exec_peers.py serve                      in the directory with the certificate
python exec_peers.py proxy PORT                 stands in for a company's proxy
python exec_peers.py 'tcp www.example.test 7000' ...   prints one result for each probe
"""

import hashlib
import random
import select
import socket
import ssl
import struct
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

HELLO, SINK, RESET, ECHO, CLOSED = 7000, 7001, 7002, 7003, 7999
ADDRESSES = WWW, OTHER, SIX = "203.0.113.10", "203.0.113.66", "2001:db8:1::10"
ECH_KEY = b"\0\4\xfe\1\0\0"


def payload():
    return random.Random(1).randbytes(20_000_000)


def background(function, *arguments):
    threading.Thread(target=function, args=arguments).start()


def serve_tcp(port, handle):
    def session(peer):
        with peer, suppress(OSError):
            handle(peer)

    def accept():
        while True:
            background(session, listener.accept()[0])

    listener = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=4096)
    background(accept)


def slow_sink(peer):
    digest = hashlib.sha256()
    while data := peer.recv(65536):
        digest.update(data)
        time.sleep(0.002)  # slower than the sender, so that all buffers are full when it ends
    Path(digest.hexdigest()).touch()


def reset(peer):
    peer.send(b"half")
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def echo(peer):
    while data := peer.recv(65536):
        peer.sendall(data)


def echo_udp(sock):
    while True:
        sock.sendto(*sock.recvfrom(65536))


def serve():
    from http.server import SimpleHTTPRequestHandler  # noqa: PLC0415 - the probes start quicker without it

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("server.pem")
    serve_tcp(443, lambda peer: SimpleHTTPRequestHandler(context.wrap_socket(peer, True), ("", 0), None))
    serve_tcp(HELLO, lambda peer: peer.send(b"hello"))
    for port, handle in (SINK, slow_sink), (RESET, reset), (ECHO, echo), (80, echo):
        serve_tcp(port, handle)
    for address in sys.argv[2:]:
        for port in 67, 80, 443, 547, HELLO:
            sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
            sock.bind((address, port))
            background(echo_udp, sock)
    print("ready", flush=True)
    threading.Event().wait()


def proxy(peer):
    """Print a request. A tunnel leads to the server for all names, or to the loopback."""
    head = b""
    while not head.endswith(b"\r\n\r\n") and (octet := peer.recv(1)):
        head += octet
    method, target = head.decode().split()[:2]
    print(method, target, flush=True)
    if method != "CONNECT":
        peer.sendall(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
        return
    host, port = target.rsplit(":", 1)
    with socket.create_connection((host if host in ("localhost", "127.0.0.1") else WWW, port)) as server:
        peer.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        other = {peer: server, server: peer}
        while True:
            source = select.select(list(other), [], [])[0][0]
            if not (data := source.recv(65536)):
                return
            other[source].sendall(data)


class Probes:
    def connect(self, host, port):
        return socket.create_connection((host, port), 30)

    def tcp(self, host, port):
        return self.connect(host, port).makefile().read()

    def udp(self, host, port):
        family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
        sock = socket.socket(family, kind)
        sock.settimeout(30)
        sock.connect(address)
        for _ in range(2):
            sock.send(b"hello" * 800)
            reply = sock.recv(9000)
        return reply[3995:].decode()

    def flows(self, host, count):
        return sum(self.udp(host, HELLO) == "hello" for _ in range(int(count)))

    def unix(self, path):
        socket.socket(socket.AF_UNIX).connect(path.replace("@", "\0"))
        return "connected"

    def tls(self, host, name=None):
        context = ssl.create_default_context(cafile="ca.pem")
        context.check_hostname = False
        return context.wrap_socket(self.connect(host, 443), server_hostname=name).version()

    def ech(self, name):
        """Tell whether the HTTPS record of a name has its key for Encrypted Client Hello."""
        words = Path("/etc/resolv.conf").read_text().split()
        sock = socket.create_connection((words[words.index("nameserver") + 1], 53), 30)
        labels = b"".join(bytes([len(label)]) + label for label in name.encode().split(b"."))
        query = struct.pack("!3H6x", 1, 0x100, 1) + labels + struct.pack("!x2H", 65, 1)
        sock.sendall(struct.pack("!H", len(query)) + query)
        with sock.makefile("rb") as stream:
            reply = stream.read(*struct.unpack("!H", stream.read(2)))
        assert reply[7] == 1, "it has no record"
        return ECH_KEY in reply

    def web(self, host, *hosts):
        return self.http(host, *hosts, port=80)

    def http(self, host, *hosts, port=ECHO):
        """Send a request for each host on one connection, to the server that echoes."""
        sock = self.connect(host, port)
        with sock.makefile("rb") as echoed:
            for name in hosts:
                sock.sendall(request := f"GET / HTTP/1.1\r\nHost: {name}\r\n\r\n".encode())
                assert echoed.read(len(request)) == request
        return "echoed"

    def echo(self, host):
        sock, data = self.connect(host, ECHO), payload()
        background(lambda: (sock.sendall(data), sock.shutdown(socket.SHUT_WR)))
        return sock.makefile("rb").read() == data

    def crowd(self, host):
        """Echo among connections that are stuck with full buffers, and again after they were reset."""
        stuck = [self.connect(host, ECHO) for _ in range(6)]
        for sock in stuck:
            sock.settimeout(0.3)
            with suppress(TimeoutError):
                sock.sendall(bytes(100_000_000))
        among = self.echo(host)
        for sock in stuck:
            sock.close()
        return among and self.echo(host)

    def leave(self, host):
        self.connect(host, SINK).sendall(payload())

    def hold(self, host, most):
        held = []
        with suppress(ConnectionRefusedError):
            while len(held) < int(most):
                held.append(self.connect(host, ECHO))
        return len(held)


def probe(kind, *arguments):
    try:
        return getattr(Probes(), kind)(*arguments)
    except OSError as error:
        return type(error).__name__


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve()
    if sys.argv[1] == "proxy":
        serve_tcp(int(sys.argv[2]), proxy)
        print("ready", flush=True)
        threading.Event().wait()
    for line in sys.argv[1:]:
        print(probe(*line.split()), flush=True)
