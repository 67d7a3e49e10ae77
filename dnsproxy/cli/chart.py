"""`dnsproxy chart`: what the smaller pods of the Helm chart run."""

from __future__ import annotations

import signal
import sys
from contextlib import suppress
from pathlib import Path

import click

from dnsproxy.errors import DnsproxyError

PATIENCE = 20.0  # seconds until a warning, because a new node gets its network plugin beside the agent
WARNING_PERIOD = 1800.0  # seconds; the API server deletes an Event after an hour


@click.group(hidden=True)
def chart() -> None:
    """Run a part of the Helm chart."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # process 1 has no default action


@chart.command()
@click.argument("names", nargs=-1, required=True)
def crds(names: tuple[str, ...]) -> None:
    """Upgrade the CRDs NAMES to the definitions of this version.

    \b
      dnsproxy chart crds egresspolicies.policy.dnsproxy
    """
    import asyncio

    from dnsproxy.kubernetes.agent import crds as policies
    from dnsproxy.kubernetes.api import credentials
    from dnsproxy.kubernetes.api.client import Client, Resource
    from dnsproxy.kubernetes.dyndns import crd as domains

    definitions = domains.definition(), *policies.definitions()
    specs = {definition["metadata"]["name"]: definition["spec"] for definition in definitions}
    if unknown := set(names) - specs.keys():
        raise click.UsageError(f"unknown CRD {min(unknown)}: expected one of {', '.join(specs)}")

    async def upgrade() -> None:
        resource = Resource("apiextensions.k8s.io/v1", "customresourcedefinitions")
        async with Client(credentials.find()) as client:
            for name in names:
                await client.request("PATCH", resource.path(name=name), {"spec": specs[name]})
                print(f"{name} upgraded")

    asyncio.run(upgrade())


@chart.command()
@click.argument("agents")
@click.argument("key")
def taint(agents: str, key: str) -> None:
    """Keep the taint KEY on the nodes that lack a ready pod of the DaemonSet AGENTS.

    \b
      dnsproxy chart taint dnsproxy-agent dnsproxy/agent-not-ready
    """
    import asyncio

    from dnsproxy.kubernetes.api import credentials
    from dnsproxy.kubernetes.api.client import Client
    from dnsproxy.kubernetes.chart.taints import Tainter

    async def follow() -> None:
        async with Client(credentials.find()) as client:
            await Tainter(client.credentials.namespace, agents, key).run(client)

    asyncio.run(follow())


@chart.command()
@click.argument("networks", type=click.Path(path_type=Path))
@click.argument("programs", type=click.Path(path_type=Path))
@click.argument("state", type=click.Path(path_type=Path))
@click.argument("node")
def gate(networks: Path, programs: Path, state: Path, node: str) -> None:
    """Keep the CNI plugin installed that holds the pods of NODE back until the agent has loaded its rules.

    The other arguments are the node's folders for CNI configurations, CNI plugins and the agent's state.

    \b
      dnsproxy chart gate /etc/cni/net.d /opt/cni/bin /var/lib/dnsproxy worker-1
    """
    import time

    from dnsproxy.kubernetes.chart import cni_gate

    folders = cni_gate.Gate(networks, programs, state)
    report, next_warning = "", time.monotonic() + PATIENCE
    while True:
        try:
            try:
                report = cni_gate.follow_agent(report)
                if report:
                    folders.follow_network()
            except (DnsproxyError, OSError, LookupError):
                folders.remove_copy()
                raise
            if report:
                folders.check_multus()  # The copy stays, so that Multus finds it at its next start.
            next_warning = time.monotonic() + PATIENCE
        except (DnsproxyError, OSError, LookupError) as error:
            # This process goes on, because its end would make the agent's pod unready.
            if time.monotonic() >= next_warning:
                next_warning = time.monotonic() + WARNING_PERIOD
                _warn_of_node(node, f"Pods are not held after a boot of this node: {error}")
        time.sleep(1)


def _warn_of_node(node: str, message: str) -> None:
    import asyncio

    from dnsproxy.kubernetes.api import credentials
    from dnsproxy.kubernetes.api.client import Client
    from dnsproxy.kubernetes.api.events import Recorder, Reference

    async def send() -> None:
        recorder = Recorder("dnsproxy", node)
        # `kubectl describe node` finds the Events that have the node's name as their UID.
        recorder.record(Reference("v1", "Node", "", node, node), "PodsNotHeld", message)
        async with Client(credentials.find()) as client, asyncio.timeout(10):
            await recorder.run(client)

    print(message, flush=True)
    with suppress(DnsproxyError, TimeoutError):  # The recorder runs until it is cancelled.
        asyncio.run(send())
