"""A cluster as the agent of the node n1 knows it, with one policy, and without API server or kernel."""

from functools import partial
from ipaddress import ip_network

import yaml

from dnsproxy.cache.caches import Caches
from dnsproxy.config import KubernetesSection
from dnsproxy.kubernetes.agent import objects, snapshot
from dnsproxy.kubernetes.agent.cluster import Cluster
from dnsproxy.kubernetes.agent.peers import Groups, Resolver
from dnsproxy.kubernetes.agent.policies import Policies, groups_of
from dnsproxy.kubernetes.api.watch import key_of
from dnsproxy.namemanager.plan import Plan
from dnsproxy.rules.compiled import Destination, Flow, decide
from dnsproxy.rules.endpoints import EndpointTable, built_in_host
from dnsproxy.rules.policy import Policy
from dnsproxy.rules.snapshot import InForce
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text as address
from helpers.engine.core import BOUNDS

CLIENT = snapshot.endpoint("shop", "client", {"app": "client"}, ["10.244.1.5"], [7])
SIBLING = snapshot.endpoint("shop", "sibling", {}, ["10.244.1.6"], [8])
STRANGER = snapshot.endpoint("other", "client", {"app": "client"}, ["10.244.1.7"], [9])
HOST = built_in_host()


class World:
    def __init__(self, rules, kind="CiliumNetworkPolicy", local_pod="10.244.1.5", groups=None, **settings):
        groups = groups or Groups(opens_node_backends=settings.get("node_backends") == "allow")
        self.local_pod = address(local_pod)
        self.cluster = Cluster(
            KubernetesSection(**settings), "n1", lambda *change: self.resolver.changed(*change)
        )
        self.resolver, self.policies = Resolver(self.cluster, groups), Policies(groups, "cluster.local")
        ips = [{"type": "InternalIP", "address": "192.168.0.1"}, {"type": "ExternalIP", "address": "8.8.1.1"}]
        self.tell("nodes", "n1", spec={"podCIDRs": ["10.244.1.0/24"]}, status={"addresses": ips})
        self.service("shop/db", "10.96.0.7")
        self.tell("services", "kube-system/kube-dns", spec={"selector": {"k8s-app": "kube-dns"}})
        self.write(rules, kind)
        self.restored = None  # a policy from a snapshot, which is then judged instead

    def tell(self, resource, key, labels=None, **parts):
        namespace, _, name = key.rpartition("/")
        metadata = {
            "name": name,
            "namespace": namespace,
            "uid": key,
            "labels": labels,
            "creationTimestamp": "",
        }
        watch, item = getattr(self.cluster, resource), {"metadata": metadata, **parts}
        watch._put(key_of(item), watch.reduce(item))

    def pod(self, key, ip, labels, phase="Running", **spec):
        self.tell(
            "pods",
            key,
            labels,
            spec={"containers": [], **spec},
            status={"podIPs": [{"ip": ip}], "phase": phase},
        )

    def service(
        self, key, *cluster_ips, ports=((8080, 80), (8081, 81)), protocols=("TCP",), labels=None, **spec
    ):
        listed = [
            {"name": f"{protocol}{to}", "protocol": protocol, "port": port, "targetPort": to}
            for port, to in ports
            for protocol in protocols
        ]
        self.tell("services", key, labels, spec={"clusterIPs": cluster_ips, "ports": listed, **spec})

    def backends(self, key, *ips, ports=(80, 81), protocols=("TCP",), resource="backends", **named):
        """Give a Service backends. The `named` ones have host names."""
        endpoints = [{"addresses": [ip]} for ip in ips]
        endpoints += [{"addresses": [ip], "hostname": name} for name, ip in named.items()]
        labels = {"kubernetes.io/service-name": key.partition("/")[2]}
        listed = [
            {"name": f"{protocol}{port}", "protocol": protocol, "port": port}
            for port in ports
            for protocol in protocols
        ]
        self.tell(resource, key, labels, endpoints=endpoints, ports=listed)

    def api_servers(self, *ips):
        self.service(
            "default/kubernetes", "10.96.0.1", ports=[(443, 6443)], labels={"component": "apiserver"}
        )
        self.backends("default/kubernetes", *ips, ports=[6443], resource="api_servers")

    def write(self, rules, kind="CiliumNetworkPolicy", annotations=None):
        spec = {
            "endpointSelector": {"matchLabels": {"app": "client"}},
            **yaml.load(f"{{{rules}}}", yaml.CSafeLoader),
        }
        version = "policy.dnsproxy/v1" if kind == "EgressPolicy" else "cilium.io/v2"
        metadata = {"name": "p", "uid": "1"} | ({} if "wide" in kind else {"namespace": "shop"})
        metadata |= {"annotations": annotations} if annotations else {}
        self.read = self.policies.put(
            objects.policy({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})
        )

    @property
    def force(self):
        filled, named = groups_of(self.read.statements)
        filled.update(self.resolver.undecided(named))
        self.resolver.use(filled, frozenset([address("172.17.0.1")]), [self.local_pod])
        self.resolver.find_dns(named)
        table = EndpointTable([CLIENT, SIBLING, STRANGER], HOST)
        policy = Policy((self.restored or self.read).statements, table, "default")
        return InForce(policy, table, private=(ip_network("169.254.0.0/16"),), peers=self.resolver.resolve())

    def connects(self, ip, port=80, behind=None, after=None):
        """Judge a connection that DNAT may lead `behind` its address, and that may come `after` a lookup."""
        force = self.force
        plan, view = Plan(force, caches=Caches(**BOUNDS)), force.policy.view(CLIENT)
        if after:
            name = names.from_text(after)
            plan.observe(view, view.grants(name), name, (address(ip),), 30, 0.0)
        final = behind and Destination(address(behind[0]), (6, behind[1]))
        flow = Flow(Destination(address(ip), (6, port)), final)
        return decide(force.policy.connections(CLIENT), flow, partial(plan.grants_of, CLIENT.key)).allowed

    def resolves(self, name):
        return self.force.policy.view(CLIENT).verdict(names.from_text(name)).allowed

    def restricted(self):
        return [
            endpoint for endpoint in self.force.endpoints.endpoints if self.force.policy.restricts(endpoint)
        ]
