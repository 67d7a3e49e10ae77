"""Real traffic through a site. Nothing is tried twice, so that a single loss shows."""

from __future__ import annotations

import select
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from threading import Event

import dns.message
import dns.rcode

from helpers.patience import PATIENCE
from helpers.router.sites import open_connection
from helpers.router.source_ports import bind_fresh

RESET_ON_CLOSE = struct.pack("ii", 1, 0)


def resolve(namespace, server, name, version=4, give_up=lambda: False):
    """Send one query. Return the address in the answer, else its code such as NXDOMAIN, else "no answer"."""
    family = socket.AF_INET6 if ":" in server else socket.AF_INET
    deadline = time.monotonic() + PATIENCE
    with namespace.call(lambda: socket.socket(family, socket.SOCK_DGRAM)) as sock:
        bind_fresh(sock)
        sock.sendto(dns.message.make_query(name, "A" if version == 4 else "AAAA").to_wire(), (server, 53))
        while not select.select([sock], [], [], 0.1)[0]:
            if give_up() or time.monotonic() > deadline:
                return "no answer"
        reply = dns.message.from_wire(sock.recv(4096))
    return reply.answer[0][0].address if reply.answer else dns.rcode.to_text(reply.rcode())


def connects(namespace, address, port=443):
    """Tell whether a connection passes or is reset. Any other outcome is an OSError."""
    try:
        with open_connection(namespace, address, port, PATIENCE) as sock:
            # Thousands of connections in TIME_WAIT would use up the ports.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
    except (ConnectionRefusedError, ConnectionResetError, BrokenPipeError):  # the last: reset after a FIN
        return False
    return True


@contextmanager
def repeating(action, pause=0.02):
    """Repeat an action in a thread during the body; yield its future. Its error is raised at the end."""
    done = Event()

    def repeat():
        action()
        while not done.wait(pause):
            action()

    with ThreadPoolExecutor(1) as thread:
        future = thread.submit(repeat)
        try:
            yield future
        finally:
            done.set()
        future.result()


@contextmanager
def serving(site, ports):
    """Have the world accept connections on these ports, so that only the firewall can refuse one."""
    with ExitStack() as stack:
        listeners = [stack.enter_context(site.serve(port)) for port in ports]

        def accept():
            for listener in select.select(listeners, [], [], 0.1)[0]:
                listener.accept()[0].close()

        with repeating(accept, pause=0):
            yield


@contextmanager
def long_connection(site, namespace, address, port):
    """Keep a connection to the world open; yield a function that sends a byte each way."""
    with site.serve(port) as listener:
        listener.settimeout(PATIENCE)
        client = open_connection(namespace, address, port, PATIENCE)
        server, _ = listener.accept()

    def exchange():
        try:
            for sender, receiver in ((client, server), (server, client)):
                sender.send(b"x")
                # A reset reaches only the sender, so both ends are watched.
                readable, _, _ = select.select([sender, receiver], [], [], PATIENCE)
                assert [sock.recv(1) for sock in readable] == [b"x"]
        except (OSError, AssertionError) as error:
            raise AssertionError(f"{namespace.name} lost its long connection to {address}") from error

    with client, server:
        yield exchange
