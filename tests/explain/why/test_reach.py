"""A connection that is tried."""

from __future__ import annotations

import socket

import pytest

from dnsproxy.explain.why.reach import reach

pytestmark = pytest.mark.network


async def test_a_server_accepts_a_connection_or_there_is_a_reason():
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        assert await reach("127.0.0.1", port) == ""
        assert await reach("127.0.0.1", port, patience=0) == "no answer within 0 s"
    assert await reach("127.0.0.1", port) == "Connection refused"
