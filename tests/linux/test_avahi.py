"""The question to Avahi, at a socket of the test's own."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from helpers.patience import PATIENCE

from dnsproxy.linux import avahi


@pytest.mark.parametrize(
    ("reply", "address"),
    [
        (b"+ 2 0 pi.local 192.0.2.7\n", bytes([192, 0, 2, 7])),
        (b"-15 Timeout reached\n", b""),
        (b"-1 no route to 192.0.2.7\n", b""),
        (b"", b""),
    ],
)
def test_only_a_positive_reply_gives_an_address(tmp_path, monkeypatch, reply, address):
    monkeypatch.setattr(avahi, "SOCKET", str(tmp_path / "socket"))
    with socket.create_server(avahi.SOCKET, family=socket.AF_UNIX) as server, ThreadPoolExecutor() as threads:
        server.settimeout(PATIENCE)
        resolved = threads.submit(avahi.resolve, "pi.local")
        with server.accept()[0] as connection:
            assert connection.recv(100) == b"RESOLVE-HOSTNAME-IPV4 pi.local\n"
            connection.sendall(reply)
        assert resolved.result() == address
