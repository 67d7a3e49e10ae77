"""Random policies for a pod, and what docs/kubernetes.md says that they mean.

Nothing of dnsproxy is imported here. The pod is in the namespace `shop` on the node n1, which is the router.
Everything has an address of both families.
"""

from ipaddress import ip_address, ip_network

from helpers.policies.policy_model import (
    NAMELESS,
    NAMES,
    PORTS,
    ROUTER,
    Model,
    Packet,
    has_port,
    name_matches,
    port_choices,
    some,
)


def _pair(last):
    return f"93.184.216.{last}", f"2a00:1::{last}"


POD_NETWORKS, SERVICE_NETWORKS = (
    ("93.184.216.128/28", "2a00:1::130/124"),
    ("93.184.216.192/28", "2a00:1::200/124"),
)
DB, WEB, STRAY = _pair(130), _pair(131), _pair(150)  # the last one is outside the networks
N2, MANAGED = _pair(160), _pair(161)  # both are API servers, and the second is no node
PODS = {"shop/db": (DB, "db"), "other/web": (WEB, "db"), "shop/stray": (STRAY, "cache")}  # with their app
NAMED_PORT = 80  # `http`, of TCP, on the pods with the app db

# The cluster IPs and backends of each Service, and the port of the backends for each of its ports.
SERVICES = {
    "shop/db": (_pair(200), [DB], {8080: 80, 443: 443}),
    "other/web": (_pair(201), [WEB], {80: 8080}),
    "shop/node": (_pair(202), [ROUTER, N2], {8080: 80}),  # a tenant has written these backends
    "shop/headless": ((), [STRAY, N2], {}),
    "default/kubernetes": (_pair(203), [N2, MANAGED], {443: 8080}),
}
# Where kube-proxy leads each address and port. The last ones are a LoadBalancer on the address of a node.
TRANSLATIONS = {
    (front, port): (backend, target)
    for fronts, backends, ports in (*SERVICES.values(), (N2, [DB], {443: 80}))
    for front, backend in zip(fronts, backends[0], strict=False)
    for port, target in ports.items()
}
CLUSTER_NAMES = {"www.one.test": NAMES["www.one.test"], "node.one.test": N2, "pod.one.test": DB}
SERVED = [DB, WEB, STRAY, N2, MANAGED, *(fronts for fronts, _, _ in SERVICES.values() if fronts)]

_NODES = {*ROUTER, *N2}
_ENTITIES = ["all", "world", "world-ipv6", "host", "remote-node", "cluster", "kube-apiserver"]
_NETWORKS = ["0.0.0.0/0", "::/0", "93.184.216.128/25", "2a00:1::/64", *MANAGED, *SERVICES["shop/db"][0]]
_SERVICE_NAMES = {
    "db": ["shop/db"],
    "web.other.svc": ["other/web"],
    "node.shop.svc.cluster.local": ["shop/node"],
    "headless": ["shop/headless"],
    "kubernetes.default.svc": ["default/kubernetes"],
    "*.shop.svc": ["shop/db", "shop/node", "shop/headless"],
}
_NAMESPACE = "io.kubernetes.pod.namespace"
_SELECTORS = [{}, {"app": "db"}, {"app": "cache"}, {"app": "db", _NAMESPACE: "other"}]


class ClusterPacket(Packet):
    def after_dnat(self):
        address, port = TRANSLATIONS.get((self.address, self.port), (self.address, self.port))
        return Packet(address, self.protocol, port)


# --- Random documents


def random_packet(rng):
    protocol = rng.choice(["TCP", "TCP", "TCP", "UDP", "ping"])
    if protocol != "ping" and rng.random() < 0.4:
        address, port = rng.choice(list(TRANSLATIONS))
        return ClusterPacket(address, protocol, port)
    address = rng.choice(rng.choice([*SERVED, DB, STRAY, N2, ROUTER, NAMELESS, NAMES["www.one.test"]]))
    return ClusterPacket(address, protocol, 0 if protocol == "ping" else rng.choice(PORTS))


def random_policies(rng):
    policies = [
        _random_native(rng) if rng.random() < 0.4 else _random_cilium(rng) for _ in range(rng.randint(1, 3))
    ]
    for number, policy in enumerate(policies):
        policy["metadata"] = {"name": f"p{number}", "namespace": "shop", "uid": str(number)}
        policy["spec"]["endpointSelector"] = {}
    return policies


def _random_native(rng):
    allow = [
        {"pattern": name} | ({"ports": list(map(str, some(rng, PORTS)))} if rng.random() < 0.7 else {})
        for name in some(rng, [*_SERVICE_NAMES, "*.one.test"], 4)
    ]
    spec = {"allow": allow, "resolve": ["*"]}
    return {"apiVersion": "policy.dnsproxy/v1", "kind": "EgressPolicy", "spec": spec}


def _random_cilium(rng):
    dns = {"toPorts": [{"ports": [{"port": "53"}], "rules": {"dns": [{"matchPattern": "*"}]}}]}
    spec = {
        "egress": [dns, *(_random_rule(rng, names=True) for _ in range(rng.randint(2, 4)))],
        "egressDeny": [_random_rule(rng, names=False) for _ in range(rng.randint(0, 1))],
    }
    return {"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "spec": spec}


def _random_rule(rng, *, names):
    services = (key.split("/") for key in some(rng, list(SERVICES)))
    pods = {"toEndpoints": [{"matchLabels": labels} for labels in some(rng, _SELECTORS)]}
    peers = rng.choice(
        [
            pods,
            {
                "toServices": [
                    {"k8sService": {"namespace": space, "serviceName": name}} for space, name in services
                ]
            },
            *[{"toEntities": some(rng, _ENTITIES)}] * 2,
            {"toCIDR": some(rng, _NETWORKS)},
            *[{"toFQDNs": [{"matchPattern": "*.one.test"}]}] * names,
        ]
    )
    if peers is pods and rng.random() < 0.3:
        return pods | {"toPorts": [{"ports": [{"port": "http"}]}]}
    return peers | rng.choice(port_choices(rng))


# --- Their meaning


def _within(address, networks):
    return any(ip_address(address) in ip_network(network) for network in networks)


def _is_inside(address):
    return address in (*_NODES, *STRAY) or _within(address, POD_NETWORKS + SERVICE_NETWORKS)


def _addresses(key):
    fronts, backends, _ = SERVICES[key]
    return {*fronts, *(address for pair in backends for address in pair)}


def _by_either_address(rule, original, has):
    final = original.after_dnat()
    either_port = has_port(rule, original) or has_port(rule, final)
    return (has(original.address) and either_port) or (has(final.address) and has_port(rule, final))


class ClusterModel(Model):
    """The verdicts for the pod. `answered` are the names that it has resolved."""

    def __init__(self, policies):
        super().__init__([policy | {"spec": policy["spec"] | _SELECTED} for policy in policies])
        self.answered = set()

    def _matches(self, rule, original):
        final, is_denial = original.after_dnat(), any(rule is denial for denial in self.denials)
        if "toFQDNs" in rule:
            return self._by_name(rule, original)
        if "toEndpoints" in rule:
            return any(_selects(entry["matchLabels"], rule, final) for entry in rule["toEndpoints"])
        if "toServices" in rule:
            keys = ("{namespace}/{serviceName}".format(**entry["k8sService"]) for entry in rule["toServices"])
            return any(
                _by_either_address(rule, original, _addresses(key).__contains__)
                and (is_denial or key == "default/kubernetes" or final.address not in _NODES)
                for key in keys
            )
        if "toCIDR" in rule:
            listed = _by_either_address(rule, original, lambda address: _within(address, rule["toCIDR"]))
            return listed and not _is_inside(final.address)
        return any(_is_entity(entity, rule, original) for entity in rule.get("toEntities", ()))

    def _by_name(self, rule, original):
        final, (entry,) = original.after_dnat(), rule["toFQDNs"]
        if entry["matchPattern"] in _SERVICE_NAMES:
            return any(_is_service(key, rule, original) for key in _SERVICE_NAMES[entry["matchPattern"]])
        opened = {
            address
            for name in self.answered
            for address in CLUSTER_NAMES[name]
            if name_matches([entry], name) and (address in _NODES or not _is_inside(address))
        }
        return final.address not in _NODES and any(
            side.address in opened and has_port(rule, side) for side in (original, final)
        )


_SELECTED = {"endpointSelector": {"matchLabels": {"app": "a"}}}


def _selects(labels, rule, final):
    for key, (addresses, app) in PODS.items():
        is_chosen = key.startswith(f"{labels.get(_NAMESPACE, 'shop')}/") and labels.get("app", app) == app
        if is_chosen and final.address in addresses:
            if rule.get("toPorts") == [{"ports": [{"port": "http"}]}]:
                return (app, final.protocol, final.port) == ("db", "TCP", NAMED_PORT)
            return has_port(rule, final)
    return False


def _is_entity(entity, rule, original):
    final = original.after_dnat()
    either_port = has_port(rule, original) or has_port(rule, final)
    match entity:
        case "all":
            return either_port
        case "host":
            return final.address in ROUTER and either_port
        case "remote-node":
            return final.address in N2 and has_port(rule, final)
        case "kube-apiserver":
            return _by_either_address(rule, original, _addresses("default/kubernetes").__contains__)
        case "cluster":
            parts = (_is_entity(part, rule, original) for part in ("host", "kube-apiserver"))
            return (_is_inside(final.address) and has_port(rule, final)) or any(parts)
    return (entity == "world" or ":" in final.address) and not _is_inside(final.address) and either_port


def _is_service(key, rule, original):
    """Tell whether a Service in `allow` opens a packet."""
    (fronts, backends, ports), final = SERVICES[key], original.after_dnat()
    is_backend = any(final.address in pair for pair in backends)
    by_target_port = is_backend and any(
        final.port == target and has_port(rule, final._replace(port=port)) for port, target in ports.items()
    )
    if final.address in _NODES:
        return key == "default/kubernetes" and by_target_port
    named = fronts or _addresses(key)
    return by_target_port or any(side.address in named and has_port(rule, side) for side in (original, final))
