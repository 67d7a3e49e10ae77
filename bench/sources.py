"""1,000 endpoints, published at once: `python bench/sources.py`, as root."""

from __future__ import annotations

import asyncio
import ctypes
import subprocess
import time
from ipaddress import ip_network

from dnsproxy import config
from dnsproxy.daemon import app, logs
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.source import Contribution, FixedSource

SETTINGS = """
{upstream: {servers: [127.0.0.2]}, firewall: {inside: ["pod*"]},
 state: {directory: null}, admin: {socket: null}}
"""
POLICY = """
{apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {name: all},
 spec: {endpointSelector: {}, allow: ["example.com:443"]}}
"""


async def _main() -> None:
    policies = load([("policy", POLICY)])[1].statements
    endpoints = tuple(
        Endpoint("default", f"e{number}", {}, (ip_network((10 << 24) + number),)) for number in range(1000)
    )
    source = FixedSource("bench", Contribution(policies=policies))
    async with app.running(config.read(SETTINGS, "settings"), [source]) as proxy:
        started, cpu = time.monotonic(), time.process_time()
        await proxy.rules.publish(source.name, Contribution(endpoints, policies))
        print(f"applied after {time.monotonic() - started:.2f} s, {time.process_time() - cpu:.2f} s of CPU")


if __name__ == "__main__":
    if ctypes.CDLL(None).unshare(0x40000000):  # CLONE_NEWNET
        raise SystemExit("a network namespace of its own needs root")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    logs.configure("warning", "text")
    asyncio.run(_main())
