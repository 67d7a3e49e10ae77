"""What the kernel's notes of used addresses cost: `python bench/notes.py`, as root.

Two routers differ only in the notes, and take turns. The kernel carries a packet through the router within
the client's system call, so the time of that call is the cost. The figures are medians.
"""

from __future__ import annotations

import asyncio
import socket
import time
from contextlib import ExitStack
from ipaddress import ip_address
from statistics import median
from unittest.mock import patch

from page import print_if_missed

from dnsproxy.demo.lab import Lab
from dnsproxy.firewall import usage
from dnsproxy.firewall.assembly import wanted
from dnsproxy.firewall.chains import ACCEPT
from dnsproxy.firewall.settings import Settings
from dnsproxy.namemanager.elements import Element, endpoint_set, key_suffix
from dnsproxy.namemanager.tracker import NOTES
from dnsproxy.nftables.ruleset import NftFirewall
from dnsproxy.nftables.sets import NftSets
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents.loading import load

ROUNDS = 10_000
ZOMBIES = 50_000  # of each of two endpoints
TABLE = ("inet", "dnsproxy")
SERVER = ("192.0.2.2", 443)
CLIENTS = {"one": "10.0.0.5", "two": "10.0.0.6"}
ENDPOINT = "{{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {{name: {}}}, spec: {{addresses: [{}]}}}}"
POLICY = """{apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {name: all},
  spec: {endpointSelector: {}, allow: ["*.test:443"]}}"""


class Router:
    """A client, a router with the firewall, and a server."""

    def __init__(self, stack: ExitStack) -> None:
        lab = stack.enter_context(Lab())
        self.client, router, server = map(lab.namespace, ("client", "router", "server"))
        lab.link(self.client, router, [f"{address}/24" for address in CLIENTS.values()], ["10.0.0.1/24"])
        lab.link(server, router, [f"{SERVER[0]}/24"], ["192.0.2.1/24"])
        self.client.route("default", "10.0.0.1")
        server.route("default", "192.0.2.1")
        router.route("default", SERVER[0])
        router.forward()
        self.sets = router.call(NftSets)
        self.firewall = NftFirewall(self.sets, TABLE)
        self._listener = stack.enter_context(server.call(lambda: socket.create_server(SERVER)))

    async def enforce(self) -> None:
        """Load the firewall, with the server's address learned."""
        documents = [(name, ENDPOINT.format(name, address)) for name, address in CLIENTS.items()]
        endpoints, policy = load([*documents, ("policy", POLICY)])
        await self.firewall.enforce(wanted(InForce(policy, endpoints), Settings(inside=("client",))))
        await self.learn("one", [ip_address(SERVER[0]).packed], socket.IPPROTO_TCP)

    async def learn(self, name: str, addresses: list[bytes], protocol: int) -> None:
        """Open the server's port of some addresses."""
        spec = endpoint_set(TABLE, f"default/{name}", 4, ports=True)
        elements = [
            Element(spec, address + key_suffix(protocol, SERVER[1]), "a.test.") for address in addresses
        ]
        for first in range(0, len(elements), 1000):
            await self.sets.commit([], elements[first : first + 1000])

    def connect_and_send(self) -> tuple[float, float]:
        """Return the seconds for a TCP handshake, and for a later packet."""
        with self.client.call(socket.socket) as client:
            began = time.perf_counter()
            client.connect(SERVER)
            handshake = time.perf_counter() - began
            with self._listener.accept()[0] as server:
                began = time.perf_counter()
                client.send(b"x")
                packet = time.perf_counter() - began
                server.recv(1)
        return handshake, packet

    async def use(self, name: str, addresses: list[bytes]) -> None:
        """Have an endpoint send a datagram to each address."""
        await self.learn(name, addresses, socket.IPPROTO_UDP)
        with self.client.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as client:
            client.bind((CLIENTS[name], 0))
            for address in addresses:
                client.sendto(b"x", (str(ip_address(address)), SERVER[1]))


def print_packets(plain: Router, noting: Router) -> None:
    """Print the table of the costs of packets."""
    rounds = [(*plain.connect_and_send(), *noting.connect_and_send()) for _ in range(ROUNDS)]
    handshake, packet, noted_handshake, noted_packet = (median(each) for each in zip(*rounds, strict=True))
    print("| | without notes, µs | with notes, µs |\n|---|---|---|")
    print(f"| a TCP handshake | {handshake * 1e6:.1f} | {noted_handshake * 1e6:.1f} |")
    print(f"| a later packet | {packet * 1e6:.1f} | {noted_packet * 1e6:.1f} |\n")
    print_if_missed("a handshake with notes as a multiple of one without", noted_handshake / handshake, 1.1)


async def print_reading(router: Router) -> None:
    """Print how long it takes to read many notes, and how long the event loop waits meanwhile."""
    addresses = [(ip_address("30.0.0.0") + number).packed for number in range(ZOMBIES)]
    for name in CLIENTS:
        await router.use(name, addresses)

    async def read() -> int:
        found = 0
        for name in CLIENTS:
            for first in range(0, ZOMBIES, NOTES):
                some = addresses[first : first + NOTES]
                found += len(await router.firewall.last_uses(f"default/{name}", some))
        return found

    reading, began, longest = asyncio.create_task(read()), time.process_time(), 0.0
    while not reading.done():
        asleep = time.perf_counter()
        await asyncio.sleep(0.001)
        longest = max(longest, time.perf_counter() - asleep - 0.001)
    print(
        f"Reading {reading.result():,} notes takes {time.process_time() - began:.1f} s of CPU. "
        f"The event loop waits for at most {longest * 1e3:.0f} ms."
    )


async def main() -> None:
    """Print all figures."""
    with ExitStack() as stack:
        plain, noting = Router(stack), Router(stack)
        # No setting turns the notes off, so this router accepts where it would go to the chain of the notes.
        with patch.object(usage, "THEN_ACCEPT", ACCEPT):
            await plain.enforce()
        await noting.enforce()
        print_packets(plain, noting)
        await print_reading(noting)
        for router in (plain, noting):
            await router.sets.close()


if __name__ == "__main__":
    asyncio.run(main())
