"""What the firewall does for connections that are open already, and after the kernel has failed once."""

import asyncio
import errno
import select
import socket
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.embedded_router import TENANT, WWW, allowing, with_daemon
from helpers.router.firewall_world import connected

from dnsproxy.linux import flows
from dnsproxy.nftables.connection import Connection, Refusal
from dnsproxy.observe.checks import CHECKS
from dnsproxy.rules.endpoints import ManagedInterface
from dnsproxy.sources.source import Contribution

pytestmark = pytest.mark.kernel

SERVER, STRANGER = "192.0.2.2", "10.0.0.7"


@contextmanager
def udp_download(router, source, port):
    """Yield a function that tells whether the server's next datagram reaches its silent client."""
    with (
        connected(router.client, SERVER, "udp", port, source=source) as client,
        router.server.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as server,
    ):
        server.settimeout(PATIENCE)
        server.bind((SERVER, port))
        client.send(b"get")
        server.connect(server.recvfrom(9)[1])

        def arrives(seconds=PATIENCE):
            server.send(b"data")
            return bool(select.select([client], [], [], seconds)[0] and client.recv(9))

        yield arrives


def test_a_revocation_ends_the_udp_download_of_a_container_and_no_other(router):
    router.settings["firewall"] = {"inside": ["lan*"]}
    router.server.run("nft", "delete table inet anywhere")
    router.client.batch([f"address add {STRANGER}/24 dev router"])

    async def allow(*ports):
        policies = allowing(*(f"{SERVER}:{port}" for port in ports))
        interfaces = (ManagedInterface("client", hold=False),)
        contribution = Contribution((router.tenant,), policies, interfaces=interfaces)
        await router.proxy.rules.publish("test", contribution)

    async def scenario(_):
        await allow(5001, 5002)
        with (
            udp_download(router, TENANT, 5001) as revoked,
            udp_download(router, TENANT, 5002) as still_allowed,
            udp_download(router, STRANGER, 5003) as of_free_stranger,
        ):
            assert revoked()
            await allow(5002)
            router.proxy.manager.rejudge.set()  # This pass also sees the stranger's flow.
            await asyncio.to_thread(wait_for, lambda: not revoked(0.2), "the end of the download", 20)
            assert still_allowed()
            assert of_free_stranger()

    router.run(scenario)


@with_daemon
async def test_checked_ports_open_although_the_first_trial_of_the_queue_has_failed(router):
    transact = Connection.transact

    def lose_reply_to_trials(connection, requests, *more):
        if any(b"dnsproxy/trial" in request.body for request in requests):
            raise Refusal(errno.ENOBUFS)
        transact(connection, requests, *more)

    with patch.object(Connection, "transact", lose_reply_to_trials):
        await router.publish(allowing("www.test:443/TLS"))
    assert CHECKS in router.proxy.broken()
    await router.proxy.manager.resync()
    assert CHECKS not in router.proxy.broken()
    assert await router.resolve("www.test") == WWW
    # The handshake ends only if the daemon reads the queue.
    (await asyncio.to_thread(connected, router.client, WWW, "tcp", 443, source=TENANT)).close()


def test_older_downloads_are_looked_for_until_conntrack_has_listed_them_once(router):
    async def scenario(_):
        picked_up.reset_mock(side_effect=True)
        for _ in range(2):
            await router.proxy.manager.resync()
            assert picked_up.call_count == 1

    no_memory = OSError(errno.ENOBUFS, "No buffer space available")
    with patch.object(flows, "picked_up", side_effect=no_memory, return_value=[]) as picked_up:
        router.run(scenario)
