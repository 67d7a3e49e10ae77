"""Open connections while the map of clients changes. The release part `two-cores` has the race."""

import asyncio
from select import select
from threading import Event

import pytest
from helpers.patience import PATIENCE, until
from helpers.router.embedded_router import TENANT, WWW, endpoint, with_daemon
from helpers.router.firewall_world import again, connected

from dnsproxy.nftables.connection import Connection

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(900)]

LAN = endpoint("lan", "10.0.0.0/24")


@with_daemon
async def test_a_busy_connection_survives_when_its_neighbours_get_endpoints(router):
    done = Event()

    def send(connection):
        while not done.is_set():
            assert again(connection) == "web"

    await router.publish((), endpoints=[LAN])
    with connected(router.client, WWW, source=TENANT) as connection:
        sending = asyncio.create_task(asyncio.to_thread(send, connection))
        try:
            for edit in range(40):
                await router.publish((), endpoints=[LAN, endpoint("device", f"10.0.0.{2 + edit % 3}")])
        finally:
            done.set()
        await sending


@with_daemon
async def test_the_open_connection_of_a_stranger_is_counted_and_reset(router):
    await router.publish(())
    with connected(router.client, WWW, source=TENANT) as connection:
        assert again(connection) == "web"
        await router.publish((), endpoints=[])
        connection.send(b"hello")
        with pytest.raises(ConnectionResetError):
            connection.recv(100)
        await until(lambda: router.proxy.refused.packets.get("refused"))


@with_daemon
async def test_a_stranger_that_sends_during_an_edit_is_reset_only_afterwards(router, monkeypatch):
    transact, is_reset_at_once = Connection.transact, []

    def send_as_soon_as_unknown(*arguments):
        transact(*arguments)
        if not is_reset_at_once and not router.reaches(WWW):
            connection.send(b"hello")
            assert not router.reaches(WWW)  # A reset of the earlier packet would arrive before this one.
            readable, _, _ = select([connection], [], [], 0)
            is_reset_at_once.append(bool(readable))

    await router.publish(())
    with connected(router.client, WWW, source=TENANT) as connection:
        assert again(connection) == "web"
        monkeypatch.setattr(Connection, "transact", send_as_soon_as_unknown)
        await router.publish((), endpoints=[])
        assert is_reset_at_once == [False]
        connection.settimeout(PATIENCE)
        with pytest.raises(ConnectionResetError):
            connection.recv(100)
