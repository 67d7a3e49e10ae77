"""Random policies, and what docs/policy.md says that they mean. Nothing of dnsproxy is imported here."""

import re
from ipaddress import ip_address, ip_network
from typing import NamedTuple

ROUTER = ("10.0.0.1", "fd00::1")
FRONT, BACKEND, NAMELESS = (
    ("93.184.216.80", "2a00:1::80"),
    ("93.184.216.12", "2a00:1::12"),
    ("93.184.216.99", "2a00:1::99"),
)
NAMES = {
    "www.one.test": ("93.184.216.10", "2a00:1::10"),
    "twin.two.test": ("93.184.216.10", "2a00:1::10"),
    "a.b.one.test": ("93.184.216.11", "2a00:1::11"),
    "backend.two.test": BACKEND,
    "front.one.test": FRONT,  # DNAT leads to BACKEND, and from port 8080 to 80
}
PATTERNS = [*NAMES, "*.one.test", "**.one.test", "*.two.test", "*"]
NETWORKS = [
    "0.0.0.0/0",
    "::/0",
    "93.184.216.0/24",
    "2a00:1::/64",
    "93.184.216.8/29",
    "2a00:1::10/124",
    "10.0.0.0/8",
    *FRONT,
    *BACKEND,
]
ENTITIES = ["all", "host", "world", "world-ipv4", "world-ipv6"]
PORTS = [80, 443, 8080]
ICMP_TYPES = [
    {"type": 8},
    {"type": "EchoRequest"},
    {"type": 13},
    {"family": "IPv6", "type": "EchoRequest"},
    {"family": "IPv6", "type": 8},
]


class Packet(NamedTuple):
    address: str
    protocol: str  # TCP, UDP or ping
    port: int

    def after_dnat(self):
        if self.address not in FRONT:
            return self
        return Packet(BACKEND[FRONT.index(self.address)], self.protocol, {8080: 80}.get(self.port, self.port))


# --- Random documents


def some(rng, choices, most=2):
    return rng.sample(choices, rng.randint(1, most))


def random_packet(rng):
    address = rng.choice(rng.choice([*NAMES.values(), FRONT, FRONT, NAMELESS, ROUTER]))
    protocol = rng.choice(["TCP", "TCP", "UDP", "ping"])
    return Packet(address, protocol, 0 if protocol == "ping" else rng.choice([*PORTS, 8080]))


def random_policies(rng):
    policies = []
    for number in range(rng.choice([0, 1, 1, 2, 2, 2, 3, 3, 4])):
        policy = _random_native(rng) if rng.random() < 0.4 else _random_cilium(rng)
        policy["metadata"] = {"name": f"p{number}"}
        if rng.random() < 0.12:
            policy["metadata"]["annotations"] = {"dnsproxy/mode": "audit"}
        policy["spec"]["endpointSelector"] = {"matchLabels": {"app": "a" if rng.random() < 0.92 else "b"}}
        policies.append(policy)
    return policies


def _random_native(rng):
    allow = []
    for _ in range(rng.randint(0, 3)):
        entry = (
            {"pattern": rng.choice(PATTERNS)} if rng.random() < 0.65 else {"address": rng.choice(NETWORKS)}
        )
        if rng.random() < 0.8:
            entry["ports"] = [
                f"{port}{rng.choice(['', '/TCP', '/UDP'])}" for port in some(rng, [*PORTS, "8079-8081"])
            ]
        allow.append(entry)
    spec = {"allow": allow, "resolve": rng.sample(PATTERNS, rng.randint(0, 1))}
    if rng.random() < 0.6:
        deny = {"deny": [_random_denial(rng) for _ in range(rng.randint(1, 2))]}
        spec = deny if rng.random() < 0.3 else spec | deny
    return {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "spec": spec}


def _random_denial(rng):
    if rng.random() < 0.65:
        return {"pattern": rng.choice(PATTERNS[:-1])}
    ports = [f"{port}{rng.choice(['', '/TCP', '/UDP'])}" for port in some(rng, [*PORTS, "8079-8081"])]
    return {"address": rng.choice(NETWORKS[2:])} | rng.choice([{}, {"ports": ports}])


def _random_cilium(rng):
    egress = [_random_rule(rng, names=True) for _ in range(rng.randint(1, 3))]
    if rng.random() < 0.7:
        names = [{"matchPattern": pattern} for pattern in some(rng, PATTERNS, 3)]
        egress.append({"toPorts": [{"ports": [{"port": "53"}], "rules": {"dns": names}}]})
    spec = {
        "egress": egress,
        "egressDeny": [_random_rule(rng, names=False) for _ in range(rng.randint(0, 2))],
    }
    if rng.random() < 0.3:
        spec["enableDefaultDeny"] = {"egress": False}
    return {"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "spec": spec}


def _random_rule(rng, *, names):
    outer = rng.choice(NETWORKS[:4])
    hole = rng.choice([FRONT, BACKEND, NAMES["www.one.test"]])[":" in outer]
    peers = [
        {},
        {"toCIDR": some(rng, NETWORKS)},
        {"toCIDRSet": [{"cidr": outer, "except": [hole]}]},
        {"toEntities": some(rng, ENTITIES)},
    ]
    peers += [{"toFQDNs": [{"matchPattern": pattern} for pattern in some(rng, PATTERNS)]}] * (3 * names)
    services = port_choices(rng)
    return rng.choice(peers) | rng.choice(services)


def port_choices(rng):
    ports = [
        {
            "port": str(port - (width := rng.choice([0, 0, 1]))),
            "endPort": port + width,
            "protocol": rng.choice(["TCP", "UDP", "ANY"]),
        }
        for port in some(rng, PORTS)
    ]
    return [{}, {"icmps": [{"fields": some(rng, ICMP_TYPES, 3)}]}, *[{"toPorts": [{"ports": ports}]}] * 2]


# --- Their meaning


def name_matches(entries, name):
    def regex(pattern):
        return ".*" if pattern == "*" else re.escape(pattern).replace(r"\*\*", ".+").replace(r"\*", "[^.]*")

    return any(re.fullmatch(regex(entry["matchPattern"]), name) for entry in entries)


def _egress(policy):
    """Return the allowing rules of a policy in Cilium's form."""
    spec = policy["spec"]
    if "allow" not in spec:
        return spec.get("egress", [])
    patterns = spec["resolve"] + [entry["pattern"] for entry in spec["allow"] if "pattern" in entry]
    rules = [{"toPorts": [{"ports": [], "rules": {"dns": [{"matchPattern": text} for text in patterns]}}]}]
    return rules + _as_rules(spec["allow"])


def _as_rules(entries):
    """Return entries of `allow` or `deny` in Cilium's form."""
    rules = []
    for entry in entries:
        rule = (
            {"toCIDR": [entry["address"]]}
            if "address" in entry
            else {"toFQDNs": [{"matchPattern": entry["pattern"]}]}
        )
        for text in entry.get("ports", ()):
            first, last, protocol = re.fullmatch(r"(\d+)-?(\d*)/?(\w*)", text).groups()
            port = {"port": first, "endPort": int(last or first), "protocol": protocol or "ANY"}
            rule.setdefault("toPorts", []).append({"ports": [port]})
        rules.append(rule)
    return rules


def has_port(rule, packet):
    if "icmps" in rule:
        family, number = ("IPv6", 128) if ":" in packet.address else ("IPv4", 8)
        types = [
            field["type"] for field in rule["icmps"][0]["fields"] if field.get("family", "IPv4") == family
        ]
        return packet.protocol == "ping" and (number in types or "EchoRequest" in types)
    return "toPorts" not in rule or any(
        int(port["port"]) <= packet.port <= port["endPort"] and port["protocol"] in ("ANY", packet.protocol)
        for entry in rule["toPorts"]
        if "rules" not in entry
        for port in entry["ports"]
    )


def _has_address(rule, address):
    def within(networks):
        return any(ip_address(address) in ip_network(network) for network in networks)

    return within(rule.get("toCIDR", ())) or any(
        within([entry["cidr"]]) and not within(entry["except"]) for entry in rule.get("toCIDRSet", ())
    )


def _is_everything(rule, families):
    """Tell whether a rule is for all ports of `all` or of `any` of the two families."""
    whole = families(network in rule.get("toCIDR", ()) for network in ("0.0.0.0/0", "::/0"))
    return len(rule) == 1 and (whole or "all" in rule.get("toEntities", ()))


class Model:
    """The verdicts for an endpoint with the label `app: a` that has asked for all NAMES."""

    def __init__(self, policies):
        selecting = [
            policy for policy in policies if policy["spec"]["endpointSelector"]["matchLabels"]["app"] == "a"
        ]
        enforced = [policy["spec"] for policy in selecting if "annotations" not in policy["metadata"]]
        self.default_deny = any(
            "enableDefaultDeny" not in spec and ("allow" in spec or "egress" in spec) for spec in enforced
        )
        self.denials = [rule for spec in enforced for rule in spec.get("egressDeny", ()) if rule]
        deny = _as_rules(entry for spec in enforced for entry in spec.get("deny", ()))
        self.denials += [rule for rule in deny if "toCIDR" in rule]
        self.denied_names = [entry for rule in deny for entry in rule.get("toFQDNs", ())]
        self.rules = [rule for policy in selecting for rule in _egress(policy) if rule]

    def resolves(self, name):
        if name_matches(self.denied_names, name) or any(_is_everything(rule, all) for rule in self.denials):
            return False
        if not self.default_deny:
            return True
        lists = [
            entry["rules"]["dns"]
            for rule in self.rules
            for entry in rule.get("toPorts", ())
            if "rules" in entry
        ]
        if lists:
            return any(name_matches(entries, name) for entries in lists)
        return any(_is_everything(rule, any) for rule in self.rules)

    def passes(self, packet):
        if packet.protocol == "ping" and packet.address in ROUTER:
            return True
        if any(self._matches(rule, packet) for rule in self.denials):
            return False
        return not self.default_deny or any(self._matches(rule, packet) for rule in self.rules)

    def _matches(self, rule, original):
        final = original.after_dnat()
        either_port = has_port(rule, original) or has_port(rule, final)
        if "toFQDNs" in rule:
            names = [name for name in NAMES if self.resolves(name) and name_matches(rule["toFQDNs"], name)]
            return any(
                side.address in NAMES[name] and has_port(rule, side)
                for name in names
                for side in (original, final)
            )
        if "toCIDR" in rule or "toCIDRSet" in rule:
            return (_has_address(rule, original.address) and either_port) or (
                _has_address(rule, final.address) and has_port(rule, final)
            )
        outside = {"world", f"world-ipv{ip_address(final.address).version}"}
        entities = {"all"} | ({"host"} if final.address in ROUTER else outside)
        return either_port and not entities.isdisjoint(rule.get("toEntities", ["all"]))
