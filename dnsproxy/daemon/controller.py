"""`dnsproxy controller`: one replica. It answers health checks, and manages the Domains while it leads."""

from __future__ import annotations

import asyncio
import secrets
import signal
import socket
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.daemon import eventloop, logs
from dnsproxy.daemon.dyndns import administer
from dnsproxy.daemon.tasks import Companions
from dnsproxy.dyndns.status import EVENT_SOURCE
from dnsproxy.errors import DnsproxyError
from dnsproxy.kubernetes.api.client import ApiError, Client
from dnsproxy.kubernetes.api.events import Recorder
from dnsproxy.kubernetes.api.lease import Lease
from dnsproxy.kubernetes.dyndns.controller import Controller
from dnsproxy.kubernetes.dyndns.objects import DOMAINS, Allowed

if TYPE_CHECKING:
    from dnsproxy.config import Config
    from dnsproxy.dyndns.sync import Sync
    from dnsproxy.kubernetes.api.credentials import Credentials

LEASE: Final = "dnsproxy-controller"

log = structlog.get_logger("dnsproxy")


def run(config: Config, credentials: Credentials, allowed: Allowed, namespace: str) -> int:
    """Run until a signal stops it; return the exit code."""
    logs.configure(config.log.level, config.log.format)
    return eventloop.run(_run(config, Client(credentials), allowed, namespace))


async def _run(config: Config, client: Client, allowed: Allowed, namespace: str) -> None:
    host, stop = socket.gethostname(), asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    name = f"{LEASE}-{namespace}" if namespace else LEASE
    lease = Lease(client, client.credentials.namespace, name, f"{host}_{secrets.token_hex(4)}")
    recorder = Recorder(EVENT_SOURCE, host)
    sync: Sync | None = None

    async def lead() -> None:
        nonlocal sync
        controller = Controller(config, client, lease, recorder, allowed=allowed, namespace=namespace)
        sync = controller.sync
        try:
            await controller.run()
        finally:
            sync = None

    async with client, Companions() as companions:
        await _check_access(client, namespace)
        companions.start("administration", partial(administer, config, lambda: sync))
        companions.start("events", partial(recorder.run, client))
        companions.start("domains", partial(lease.lead, lead))
        log.info("ready", server=client.credentials.server)
        await stop.wait()
    log.info("stopped; the records stay as they are")


async def _check_access(client: Client, namespace: str) -> None:
    try:
        await client.request("GET", DOMAINS.path(namespace), query={"limit": "1"})
    except ApiError as error:
        if error.status == HTTPStatus.NOT_FOUND:
            raise DnsproxyError(
                "the Domain CRD is not installed in this cluster: apply config/dyndns/crd.yaml"
            ) from None
        raise
