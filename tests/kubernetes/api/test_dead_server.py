"""A watch whose packets vanish, on a real socket."""

import asyncio
import subprocess
from types import SimpleNamespace

import pytest
from helpers.netns import network_namespace
from helpers.patience import soon

from dnsproxy.kubernetes.api import client

pytestmark = pytest.mark.kernel

DROP = "table ip lost { chain input { type filter hook input priority 0; policy drop; }; }"


def test_a_watch_ends_when_its_server_acknowledges_nothing(monkeypatch):
    monkeypatch.setattr(client, "KEEPALIVE", 1)
    monkeypatch.setattr(client, "DEAD_AFTER", 1)
    connections = []

    async def begin_watch(reader, writer):
        connections.append(writer)
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")

    async def main():
        credentials = SimpleNamespace(server="http://127.0.0.1:80", tls=False, headers=dict, server_name=None)
        async with (
            await asyncio.start_server(begin_watch, "127.0.0.1", 80),
            client.Client(credentials) as api,
        ):
            events = api.events("/api/v1/pods", {}, silence=3600)
            assert await anext(events) == {}
            await asyncio.to_thread(subprocess.run, ["nft", DROP], check=True)
            try:
                with pytest.raises((client.ApiError, StopAsyncIteration)):
                    await soon(anext(events))
            finally:
                connections[0].close()

    with network_namespace():
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        asyncio.run(main())
