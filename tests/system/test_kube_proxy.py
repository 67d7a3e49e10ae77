"""The real kube-proxy gives the same verdicts with IPVS as with iptables: `make test-release PARTS=ipvs`.

Few test machines have IPVS, so that half runs in qemu, where a cluster would be too slow. The API server,
kube-proxy and the agent are real, and share the node n1. Its pods are network namespaces on a bridge, and the
namespace `far` has the addresses of everything else: the node n2, its pods, and the internet.
"""

import json
import socket
import ssl
import sys
from contextlib import closing
from http.client import HTTPSConnection

import dns.exception
import dns.message
import dns.query
import dns.rcode
import pytest
from helpers.netns import entered
from system.box import require, wait_for
from system.cluster import CLUSTER_DNS, POD_NETWORKS, SERVER, Cluster
from system.pods import DB, SETTINGS, TREE, pod, policy, to

N2, SITE = "192.168.51.2", "203.0.113.1"
# The node, the namespace and the addresses of each pod.
PODS = {
    "client": ("n1", "default", "10.244.1.2", "fd00:244:1::2"),
    "free": ("n1", "default", "10.244.1.3", "fd00:244:1::3"),
    "db": ("n1", "shop", "10.244.1.4", "fd00:244:1::4"),
    "web": ("n2", "shop", "10.244.2.2", "fd00:244:2::2"),
    "kube-dns": ("n2", "kube-system", "10.244.2.3", "fd00:244:2::3"),
}
# The cluster IPs and the backends of each Service in `shop`. Port 8080 leads to 80, and 8081 to 81.
SERVICES = {
    "db": (("10.96.0.20", "fd00:96::20"), PODS["db"][2:]),
    "web": (("10.96.0.21", "fd00:96::21"), PODS["web"][2:]),
    # Only the test of `learn` uses it. The kernel goes on sending the last packets of connections that other
    # tests have had refused, and an audit records those too.
    "docs": (("10.96.0.25", "fd00:96::25"), PODS["web"][2:]),
    "own": (("10.96.0.24", "fd00:96::24"), PODS["client"][2:]),
    "node": (("10.96.0.22",), (SERVER,)),
    "site": (("10.96.0.23",), (SITE,)),
}
HOSTS = {
    **{name: addresses for name, (addresses, _) in SERVICES.items()},
    **{f"{name}-pod": fields[2:] for name, fields in PODS.items()},
    "api": ("10.96.0.1",),
    "n1": (SERVER,),
    "n2": (N2, "fd00:51::2"),
    "good": (SITE,),
}
NODE_PORT = 30080  # of web
RECORDS = {"good.example": SITE, "bad.example": SITE, "n1.example": SERVER}
POLICIES = {
    "EgressPolicy": "/apis/policy.dnsproxy/v1/namespaces/default/egresspolicies",
    "CiliumNetworkPolicy": "/apis/cilium.io/v2/namespaces/default/ciliumnetworkpolicies",
}

# For each policy of the pod `client`: what passes, and what is refused.
CASES = {
    "a Service in allow": (
        "allow: [db.shop.svc:8080, web.shop.svc:8081, node.shop.svc, kubernetes.default.svc:443]",
        "db:8080 db-pod:80 web:8081 api:443",
        f"db:8081 web:8080 site:8080 node:8080 n1:80 n1:{NODE_PORT}",
    ),
    "host": (to("toEntities: [host]"), "n1:80 node:8080 api:443", f"db:8080 web:8080 n1:{NODE_PORT}"),
    "world": (to("toEntities: [world]"), "site:8080", "db:8080 web:8080 node:8080 api:443 n1:80"),
    "pods": (to(f"toEndpoints: [{DB}]", 80), "db:8080 db-pod:80 own:8080", "db:8081 web:8080 node:8080"),
    "toServices": (
        to("toServices: [{k8sService: {serviceName: web}}, {k8sService: {serviceName: node}}]", 8080),
        "web:8080",
        "web:8081 db:8080 node:8080",
    ),
    "a denied Service": (
        "deny: [web.shop.svc]",
        "db:8080 n1:80 n2:80",
        f"web:8080 n1:{NODE_PORT} n2:{NODE_PORT}",
    ),
    "a denial of pods": (
        """egress: [{toEntities: [all]}], egressDeny: [{toPorts: [{ports: [{port: "80"}]}],
           toEndpoints: [{matchLabels: {io.kubernetes.pod.namespace: shop}}]}]""",
        "db:8081 web:8081 node:8080 site:8080",
        f"db:8080 web:8080 n1:{NODE_PORT}",
    ),
}


def call(cluster, method, path, body):
    """Call the API server. Starting kubectl takes many seconds in qemu."""
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {cluster.token}", "Content-Type": kind}
    context = ssl.create_default_context(cafile=cluster.authority)
    with cluster.network(), closing(HTTPSConnection(SERVER, 6443, context=context)) as connection:
        connection.request(method, path, json.dumps(body), headers)
        response = connection.getresponse()
        assert response.status < 300, response.read()


def add_service(cluster, namespace, name, addresses, backends, ports):
    """Add a Service and its EndpointSlices. `ports` are (protocol, port, port of the backends)."""
    backs = [{"name": f"p{at}", "protocol": port[0], "port": port[2]} for at, port in enumerate(ports)]
    fronts = [
        back | {"port": port[1], "targetPort": port[2]} for back, port in zip(backs, ports, strict=True)
    ]
    spec = {
        "clusterIP": addresses[0],
        "clusterIPs": addresses,
        "ipFamilyPolicy": "RequireDualStack" if addresses[1:] else "SingleStack",
        "ports": fronts,
        "selector": {"k8s-app": name},
    }
    if name == "web":
        spec["type"], fronts[0]["nodePort"] = "NodePort", NODE_PORT
    document = {"metadata": {"name": name}, "spec": spec}
    call(cluster, "POST", f"/api/v1/namespaces/{namespace}/services", document)
    for family, backend in zip(("IPv4", "IPv6"), backends, strict=False):
        metadata = {"name": f"{name}-{family.lower()}", "labels": {"kubernetes.io/service-name": name}}
        endpoints = [{"addresses": [backend]}]
        if name == "own":  # kube-proxy masquerades the way back only for backends on its node
            endpoints[0]["nodeName"] = "n1"
        document = {"metadata": metadata, "addressType": family, "endpoints": endpoints, "ports": backs}
        call(cluster, "POST", f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices", document)


def add_objects(cluster):
    cluster.kubectl("apply", "-f", TREE / "config/helm/dnsproxy/crds")
    call(cluster, "POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
    for namespace in ("shop", "kube-system"):
        account = {"metadata": {"name": "default"}}
        call(cluster, "POST", f"/api/v1/namespaces/{namespace}/serviceaccounts", account)
    for number, addresses in enumerate([(SERVER, "fd00:50::1"), (N2, "fd00:51::2")], 1):
        node = {
            "metadata": {"name": f"n{number}"},
            "spec": {"podCIDRs": [f"10.244.{number}.0/24", f"fd00:244:{number}::/64"]},
            "status": {"addresses": [{"type": "InternalIP", "address": address} for address in addresses]},
        }
        call(cluster, "POST", "/api/v1/nodes", node)
    for name, (node, namespace, *addresses) in PODS.items():
        path, document = f"/api/v1/namespaces/{namespace}/pods", pod(name, node, name, namespace=namespace)
        document["metadata"]["labels"]["k8s-app"] = name
        call(cluster, "POST", path, document)
        status = {"podIP": addresses[0], "podIPs": [{"ip": address} for address in addresses]}
        call(cluster, "PATCH", f"{path}/{name}/status", {"status": status})
    for name, (addresses, backends) in SERVICES.items():
        add_service(cluster, "shop", name, addresses, backends, [("TCP", 8080, 80), ("TCP", 8081, 81)])
    ports = [("UDP", 53, 53), ("TCP", 53, 53)]
    add_service(cluster, "kube-system", "kube-dns", [CLUSTER_DNS], PODS["kube-dns"][2:3], ports)


def add_network(box):
    box.sh(f"""
        sysctl -qw net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1
        sysctl -qw net.ipv4.icmp_ratemask=0 net.ipv6.icmp.ratemask=0
        ip link add cni0 up promisc on type bridge
        ip address add 10.244.1.1/24 dev cni0
        ip address add fd00:244:1::1/64 dev cni0 nodad
        ip netns add far
        ip link add uplink up type veth peer eth0 netns far
        ip address add 192.168.51.1/24 dev uplink
        ip address add fd00:51::1/64 dev uplink nodad
        ip route add default via {N2}
        ip route add default via fd00:51::2
        echo nameserver {N2} >/etc/resolv.conf
    """)
    far = [f"{N2}/24", "fd00:51::2/64", SITE, *HOSTS["web-pod"], *HOSTS["kube-dns-pod"]]
    configure(box, "far", far, ("192.168.51.1", "fd00:51::1"))
    for name, (node, _, four, six) in PODS.items():
        if node == "n1":
            box.run("ip", "netns", "add", name)
            box.sh(f"ip link add veth-{name} up master cni0 type veth peer eth0 netns {name}")
            configure(box, name, [f"{four}/24", f"{six}/64"], ("10.244.1.1", "fd00:244:1::1"))
    box.sh("ip link set veth-client type bridge_slave hairpin on")
    box.write("/run/www/index.html", "ok\n")
    for place in ("", "ip netns exec client", "ip netns exec db", "ip netns exec far"):
        box.sh(f"for port in 80 81; do {place} busybox httpd -p $port -h /run/www; done")
    box.sh(f"ip netns exec far busybox httpd -p {NODE_PORT} -h /run/www")  # n2 has no kube-proxy.
    records = (f"--host-record={name},{address},30" for name, address in RECORDS.items())
    server = "dnsmasq", "-dqRhz", "--conf-file=/dev/null", "--local=/#/", "-a", PODS["kube-dns"][2]
    box.start("dns", "ip", "netns", "exec", "far", *server, *records)


def configure(box, namespace, addresses, routers):
    commands = [
        "link set eth0 up",
        *(f"address add {address} dev eth0{' nodad' * (':' in address)}" for address in addresses),
        *(f"route add default via {router}" for router in routers),
    ]
    box.run("ip", "-n", namespace, "-batch", "-", input="\n".join(commands))


@pytest.fixture(scope="module")
def api_server(tmp_path_factory):
    require("kube-proxy", "ipset", "iptables", "dnsmasq", "busybox")
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        add_network(cluster.box)
        add_objects(cluster)
        call(cluster, "POST", POLICIES["EgressPolicy"], policy("nobody", "allow: []", "EgressPolicy"))
        yield cluster


@pytest.fixture(scope="module", params=["iptables", pytest.param("ipvs", marks=pytest.mark.release)])
def cluster(request, api_server):
    """The agent is there first, so it has to notice the change to IPVS."""
    box = api_server.box
    start_agent(box, transparent=True)
    options = f"""
        --kubeconfig={api_server.kubeconfig} --proxy-mode={request.param} --hostname-override=n1
        --cluster-cidr={",".join(POD_NETWORKS)} --conntrack-max-per-core=0 --oom-score-adj=0
    """
    box.start("kube-proxy", "kube-proxy", *options.split())
    try:
        expect(api_server, " ".join(targets for _, *both in CASES.values() for targets in both), "", "free")
        assert box.succeeds("ip", "link", "show", "kube-ipvs0") == (request.param == "ipvs")
        yield api_server
    finally:
        print(box.log("kube-proxy")[-2000:], box.log("agent")[-4000:])
        box.stop("agent")
        box.stop("kube-proxy")
        box.sh("nft flush ruleset; conntrack -F")


def start_agent(box, *, transparent):
    settings = SETTINGS | {
        "kubernetes": {"node": "n1"},
        "firewall": {"transparent": transparent},
    }
    box.write("/etc/dnsproxy/dnsproxy.yaml", json.dumps(settings))
    box.start("agent", "env", "-C", TREE, sys.executable, "-m", "dnsproxy", "run")
    wait_for(lambda: '"ready"' in box.log("agent"), "the agent")


def inside(cluster, name):
    return entered(f"/proc/{(cluster.box.directory / 'pid').read_text().strip()}/root/run/netns/{name}")


def outcome(address, port):
    try:
        socket.create_connection((address, port), 3).close()
    except TimeoutError:
        # IPVS does not translate back the ICMPv6 error of a refusal.
        return "is refused" if address.startswith("fd00:96:") else "is dropped"
    except OSError:
        return "is refused"
    return "passes"


def expect(cluster, passing, refused, name="client"):
    wanted = dict.fromkeys(passing.split(), "passes") | dict.fromkeys(refused.split(), "is refused")

    def holds():
        with inside(cluster, name):
            wrong = [
                f"{target} at {address} {found}"
                for target, verdict in wanted.items()
                for address in HOSTS[target.partition(":")[0]]
                if (found := outcome(address, int(target.partition(":")[2]))) != verdict
            ]
        print(wrong)
        return not wrong

    wait_for(holds, "the verdicts", 30)


def resolves(cluster, name, send):
    with inside(cluster, "client"):
        try:
            return dns.rcode.to_text(send(dns.message.make_query(name, "A"), CLUSTER_DNS, 3).rcode())
        except (OSError, dns.exception.Timeout) as error:
            return repr(error)


@pytest.fixture
def enforce(cluster):
    added = []

    def add(rules):
        kind = "EgressPolicy" if rules.startswith(("allow", "deny")) else "CiliumNetworkPolicy"
        call(cluster, "POST", POLICIES[kind], policy("client", rules, kind))
        added.append(f"{POLICIES[kind]}/client")

    yield add
    for path in added:
        call(cluster, "DELETE", path, {})


@pytest.mark.parametrize("case", CASES)
def test_a_kind_of_peer(cluster, enforce, case):
    rules, passing, refused = CASES[case]
    enforce(rules)
    expect(cluster, passing, refused)
    expect(cluster, refused, "", "free")


def test_an_open_connection_through_a_service_ends_with_its_permission(cluster, enforce):
    expect(cluster, "db:8080 web:8080", "")
    with inside(cluster, "client"):
        allowed, revoked = (socket.create_connection((HOSTS[name][0], 8080), 3) for name in ("db", "web"))
    with allowed, revoked:
        enforce("allow: [db.shop.svc:8080]")
        expect(cluster, "db:8080", "web:8080")
        request = b"GET / HTTP/1.0\r\n\r\n"
        allowed.send(request)
        revoked.send(request)
        assert allowed.recv(100).startswith(b"HTTP")
        with pytest.raises((ConnectionResetError, TimeoutError)):
            revoked.recv(100)


def ask(cluster, *arguments):
    done = cluster.box.run("env", "-C", TREE, sys.executable, "-m", "dnsproxy", *arguments, check=False)
    print(done.stdout, done.stderr)
    return done


def test_why_gives_the_verdict_of_the_packet(cluster, enforce):
    enforce("allow: [db.shop.svc:8080]")
    expect(cluster, "db:8080", "web:8080")
    for name, code in (("db", 0), ("web", 1)):
        assert ask(cluster, "why", f"{HOSTS[name][0]}:8080", "-e", "default/client").returncode == code


def test_learn_proposes_the_service_and_not_its_backend(cluster, enforce):
    def proposed():
        expect(cluster, "docs:8081", "")
        return "docs.shop.svc.cluster.local:8081/TCP" in ask(cluster, "learn", "default/client").stdout

    enforce("allow: [], mode: audit")
    wait_for(proposed, "the proposal", 30)


@pytest.mark.parametrize("transparent", [True, False])
def test_dns_goes_through_its_service_and_names_open_addresses(cluster, enforce, transparent):
    if not transparent:
        cluster.box.stop("agent")
        start_agent(cluster.box, transparent=False)
    enforce(f"allow: [good.example:80, n1.example:80, 'n1.example:{NODE_PORT}']")
    wait_for(lambda: resolves(cluster, "bad.example", dns.query.udp) == "NXDOMAIN", "the denial", 30)
    for send in (dns.query.udp, dns.query.tcp):
        codes = [resolves(cluster, name, send) for name in RECORDS]
        assert codes == ["NOERROR", "NXDOMAIN", "NOERROR"]
    expect(cluster, f"good:80 n1:{NODE_PORT}", "good:81 n1:80 web:8080")
