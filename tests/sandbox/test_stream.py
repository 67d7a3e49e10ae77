"""One relayed connection, between sockets on the loopback."""

import asyncio
import socket
from termios import TIOCOUTQ

import pytest
from helpers.engine.tls_hello import RETRY, hello, server_hello

from dnsproxy.rules.ports import Check
from dnsproxy.sandbox.reading import NameCheck
from dnsproxy.sandbox.sockets import Poller
from dnsproxy.sandbox.stream import Stream, _queued, reset_on_close

pytestmark = pytest.mark.network
ONLY_GOOD = NameCheck([Check.TLS], lambda _, name: name == b"\4good\0")


@pytest.fixture
def ends():
    """Return the client, the two sockets of the relay, and the server."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client, inner = socket.create_connection(listener.getsockname()), listener.accept()[0]
        outer, server = socket.create_connection(listener.getsockname()), listener.accept()[0]
    with client, inner, outer, server:
        for sock in client, inner, outer, server:
            sock.setblocking(False)
        yield client, inner, outer, server


async def read_all(sock):
    data = b""
    try:
        while piece := await asyncio.get_running_loop().sock_recv(sock, 65536):
            data += piece
    except ConnectionResetError:
        return data, "reset"
    return data, "end"


@pytest.mark.parametrize(("name", "missing"), [("good", 0), ("bad", 0), ("good", 1)])
async def test_no_octet_reaches_the_server_before_the_name_is_accepted(ends, name, missing):
    client, inner, outer, server = ends
    data, poller = hello(name), Poller()
    Stream(poller, inner, outer, ONLY_GOOD, lambda _: None)
    for piece in data[:3], data[3:150], data[150 : len(data) - missing]:
        poller.dispatch()
        client.send(piece)
    client.shutdown(socket.SHUT_WR)
    assert await read_all(server) == ((data, "end") if name == "good" and not missing else (b"", "reset"))


async def exactly(sock, size):
    data = b""
    while len(data) < size:
        data += await asyncio.get_running_loop().sock_recv(sock, size - len(data))
    return data


@pytest.mark.parametrize("name", ["good", "bad"])
async def test_a_second_hello_is_judged_too(ends, name):
    client, inner, outer, server = ends
    Stream(Poller(), inner, outer, ONLY_GOOD, lambda _: None)
    for sender, receiver, data in (client, server, hello("good")), (server, client, server_hello(RETRY)):
        sender.sendall(data)
        assert await exactly(receiver, len(data)) == data
    client.sendall(second := hello(name))
    client.shutdown(socket.SHUT_WR)
    assert await read_all(server) == ((second, "end") if name == "good" else (b"", "reset"))


async def test_a_reset_does_not_overtake_data_that_was_acknowledged(ends):
    client, inner, outer, server = ends
    poller = Poller()
    Stream(poller, inner, outer, None, lambda _: None)
    await asyncio.get_running_loop().sock_sendall(server, bytes(400_000))
    while _queued(server, TIOCOUTQ):
        poller.dispatch()
        await asyncio.sleep(0)
    reset_on_close(server)
    server.close()
    poller.dispatch()
    data, end = await read_all(client)
    assert (len(data), end) == (400_000, "reset")


async def test_a_server_that_writes_before_it_reads_gets_the_data_from_before_a_reset(ends):
    client, inner, outer, server = ends
    loop, poller = asyncio.get_running_loop(), Poller()
    server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
    outer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
    Stream(poller, inner, outer, None, lambda _: None)
    await loop.sock_sendall(client, bytes(400_000))
    while _queued(client, TIOCOUTQ):
        poller.dispatch()
        await asyncio.sleep(0)
    reset_on_close(client)
    client.close()
    poller.dispatch()
    await loop.sock_sendall(server, bytes(1_000_000))
    data, end = await read_all(server)
    assert (len(data), end) == (400_000, "reset")
