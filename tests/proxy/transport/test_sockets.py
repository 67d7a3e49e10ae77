from __future__ import annotations

import asyncio
import socket
from contextlib import closing
from pathlib import Path

import pytest
from helpers import needs
from helpers.netns import network_namespace
from helpers.users import as_ordinary_user

from dnsproxy.errors import NetworkError, RightsError
from dnsproxy.proxy.transport.sockets import BUFFER, UNDELIVERED, bound, enlarge, resolve

DATAGRAM, STREAM = socket.SOCK_DGRAM, socket.SOCK_STREAM
both = pytest.mark.parametrize("kind", [DATAGRAM, STREAM], ids=["udp", "tcp"])


@both
@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "0.0.0.0", "::"])
def test_a_socket_is_bound_where_it_was_asked_to(kind, host):
    needs.loopback(host)
    with bound(host, 0, kind) as sock:
        assert sock.type == kind
        assert sock.getsockname()[0] == host
        assert not sock.getblocking()


@both
def test_both_wildcards_stand_side_by_side(kind):
    with bound("::", 0, kind) as six, bound("0.0.0.0", six.getsockname()[1], kind) as four:
        assert four.getsockname()[1] == six.getsockname()[1]


@both
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_an_occupied_port_names_the_suspects_and_the_way_to_find_out(kind, host):
    needs.loopback(host)
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind) as other:
        other.bind((host, 0))
        if kind == STREAM:
            other.listen()
        port = other.getsockname()[1]
        with pytest.raises(NetworkError) as caught:
            bound(host, port, kind)
    text = str(caught.value)
    where = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    assert text.startswith(f"{'UDP' if kind == DATAGRAM else 'TCP'} {where} is already in use (EADDRINUSE)")
    assert "systemd-resolved" in text
    assert ("`ss -lunp`" if kind == DATAGRAM else "`ss -ltnp`") in text


@both
def test_an_address_of_another_host_is_said_to_be_one(kind):
    with pytest.raises(NetworkError, match=r"192\.0\.2\.1:5353 .*no such address; `ip address`"):
        bound("192.0.2.1", 5353, kind)


@pytest.mark.kernel
def test_a_host_without_ipv6_is_said_to_be_one():
    with (
        network_namespace(),  # its loopback interface is down, so it has no address either
        pytest.raises(
            NetworkError, match=r"\[::1\]:53 .*EADDRNOTAVAIL.* no IPv6; remove that address from `listen`"
        ),
    ):
        bound("::1", 53, DATAGRAM)


def test_what_is_no_address_is_said_to_be_none():
    with pytest.raises(NetworkError, match=r"localhost:53: .*IP address"):
        bound("localhost", 53, DATAGRAM)


@pytest.mark.kernel
@both
def test_a_missing_right_names_the_capability(kind):
    def bind():
        with pytest.raises(RightsError, match=r"0\.0\.0\.0:53 .*EACCES.*CAP_NET_BIND_SERVICE.*5300"):
            bound("0.0.0.0", 53, kind)

    with network_namespace():  # the machine's own may open the low ports to everybody
        as_ordinary_user(bind)


@both
def test_any_other_refusal_is_passed_on_in_one_sentence(kind):
    with pytest.raises(
        NetworkError, match=r"listen on (UDP|TCP) \[fe80::1\]:5353 \(EINVAL\): Invalid argument"
    ):
        bound("fe80::1", 5353, kind)


def test_a_scope_is_resolved_to_its_interface():
    family, address = resolve("fe80::1%lo", 53, DATAGRAM)
    assert family == socket.AF_INET6
    assert address[3] == socket.if_nametoindex("lo")


@pytest.mark.parametrize(
    ("option", "size", "limit"),
    [(socket.SO_RCVBUF, BUFFER, "rmem_max"), (socket.SO_SNDBUF, UNDELIVERED, "wmem_max")],
)
def test_the_buffers_grow_as_far_as_we_may(option, size, limit):
    with socket.socket(socket.AF_INET, DATAGRAM) as sock:
        before = sock.getsockopt(socket.SOL_SOCKET, option)
        enlarge(sock)
        after = sock.getsockopt(socket.SOL_SOCKET, option)
    most = int(Path("/proc/sys/net/core", limit).read_text())
    assert after >= min(size, 2 * most) >= before


def test_the_loop_of_asyncio_sends_answers_over_tcp_without_delay():
    async def no_delay_of_a_connection():
        accepted = asyncio.Queue()
        listener = bound("127.0.0.1", 0, STREAM)
        async with await asyncio.start_server(lambda _, writer: accepted.put_nowait(writer), sock=listener):
            with socket.create_connection(listener.getsockname()), closing(await accepted.get()) as writer:
                return writer.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(no_delay_of_a_connection())
