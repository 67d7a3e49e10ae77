"""A pod under Cilium's policies gets Cilium's result, or an Event that says what to add."""

import asyncio

import dns.message
import dns.query
import dns.update
import pytest
from helpers import needs
from helpers.patience import PATIENCE
from helpers.pods.embedded_cluster import Cluster
from helpers.router.embedded_router import API, TENANT, WWW
from helpers.router.firewall_world import Server, without_owner
from helpers.router.home import outcome

from dnsproxy.admin.why import why
from dnsproxy.demo.lab import wait_for
from dnsproxy.kubernetes.agent import guard_events
from dnsproxy.kubernetes.agent.cluster import SLICES
from dnsproxy.kubernetes.api.client import Resource
from dnsproxy.proxy.upstream import named

pytestmark = pytest.mark.kernel

NODE, CLUSTER_DNS, OWN_DNS = "10.0.0.1", "10.96.0.10", "192.0.2.2"
WIKI, OTHER_API, SHARED = "20.200.0.8", "20.200.0.9", "100.64.0.9"
HELPER, HELPER6, NEIGHBOUR, SERVICE = "203.0.113.77", "2001:db8::77", "203.0.113.78", "10.96.0.7"
INTRANET = "172.20.0.1"
POOL = [f"20.200.1.{number}" for number in range(1, 21)]
TO_NODE = f"""table inet helper {{ chain prerouting {{
    type nat hook prerouting priority dstnat
    ip daddr {{ {HELPER}, {NEIGHBOUR}, {SERVICE} }} tcp dport {{ 80, 81 }} dnat ip to {NODE}:8181
    ip6 daddr {HELPER6} tcp dport 80 dnat ip6 to [fd00::1]:8181
}}; }}"""


def rule(port=None, names=(), **peers):
    ports = {"ports": [{"port": str(port)}]}
    if names:
        ports["rules"] = {"dns": [{"matchPattern": name} for name in names]}
    return peers | {"toPorts": [ports]} if port else peers


KUBE_DNS = [{"matchLabels": {"io.kubernetes.pod.namespace": "kube-system", "k8s-app": "kube-dns"}}]
ALL_NAMES = rule(53, ["*"], toEndpoints=KUBE_DNS)
WORLD_53 = rule(53, toEntities=["world"])
FQDNS = rule(443, toFQDNs=[{"matchName": f"{name}.test"} for name in ("www", "api", "shared")])


@pytest.fixture
def cluster(router, monkeypatch):
    """One dnsmasq is the cluster's DNS and the pod's own server. It differs from the node's resolver."""
    needs.programs("dnsmasq")
    monkeypatch.setattr(guard_events, "PERIOD", 0.05)
    router.server.run("nft", "insert rule inet anywhere prerouting th dport 53 accept")
    router.server.address("lo", f"{CLUSTER_DNS}/32")
    zone = {"www.test": WWW, "api.test": OTHER_API, "wiki.test": WIKI, "shared.test": SHARED}
    zone |= {"node.example.com": NODE, "loop.example.com": "127.0.0.1"}
    zone |= {"exporter.default.svc.cluster.local": SERVICE, "intranet.test": INTRANET}
    records = [f"--host-record={name},{address}" for name, address in zone.items()]
    records += [f"--host-record=pool.test,{address}" for address in POOL]
    log = router.directory / "dnsmasq.log"
    router.server.popen("dnsmasq", "-dRh", "--conf-file=/dev/null", "--local=/#/", *records, log=log)
    wait_for(lambda: "started" in log.read_text(), PATIENCE)
    router.namespace.run("nft", TO_NODE)

    cluster = Cluster(router, monkeypatch)
    services = Resource("v1", "services")
    spec = {"selector": {"k8s-app": "kube-dns"}, "clusterIPs": [CLUSTER_DNS]}
    cluster.api.put(services, "kube-system/kube-dns", spec=spec)
    cluster.api.put(services, "default/exporter", spec={"clusterIPs": [SERVICE]})
    labels = {"kubernetes.io/service-name": "exporter"}
    cluster.api.put(SLICES, "default/exporter", labels, endpoints=[{"addresses": [NODE]}])
    with Server(router.namespace, "web", 8181):
        yield cluster


def run(cluster, scenario, **settings):
    async def when_restricted():
        await cluster.selected()
        await scenario()

    cluster.run(when_restricted, **settings)


async def send(router, message, server, way=dns.query.udp):
    return await asyncio.to_thread(router.client.call, lambda: way(message, server, PATIENCE, source=TENANT))


async def ask(router, name, server=OWN_DNS, way=dns.query.udp):
    return outcome(await send(router, dns.message.make_query(name, "A"), server, way))


@pytest.mark.parametrize(("way", "transparent"), [(dns.query.udp, False), (dns.query.tcp, True)])
def test_a_query_reaches_its_server_and_only_our_own_lookup_opens_addresses(
    cluster, router, way, transparent
):
    async def scenario():
        assert await ask(router, "wiki.test", way=way) == WIKI
        assert not router.reaches(WIKI)
        assert not router.reaches(WWW)
        assert await ask(router, "www.test", way=way) == WWW
        assert router.reaches(WWW)

        assert await ask(router, "api.test", way=way) == OTHER_API
        assert not router.reaches(OTHER_API)
        await cluster.event("AddressBlocked", f'toCIDR: ["{OWN_DNS}/32"]')

    # These are patterns, because the agent may look up exact names in advance.
    cluster.cilium_policy(
        ALL_NAMES, WORLD_53, rule(443, toFQDNs=[{"matchPattern": p} for p in ("ww*.test", "a*.test")])
    )
    run(cluster, scenario, firewall={"inside": ["client"], "transparent": transparent})


def test_the_rule_from_the_event_makes_the_answers_of_that_server_count(cluster, router):
    async def scenario():
        assert await ask(router, "api.test") == OTHER_API
        assert router.reaches(OTHER_API)
        assert not router.reaches(OTHER_API, 22)

    cluster.cilium_policy(ALL_NAMES, WORLD_53, FQDNS, rule(53, ["*"], toCIDR=[f"{OWN_DNS}/32"]))
    run(cluster, scenario)


def test_deny_applies_at_a_server_of_the_pods_choice(cluster, router):
    async def scenario():
        assert await ask(router, "wiki.test") == WIKI
        assert await ask(router, "www.test") == "NXDOMAIN"
        await send(router, dns.update.UpdateMessage("test."), OWN_DNS)
        await cluster.event("DnsRefused", OWN_DNS)

    cluster.policy(deny=["www.test"])
    cluster.cilium_policy(ALL_NAMES, WORLD_53, FQDNS)
    run(cluster, scenario)


@pytest.mark.parametrize(
    ("rules", "denials", "settings"),
    [
        pytest.param([ALL_NAMES, WORLD_53], [], {"dns": {"strict": True}}, id="strict"),
        pytest.param([ALL_NAMES, WORLD_53], [], {"dns": {"budget": 4096}}, id="budget"),
        pytest.param([rule(53, ["*.test"], toEndpoints=KUBE_DNS), WORLD_53], [], {}, id="list of names"),
        pytest.param([ALL_NAMES, rule(53, toCIDR=["198.51.100.0/24"])], [], {}, id="other servers"),
        pytest.param([ALL_NAMES, WORLD_53], [rule(toCIDR=["192.0.2.0/24"])], {}, id="denied server"),
    ],
)
def test_an_event_tells_when_the_nodes_resolver_answers_instead(cluster, router, rules, denials, settings):
    async def scenario():
        assert await ask(router, "wiki.test") == "NXDOMAIN"
        assert await ask(router, "api.test") == API
        assert router.reaches(API)
        await cluster.event("DnsRedirected", OWN_DNS)

    cluster.cilium_policy(*rules, FQDNS, egressDeny=denials)
    run(cluster, scenario, **settings)


def test_an_answer_keeps_the_address_of_a_node_that_the_policy_opens(cluster, router):
    async def scenario():
        assert await ask(router, "node.example.com", CLUSTER_DNS) == NODE
        assert router.reaches(NODE, 8181)
        assert not router.reaches(WWW)
        assert await ask(router, "loop.example.com", CLUSTER_DNS) != "127.0.0.1"

    cluster.cilium_policy(ALL_NAMES, rule(toEntities=["cluster"]))
    run(cluster, scenario)


@pytest.mark.parametrize(
    ("allowed", "denials"),
    [
        (rule(toEntities=["cluster"]), [rule(toEntities=["host"])]),
        (rule(53, toEntities=["cluster"]), []),
        (rule(toEntities=["world"]), []),
    ],
)
def test_an_event_tells_when_it_is_removed(cluster, router, allowed, denials):
    async def scenario():
        assert await ask(router, "node.example.com", CLUSTER_DNS) != NODE
        await cluster.event("AddressRemoved", f"{NODE} from the answer for node.example.com")

    cluster.cilium_policy(ALL_NAMES, allowed, egressDeny=denials)
    run(cluster, scenario)


def test_a_single_address_is_open_where_the_node_translates_it_to_itself(cluster, router):
    async def scenario():
        assert router.reaches(HELPER, 80)
        assert router.reaches(HELPER6, 80)
        for address, port in (HELPER, 81), (NODE, 8181), (SERVICE, 80), (NEIGHBOUR, 80):
            assert not router.reaches(address, port), address
        await cluster.event("AddressBlocked", f'toCIDR: ["{NEIGHBOUR}/32"]')
        saved = router.namespace.run("nft", "list table inet dnsproxy").stdout
        copy = without_owner(saved).replace("inet dnsproxy", "inet copy")
        router.namespace.run("nft", "--check", "-f", "-", stdin=copy)

    cluster.cilium_policy(
        rule(80, toCIDR=[f"{HELPER}/32", f"{HELPER6}/128", "203.0.113.0/24"]),
        rule(toCIDR=[f"{NODE}/32", f"{SERVICE}/32"]),
        rule(80, toEntities=["world"]),
    )
    run(cluster, scenario)


@pytest.mark.parametrize("denials", [[rule(80, toCIDR=["203.0.113.0/24"])], [rule(toEntities=["world"])]])
def test_it_stays_closed_under_a_denial(cluster, router, denials):
    async def scenario():
        assert not router.reaches(HELPER, 80)
        assert await ask(router, "www.test", CLUSTER_DNS) == await ask(router, "www.test") == WWW

    cluster.cilium_policy(ALL_NAMES, FQDNS, rule(toCIDR=[f"{HELPER}/32"]), egressDeny=denials)
    run(cluster, scenario, firewall={"inside": ["client"], "transparent": False})


def test_events_tell_where_a_name_or_a_service_may_not_lead(cluster, router):
    async def scenario():
        assert await ask(router, "www.test", CLUSTER_DNS) == WWW
        assert router.reaches(WWW)
        assert await ask(router, "shared.test", CLUSTER_DNS) == SHARED
        assert not router.reaches(SHARED)
        await cluster.event("AddressBlocked", f"shared.test was refused, because it leads to {SHARED}")
        assert not router.reaches(SERVICE, 80)
        await cluster.event("AddressBlocked", f"its backend {NODE}")

    cluster.cilium_policy(ALL_NAMES, FQDNS, rule(toServices=[{"k8sService": {"serviceName": "exporter"}}]))
    run(cluster, scenario)


def test_events_tell_of_too_many_servers_and_addresses(cluster, router, monkeypatch):
    async def scenario():
        answers = [await ask(router, "wiki.test", server) for server in POOL]
        assert answers == [WIKI] * 19 + ["SERVFAIL"]
        await cluster.event("DnsRefused", POOL[-1])
        await ask(router, "pool.test", CLUSTER_DNS)
        assert {router.reaches(address, 1000) for address in POOL} == {True, False}
        await cluster.event("AddressBlocked", "pool.test has too many addresses")

    monkeypatch.setattr(named, "OBSERVED", 19)
    monkeypatch.setattr(named, "REPLACEABLE", PATIENCE)
    router.server.address("lo", *(f"{address}/32" for address in POOL))
    ports = [{"ports": [{"port": "1000", "endPort": 1200}]}]
    cluster.cilium_policy(ALL_NAMES, WORLD_53, {"toFQDNs": [{"matchName": "pool.test"}], "toPorts": ports})
    run(cluster, scenario)


@pytest.mark.parametrize(("denials", "answer"), [([], WIKI), ([rule(toEndpoints=[{}])], "NXDOMAIN")])
def test_a_service_is_a_server_only_if_it_cannot_lead_to_denied_pods(cluster, router, denials, answer):
    async def scenario():
        assert await ask(router, "wiki.test", SERVICE) == answer
        assert await ask(router, "wiki.test") == WIKI

    router.server.address("lo", f"{SERVICE}/32")
    cluster.cilium_policy(ALL_NAMES, FQDNS, rule(53, toEntities=["all"]), egressDeny=denials)
    run(cluster, scenario)


@pytest.mark.parametrize(
    ("allowed", "denials", "reached"),
    [
        (rule(toEntities=["cluster"]), [rule(toEntities=["world"])], NEIGHBOUR),
        (rule(toCIDR=[f"{HELPER}/32", f"{NEIGHBOUR}/32"]), [], HELPER),
    ],
)
def test_a_load_balancer_with_a_backend_on_the_node_counts_as_the_node(
    cluster, router, allowed, denials, reached
):
    async def scenario():
        for address in HELPER, NEIGHBOUR:
            assert router.reaches(address, 80) == (address == reached), address

    status = {"loadBalancer": {"ingress": [{"ip": NEIGHBOUR}]}}
    cluster.api.put(Resource("v1", "services"), "default/ingress", spec={}, status=status)
    cluster.cilium_policy(allowed, egressDeny=denials)
    run(cluster, scenario)


def test_a_denial_of_world_leaves_a_cache_on_the_node_alone(cluster, router):
    async def scenario():
        assert await ask(router, "wiki.test", cache) == WIKI
        assert not router.reaches(WIKI)

    cache, log = "169.254.20.10", router.directory / "cache.log"  # as for NodeLocal DNSCache
    router.namespace.address("lo", f"{cache}/32")
    options = "-dRhz", "--conf-file=/dev/null", "-a", cache, f"--host-record=wiki.test,{WIKI}"
    router.namespace.popen("dnsmasq", *options, log=log)
    wait_for(lambda: "started" in log.read_text(), PATIENCE)
    cluster.cilium_policy(ALL_NAMES, FQDNS, egressDeny=[rule(toEntities=["world"])])
    run(cluster, scenario, dns={"servers": [cache]})


@pytest.mark.parametrize("name", ["exporter.default.svc.cluster.local", "intranet.test"])
def test_why_proposes_no_cidrs_that_a_pod_does_not_need(cluster, router, name):
    async def scenario():
        address = await ask(router, name, CLUSTER_DNS)
        assert not router.reaches(address)
        for target in name, address:
            row = await why(cluster.proxy.shown, f"{target}:443", "default/tenant")
            assert row.entry == f'"{name}:443/TCP"'
            assert "private" not in row.answer

    cluster.cilium_policy(ALL_NAMES, FQDNS)
    run(cluster, scenario)


@pytest.mark.parametrize("is_one_policy", [True, False])
def test_the_rule_from_the_event_does_not_lift_strict(cluster, router, is_one_policy):
    async def scenario():
        assert await ask(router, "api.test") == OTHER_API
        assert await ask(router, "wiki.test") == "NXDOMAIN"

    rules = [ALL_NAMES, WORLD_53, rule(53, ["*"], toCIDR=[f"{OWN_DNS}/32"])]
    if is_one_policy:
        rules.append(FQDNS)
    else:
        cluster.policy(allow=["api.test:443"])
    cluster.cilium_policy(*rules)
    run(cluster, scenario, dns={"strict": True})
