"""The node agent beside a real API server: `python bench/kubernetes.py`, as root, after `tools/parts system`.

110 local pods are network namespaces, and 10,000 others are objects. Each of 2,000 policies allows DNS, a
name and the pods of another app; each local pod has one.
"""

from __future__ import annotations

import asyncio
import json
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

import dns.message
import dns.query

from dnsproxy.kubernetes.agent.cluster import PODS, POLICIES
from dnsproxy.kubernetes.api import credentials
from dnsproxy.kubernetes.api.client import Client, Json, Resource

TREE = Path(__file__).parent.parent
sys.path.insert(0, str(TREE / "tests"))


import system.conftest  # noqa: E402, F401 - puts the programs on PATH
from helpers.netns import entered  # noqa: E402
from system.box import wait_for  # noqa: E402
from system.cluster import SERVER, Cluster  # noqa: E402

if TYPE_CHECKING:
    from collections.abc import Awaitable, Iterable

LOCAL, OTHERS, APPS, NAMESPACES = 110, 10_000, 2_000, 100
CHANGES, SECONDS = 50, 30


def _namespace(number: int) -> str:
    return f"team-{number % NAMESPACES}"


def _policy(app: int, name: str) -> Json:
    names = [{"matchName": name}]
    egress = [
        {"toPorts": [{"ports": [{"port": "53"}], "rules": {"dns": names}}]},
        {"toFQDNs": names, "toPorts": [{"ports": [{"port": "443", "protocol": "TCP"}]}]},
        {"toEndpoints": [{"matchLabels": {"app": str(app + 2 * NAMESPACES)}}]},
    ]
    spec = {"endpointSelector": {"matchLabels": {"app": str(app)}}, "egress": egress}
    return {
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": {"name": f"p{app}"},
        "spec": spec,
    }


async def _together(requests: Iterable[Awaitable[object]]) -> None:
    async def work() -> None:
        for request in requests:
            await request

    await asyncio.gather(*(work() for _ in range(16)))


async def _fill(client: Client) -> None:
    async def pod(number: int) -> None:
        metadata = {"name": f"p{number}", "labels": {"app": str(number % APPS)}}
        spec = {
            "nodeName": "here" if number < LOCAL else "there",
            "containers": [{"name": "c", "image": "i"}],
        }
        await client.request("POST", PODS.path(_namespace(number)), {"metadata": metadata, "spec": spec})
        status = {"podIP": f"10.244.{number // 250}.{number % 250 + 2}"}
        await client.request(
            "PATCH", PODS.path(_namespace(number), f"p{number}") + "/status", {"status": status}
        )

    await client.request(
        "POST", "/api/v1/nodes", {"metadata": {"name": "here"}, "spec": {"podCIDR": "10.244.0.0/16"}}
    )
    for name in map(_namespace, range(NAMESPACES)):
        await client.request("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        await client.request(
            "POST", Resource("v1", "serviceaccounts").path(name), {"metadata": {"name": "default"}}
        )
    await _together(map(pod, range(LOCAL + OTHERS)))
    await _together(
        client.request("POST", POLICIES[0].path(_namespace(app)), _policy(app, f"app{app}.test"))
        for app in range(APPS)
    )


def _start_agent(cluster: Cluster) -> None:
    zone = "".join(f"new{number} A 10.1.0.{number + 1}\n" for number in range(9))
    cluster.box.write("/run/zone", f"$ORIGIN test.\n$TTL 60\n@ SOA ns ns 1 60 60 60 60\n{zone}")
    settings = {"kubernetes": {"node": "here"}, "upstream": {"zone": "/run/zone"}}
    cluster.box.write("/etc/dnsproxy/dnsproxy.yaml", json.dumps(settings))
    cluster.box.start("agent", "dnsproxy", "run")
    wait_for(lambda: '"ready"' in cluster.box.log("agent"), "the agent")


def _cpu(cluster: Cluster) -> float:
    fields = cluster.box.sh("cat /proc/$(cat /run/box-agent.pid)/stat").split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def _until_answered(cluster: Cluster, name: str) -> float:
    started = time.monotonic()
    with entered(f"/proc/{(cluster.box.directory / 'pid').read_text().strip()}/root/run/netns/p0"):
        while not dns.query.udp(dns.message.make_query(name, "A"), SERVER, 10).answer:
            assert time.monotonic() < started + 30
            time.sleep(0.005)
    return time.monotonic() - started


async def _measure(cluster: Cluster, client: Client) -> None:
    started = time.monotonic()
    _start_agent(cluster)
    print(f"- ready after {time.monotonic() - started:.1f} s, with {_cpu(cluster):.1f} s of CPU")
    delays = []
    for number in range(9):
        await asyncio.sleep(1)
        await client.request("PATCH", POLICIES[0].path(_namespace(0), "p0"), _policy(0, f"new{number}.test"))
        delays.append(_until_answered(cluster, f"new{number}.test"))
    print(f"- a changed policy is in effect after {1000 * statistics.median(delays):.0f} ms")
    await asyncio.sleep(1)
    cpu, started = _cpu(cluster), time.monotonic()
    for step in range(CHANGES * SECONDS):  # each of these pods leaves a set, or comes back
        round_number, place = divmod(step, CHANGES * 10)
        number = 2 * NAMESPACES + place % LOCAL + APPS * (place // LOCAL)
        labels = {"app": str(number % APPS) if round_number % 2 else "x"}
        await client.request(
            "PATCH", PODS.path(_namespace(number), f"p{number}"), {"metadata": {"labels": labels}}
        )
        await asyncio.sleep(started + step / CHANGES - time.monotonic())
    print(f"- {CHANGES} pod changes a second take {(_cpu(cluster) - cpu) / SECONDS:.1%} of a core")
    peak = cluster.box.sh("grep VmHWM /proc/$(cat /run/box-agent.pid)/status").split()[1]
    print(f"- peak memory: {int(peak) / 1024:.0f} MB")
    print(cluster.box.sh("dnsproxy status"), file=sys.stderr)


async def _main(cluster: Cluster) -> None:
    cluster.kubectl("apply", "-f", TREE / "config/helm/dnsproxy/crds")
    cluster.box.sh(f"""for n in $(seq 0 {LOCAL - 1}); do
        ip netns add p$n; ip link add veth$n up type veth peer eth0 netns p$n; ip -n p$n link set eth0 up
        ip address add 10.244.0.1 peer 10.244.0.$((n + 2)) dev veth$n
        ip -n p$n address add 10.244.0.$((n + 2)) peer 10.244.0.1 dev eth0
        ip -n p$n route add default via 10.244.0.1
    done""")
    async with Client(credentials.find(cluster.kubeconfig)) as client:
        await _fill(client)
        await _measure(cluster, client)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, Cluster(folder) as running, running.network():
        asyncio.run(_main(running))
