"""Which requests over TCP are answered, and how many connections there are."""

from __future__ import annotations

import asyncio
import socket
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace

import aiohttp
import pytest
from aiohttp import web
from helpers.commands.admin_world import World
from helpers.commands.program import free_port
from helpers.patience import soon, until

from dnsproxy.admin import connections, server
from dnsproxy.admin.api import HEALTH

pytestmark = [pytest.mark.loops, pytest.mark.network]

TOKEN = b"0123456789abcdef"


async def get(url: str, **headers: str) -> int:
    async with aiohttp.ClientSession() as session, session.get(url, headers=headers) as answer:
        if answer.status >= 400 and answer.status != 503:
            assert set(await answer.json()) == {"error"}
        return answer.status


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 401),
        ({"Authorization": "Bearer " + TOKEN.decode()}, 200),
        ({"Authorization": "bearer " + TOKEN.decode()}, 200),
        ({"Authorization": "Bearer " + TOKEN.decode()[:-1]}, 401),
        ({"Authorization": "Bearer gr\xfcn"}, 401),
        ({"Authorization": "Basic " + TOKEN.decode()}, 401),
        ({"Authorization": "Bearer " + TOKEN.decode(), "Host": "rebound.example.com"}, 403),
        ({"Authorization": "Bearer " + TOKEN.decode(), "Origin": "http://rebound.example.com"}, 403),
        ({"Authorization": "Bearer " + TOKEN.decode(), "Origin": "null"}, 403),
    ],
)
async def test_over_tcp_a_token_is_needed_and_no_web_page_gets_in(headers, status):
    port = free_port()
    async with server.serve(World().state, listen=("127.0.0.1", port), token=TOKEN):
        assert await get(f"http://127.0.0.1:{port}/v1/status", **headers) == status
        assert await get(f"http://127.0.0.1:{port}/livez", **headers) == status


@asynccontextmanager
async def browser(tmp_path):
    """Yield a session that has logged in by a link, the headers with its key, and the address of the page."""
    port, path = free_port(), tmp_path / "admin.sock"
    async with (
        server.serve(World().state, path=path, listen=("127.0.0.1", port)),
        aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(path))) as admin,
        aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as session,
    ):
        with pytest.raises(aiohttp.ClientConnectorError):  # nobody has asked for the page yet
            await session.get(f"http://127.0.0.1:{port}/")
        async with admin.post("http://d/v1/ui") as answer:
            base, _, code = (await answer.json())["url"].partition("#")
        assert base == f"http://127.0.0.1:{port}/"
        async with session.post(f"{base}login", headers={"Authorization": f"Bearer {code}"}) as answer:
            assert {"HttpOnly", "SameSite=Strict"} <= set(answer.headers["Set-Cookie"].split("; "))
            key = (await answer.json())["key"]
        async with session.post(f"{base}login", headers={"Authorization": f"Bearer {code}"}) as answer:
            assert answer.status == 401
        yield session, {"Authorization": f"Bearer {key}"}, base


async def test_a_link_opens_the_port_and_logs_in_one_browser(tmp_path):
    async with browser(tmp_path) as (session, headers, base):
        async with session.get(base) as answer:
            assert answer.status == 200
            assert "script-src 'sha256-" in answer.headers["Content-Security-Policy"]
        async with session.get(f"{base}v1/status", headers=headers) as answer:
            assert answer.status == 200
        async with session.get(f"{base}v1/status") as answer:
            assert answer.status == 401, "the cookie alone, which other ports get too"
        assert await get(f"{base}v1/status", **headers) == 401, "the key alone"


@pytest.mark.parametrize("foreign", [{"Origin": "http://127.0.0.1:9"}, {"Host": "rebound.example.com"}])
async def test_another_page_gets_nothing_and_changes_nothing(tmp_path, foreign):
    async with browser(tmp_path) as (session, headers, base):
        for method, path in (("GET", "v1/status"), ("POST", "v1/reload"), ("POST", "login"), ("GET", "")):
            async with session.request(method, base + path, headers=headers | foreign) as answer:
                assert answer.status == 403


async def test_a_port_that_the_kernel_chooses_is_in_the_link(tmp_path):
    path = tmp_path / "admin.sock"
    async with (
        server.serve(World().state, path=path, listen=("127.0.0.1", 0)),
        aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(path))) as admin,
        admin.post("http://d/v1/ui") as answer,
    ):
        assert await get((await answer.json())["url"]) == 200


async def test_a_page_that_cannot_be_served_is_explained(tmp_path):
    path, port = tmp_path / "admin.sock", free_port()
    for listen, message in ((None, "the dashboard is disabled"), (("127.0.0.1", port), "set another port")):
        async with (
            server.serve(World().state, path=path, listen=listen),
            aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(path))) as admin,
        ):
            with server.open_port("127.0.0.1", port) as taken:
                taken.listen()
                async with admin.post("http://d/v1/ui") as answer:
                    assert answer.status == 409
                    assert message in (await answer.json())["error"]


async def test_metrics_and_health_need_no_token_and_are_all_there_is():
    port = free_port()
    async with server.serve(World().state, metrics=("127.0.0.1", port)):
        base = f"http://localhost:{port}"
        assert await get(f"{base}/metrics") == 200
        assert await get(f"{base}/livez") == 200
        assert await get(f"{base}/readyz") == 503
        assert await get(f"{base}/v1/status") == 404
        assert await get(f"{base}/metrics", Host="rebound.example.com") == 403


@pytest.mark.parametrize(
    ("host", "here"),
    [
        ("127.0.0.1", True),
        ("127.0.0.1:9353", True),
        ("LocalHost:9353", True),
        ("[::1]:9353", True),
        ("[::1]", True),
        ("192.0.2.1", False),
        ("localhost.example.com", False),
        ("localhost:9353.example.com", False),
        ("[::1].example.com", False),
        ("[::1", False),
        ("", False),
    ],
)
def test_which_hosts_are_here(host, here):
    assert connections._is_here(host) is here


@pytest.mark.parametrize(
    "sent",
    [b"", b"GET /livez HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"],
    ids=["nothing", "a request without its body"],
)
async def test_idle_connections_do_not_keep_others_out(sent):
    port = free_port()
    async with server.serve(World().state, metrics=("127.0.0.1", port)), aiohttp.ClientSession() as session:
        silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(connections.CONNECTIONS)]
        for reader, writer in silent if sent else ():
            writer.write(sent)
            await soon(reader.readuntil(b"100 Continue\r\n\r\n"))  # The server now waits for the body.
        async with session.get(f"http://127.0.0.1:{port}/livez") as answer:
            assert answer.status == 200
        reader, writer = silent[0]
        with suppress(ConnectionResetError):
            assert await soon(reader.read()) == b""
        for _, writer in silent:
            writer.close()
            with suppress(ConnectionResetError):
                await writer.wait_closed()


async def test_an_upload_outlasts_a_newer_connection_that_is_idle(monkeypatch):
    monkeypatch.setattr(connections, "CONNECTIONS", 2)
    port, head = free_port(), b"GET /livez HTTP/1.1\r\nHost: localhost\r\n"

    async def send(request, status):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        stack.callback(writer.close)
        writer.write(request)
        assert (await soon(reader.readuntil(b"\r\n\r\n"))).startswith(b"HTTP/1.1 %d " % status)
        return reader, writer

    async with server.serve(World().state, metrics=("127.0.0.1", port)), AsyncExitStack() as stack:
        answer, upload = await send(head + b"Expect: 100-continue\r\nContent-Length: 2\r\n\r\n", 100)
        await send(head + b"\r\n", 200)
        await send(head + b"\r\n", 200)
        upload.write(b"{}")
        assert (await soon(answer.readline())).startswith(b"HTTP/1.1 200 ")


async def test_one_connection_too_many_is_closed_at_once_while_the_others_are_busy(tmp_path):
    world, path = World(), tmp_path / "admin.sock"
    busy, end = [], asyncio.Event()

    async def reload(**_):
        busy.append(1)
        await end.wait()
        return []

    async def ask(session):
        async with session.post("http://d/v1/reload") as answer:
            assert answer.status == 200

    world.files.now = reload
    async with (
        server.serve(world.state, path=path),
        aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(path))) as session,
        asyncio.TaskGroup() as group,
    ):
        for _ in range(connections.CONNECTIONS):
            group.create_task(ask(session))
        await until(lambda: len(busy) == connections.CONNECTIONS)
        reader, writer = await asyncio.open_unix_connection(str(path))
        assert await soon(reader.read()) == b""
        writer.close()
        await writer.wait_closed()
        end.set()


async def test_the_idle_connection_gives_way_although_the_busy_ones_are_older(tmp_path, monkeypatch):
    world, path = World(), tmp_path / "admin.sock"
    has_begun, may_end = asyncio.Event(), asyncio.Event()
    long_text = "x" * 5_000_000  # No socket has a buffer for all of this.

    async def slow(_):
        has_begun.set()
        await may_end.wait()
        return web.Response(text="done")

    async def connect(target):
        reader, writer = await asyncio.open_unix_connection(str(path))
        stack.callback(writer.close)
        writer.write(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        return reader

    async def read_head(reader):
        assert (await soon(reader.readuntil(b"\r\n\r\n"))).startswith(b"HTTP/1.1 200 ")

    handlers = {"/slow": slow, "/long": lambda _: web.Response(text=long_text), "/": lambda _: web.Response()}
    operations = tuple(replace(HEALTH[0], path=target, handler=each) for target, each in handlers.items())
    monkeypatch.setattr(connections, "CONNECTIONS", 3)
    async with AsyncExitStack() as stack:
        listener = stack.enter_context(socket.create_server(str(path), family=socket.AF_UNIX))
        serving = asyncio.create_task(connections.answer(world.state, unix=listener, operations=operations))
        stack.push_async_callback(asyncio.wait, [serving])
        stack.callback(serving.cancel)

        waiting = await connect("/slow")
        await soon(has_begun.wait())
        await read_head(downloading := await connect("/long"))
        await read_head(idle := await connect("/"))

        await read_head(await connect("/"))

        may_end.set()
        await read_head(waiting)
        assert await soon(downloading.readexactly(len(long_text))) == long_text.encode()
        assert await soon(idle.read()) == b""


async def test_what_is_no_http_is_answered_and_fills_no_log(caplog):
    port = free_port()
    secret = b"secret-secret-secret"
    async with server.serve(World().state, listen=("127.0.0.1", port), token=TOKEN):
        for bad in (
            b"Authorization: Bearer " + secret + b"\x00",
            b"X" * 10_000 + b": " + secret,
            b"no colon",
        ):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n" + bad + b"\r\n\r\n")
            assert b" 400 " in await soon(reader.readline())
            writer.close()
            await writer.wait_closed()
    assert not [record for record in caplog.records if record.levelname in ("WARNING", "ERROR")]
    assert secret.decode() not in caplog.text


def test_a_fault_of_ours_is_still_logged(caplog):
    try:
        raise RuntimeError("broken")
    except RuntimeError:
        connections.log.exception("Unhandled exception")
    assert "broken" in caplog.text
