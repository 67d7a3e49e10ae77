"""The cluster around the aged node: a real API server with 50 nodes, and a network namespace for each pod.

This process plays the kubelet. A clusterwide policy allows DNS and the sites, and one of the pods' namespace
allows the storage. Both are Cilium's.
"""

from __future__ import annotations

import json
import ssl
import sys
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from typing import TYPE_CHECKING

from dnsproxy.errors import DnsproxyError

TREE = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(TREE / "tests"))

import system.conftest  # noqa: E402, F401 - puts the programs on PATH
from system.box import wait_for  # noqa: E402
from system.cluster import CLUSTER_DNS, SERVER, Cluster  # noqa: E402

if TYPE_CHECKING:
    from contextlib import ExitStack

    from aged_model import Model

    from dnsproxy.demo.lab import Lab, Namespace

NODES = 50
GATEWAY = "10.0.0.1"
PODS = "/api/v1/namespaces/default/pods"
CILIUM = "/apis/cilium.io/v2"
CLUSTERWIDE = f"{CILIUM}/ciliumclusterwidenetworkpolicies"


class AgedCluster:
    """Makes the lab's router the node `n0`. The namespace `wan` stands for the rest of the cluster too."""

    def __init__(self, stack: ExitStack, lab: Lab, model: Model) -> None:
        self._lab, self._model, self._node = lab, model, lab.namespaces["router"]
        (lab.directory / "cluster").mkdir()
        self._cluster = cluster = stack.enter_context(Cluster(lab.directory / "cluster"))
        self._tls = ssl.create_default_context(cafile=cluster.authority)
        self.dns_server = CLUSTER_DNS, 53
        self.settings = {  # as the chart has them
            "listen": ["127.0.0.1:334"],
            "firewall": {},
            "kubernetes": {"node": "n0", "kubeconfig": str(cluster.kubeconfig), "cni_cache": None},
        }
        self._connect()
        self._add_nodes()
        self._add_policies()
        self.pods: list[Namespace] = []
        for _ in range(model.endpoints):
            self.add_pod()

    def add_pod(self) -> Namespace:
        """Give a new pod its link, and tell the API server of it."""
        name, address = f"e{len(self.pods)}", self._model.address(len(self.pods))
        pod, link = self._lab.namespace(name), f"veth{len(self.pods)}"
        self.pods.append(pod)
        spec = {"nodeName": "n0", "containers": [{"name": "main", "image": "app"}]}
        self._request("POST", PODS, {"metadata": {"name": name}, "spec": spec})
        pair = f"link add {link} up type veth peer eth0 netns {pod.pid}"
        self._node.batch([pair, f"address add {GATEWAY} peer {address} dev {link}"])
        own_address = f"address add {address} peer {GATEWAY} dev eth0"
        pod.batch(["link set eth0 up", own_address, f"route add default via {GATEWAY}"])
        self._request("PATCH", f"{PODS}/{name}/status", {"status": {"phase": "Running", "podIP": address}})
        return pod

    def allow_to_all(self, *patterns: str) -> None:
        """Edit the clusterwide policy, so that it allows these names beside the sites."""
        self._request("PATCH", f"{CLUSTERWIDE}/all", _baseline(*patterns))

    def _connect(self) -> None:
        control = (self._cluster.box.directory / "pid").read_text().strip()
        pair = f"link add api up type veth peer n0 netns {control}"
        self._node.batch([pair, "address add 192.168.50.11/24 dev api"])
        self._cluster.box.sh("ip link set n0 up master lan")
        to_pods = "route add 10.0.0.0/16 via 192.0.2.1"
        self._lab.namespaces["wan"].batch([f"address add {CLUSTER_DNS} dev lo", to_pods])

    def _add_nodes(self) -> None:
        for number in range(NODES):
            # An autoscaler leaves gaps between the networks of the nodes, so that they cannot be merged.
            network = f"10.245.{3 * number}.0/24" if number else "10.0.0.0/16"
            status = {"addresses": [{"type": "InternalIP", "address": f"192.168.50.{11 + number}"}]}
            node = {"metadata": {"name": f"n{number}"}, "spec": {"podCIDR": network}, "status": status}
            self._request("POST", "/api/v1/nodes", node)
        ports = [{"port": 53, "protocol": "UDP"}]
        spec = {"clusterIP": CLUSTER_DNS, "selector": {"k8s-app": "kube-dns"}, "ports": ports}
        service = {"metadata": {"name": "kube-dns"}, "spec": spec}
        self._request("POST", "/api/v1/namespaces/kube-system/services", service)

    def _add_policies(self) -> None:
        self._cluster.kubectl("apply", "-f", TREE / "config/helm/dnsproxy/crds")
        wait_for(lambda: self._cluster.box.succeeds("kubectl", "get", "cnp,ccnp"), "the CRDs")
        storage = _policy("CiliumNetworkPolicy", "storage", _to_names("storage.aged.test"))
        self._request("POST", f"{CILIUM}/namespaces/default/ciliumnetworkpolicies", storage)
        self._request("POST", CLUSTERWIDE, _baseline())

    def _request(self, method: str, path: str, body: object) -> None:
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self._cluster.token}", "Content-Type": f"application/{kind}"}
        with self._cluster.network(), closing(HTTPSConnection(SERVER, 6443, context=self._tls)) as server:
            server.request(method, path, json.dumps(body), headers)
            reply = server.getresponse()
            if reply.status >= 300:
                raise DnsproxyError(f"{method} {path}: {reply.read().decode()}")


def _baseline(*patterns: str) -> dict[str, object]:
    servers = {"k8s:io.kubernetes.pod.namespace": "kube-system", "k8s:k8s-app": "kube-dns"}
    queries = {"ports": [{"port": "53", "protocol": "ANY"}], "rules": {"dns": [{"matchPattern": "*"}]}}
    dns = {"toEndpoints": [{"matchLabels": servers}], "toPorts": [queries]}
    return _policy("CiliumClusterwideNetworkPolicy", "all", dns, _to_names("*.sites.aged.test", *patterns))


def _to_names(*patterns: str) -> dict[str, object]:
    names = [{"matchPattern": pattern} for pattern in patterns]
    return {"toFQDNs": names, "toPorts": [{"ports": [{"port": "443", "protocol": "TCP"}]}]}


def _policy(kind: str, name: str, *egress: object) -> dict[str, object]:
    spec = {"endpointSelector": {}, "egress": egress}
    return {"apiVersion": "cilium.io/v2", "kind": kind, "metadata": {"name": name}, "spec": spec}
