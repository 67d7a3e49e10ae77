"""A daemon in the test's process, between two clients and a server for all addresses and ports."""

import asyncio
import json
import subprocess
from contextlib import contextmanager
from functools import wraps
from ipaddress import ip_network

import dns.message
import dns.query

from dnsproxy import config
from dnsproxy.daemon import app
from dnsproxy.demo.lab import Lab
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.source import Contribution, FixedSource
from helpers.patience import PATIENCE
from helpers.router.firewall_world import Server, ask, without_owner
from helpers.router.home import outcome

TENANT, BYSTANDER = "10.0.0.5", "10.0.0.6"
WWW, API = "20.200.0.1", "20.200.0.2"
ZONE = f"$ORIGIN test.\n$TTL 600\n@ SOA ns me 1 60 60 60 60\nwww A {WWW}\nalias A {WWW}\napi A {API}\n"
ALL_PORTS = """table inet anywhere { chain prerouting {
    type nat hook prerouting priority dstnat; meta l4proto { tcp, udp } redirect to :80
}; }"""
SETTINGS = {
    "listen": ["10.0.0.1:53"],
    "upstream": {"zone": "zone"},
    "firewall": {"inside": ["client"]},
    "sets": {"hold": 10.0},
    "state": {"directory": "state"},
    "admin": {"socket": None, "listen": None},
}


def endpoint(name, *addresses):
    return Endpoint("default", name, {"app": name}, tuple(map(ip_network, addresses)))


def policy_text(who, name="policy", **spec):
    """Return an EgressPolicy if there is `allow`, and else a policy of Cilium's."""
    version, kind = (
        ("dnsproxy/v1", "EgressPolicy") if "allow" in spec else ("cilium.io/v2", "CiliumNetworkPolicy")
    )
    spec["endpointSelector"] = {"matchLabels": {"app": who}}
    return json.dumps({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec})


def statements(*texts):
    return load((f"{number}.json", text) for number, text in enumerate(texts))[1].statements


def allowing(*entries, who="tenant"):
    return statements(policy_text(who, allow=entries))


class Router:
    def __init__(self, lab):
        self.directory = lab.directory
        self.client, self.namespace, self.server = map(lab.namespace, ("client", "router", "server"))
        inside = [f"{TENANT}/24", f"{BYSTANDER}/24", "fd00::5/64"]
        lab.link(self.client, self.namespace, inside, ["10.0.0.1/24", "fd00::1/64"])
        lab.link(self.server, self.namespace, ["192.0.2.2/24", "fd01::2/64"], ["192.0.2.1/24", "fd01::1/64"])
        for machine, four, six in (
            (self.client, "10.0.0.1", "fd00::1"),
            (self.namespace, "192.0.2.2", "fd01::2"),
            (self.server, "192.0.2.1", "fd01::1"),
        ):
            machine.batch([f"route add default via {four}", f"route add ::/0 via {six}"])
        self.namespace.forward()
        self.namespace.sysctl("net.ipv4.icmp_ratemask", 0)
        self.namespace.sysctl("net.ipv6.icmp.ratemask", 0)
        self.server.run("nft", ALL_PORTS)
        (lab.directory / "zone").write_text(ZONE)
        self.tenant = endpoint("tenant", TENANT, "fd00::5")
        self.published = Contribution()
        self.proxy = None
        self.settings = dict(SETTINGS)

    def daemon(self):
        """Run a daemon with the bystander, and with what was published last."""
        bystander = Contribution(
            (endpoint("bystander", BYSTANDER),), allowing("www.test:443", who="bystander")
        )
        settings = config.read(json.dumps(self.settings), str(self.directory / "dnsproxy.yaml"))
        return app.running(settings, [FixedSource("test", self.published), FixedSource("other", bystander)])

    def run(self, scenario):
        async def with_daemon():
            async with self.daemon() as self.proxy:
                return await scenario(self)

        return self.namespace.call(lambda: asyncio.run(with_daemon()))

    async def publish(self, policies, *, endpoints=None, groups=()):
        peers = {group: group.members for group in groups}
        endpoints = (self.tenant,) if endpoints is None else tuple(endpoints)
        self.published = Contribution(endpoints, tuple(policies), peers=peers)
        await self.proxy.rules.publish("test", self.published)

    async def resolve(self, name, source=TENANT, rdtype="A"):
        def query():
            return dns.query.udp(dns.message.make_query(name, rdtype), "10.0.0.1", PATIENCE, source=source)

        return outcome(await asyncio.to_thread(self.client.call, query))

    def reaches(self, address, port=443, protocol="tcp", source=TENANT):
        return ask(self.client, address, protocol, port, source="" if ":" in address else source) == "web"

    async def assert_bystander_is_served(self):
        assert await self.resolve("www.test", BYSTANDER) == WWW
        assert self.reaches(WWW, source=BYSTANDER)
        assert not self.reaches(API, source=BYSTANDER)
        assert self.proxy.manager.status()["state"] == "enforcing"

    def listed(self, kind):
        """Return the objects of one kind in our table, as nft has them."""
        table = json.loads(self.namespace.run("nft", "-js", "list table inet dnsproxy").stdout)
        return [entry[kind] for entry in table["nftables"] if kind in entry]

    def assert_saved_ruleset_loads(self):
        saved = self.namespace.run("nft", "list table inet dnsproxy").stdout
        text = without_owner(saved)
        subprocess.run(["unshare", "--net", "nft", "-f", "-"], input=text, text=True, check=True)


@contextmanager
def embedded_router():
    with Lab() as lab:
        router = Router(lab)
        with Server(router.server, "web", 80):
            yield router


def with_daemon(test):
    """Run an async test in the namespace of its `router`, while the daemon runs."""

    @wraps(test)
    def run(router, **arguments):
        router.run(lambda _: test(router, **arguments))

    return run
