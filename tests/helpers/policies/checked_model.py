"""Random policies that check server names, and what docs/policy.md says that they mean."""

from typing import NamedTuple

from helpers.policies import policy_model
from helpers.policies.policy_model import NAMES, NETWORKS, PATTERNS, PORTS, Model, Packet, name_matches, some

CHECKS = {80: "HTTP", 443: "TLS", 8080: "HTTP"}  # what the clients speak on each port
SELECTOR = {"endpointSelector": {"matchLabels": {"app": "a"}}}


class Attempt(NamedTuple):
    """A packet, and the name that it shows if it is TCP."""

    packet: Packet
    shown: str | None


def random_attempt(rng):
    packet = policy_model.random_packet(rng)
    if packet.protocol != "TCP" and rng.random() < 0.5:
        packet = packet._replace(protocol="TCP", port=rng.choice(PORTS))
    own = [name for name, addresses in NAMES.items() if packet.address in addresses]
    return Attempt(packet, rng.choice([*own * 4, *some(rng, list(NAMES)), None]))


def _ports(ports, protocol):
    return [{"ports": [{"port": str(port), "endPort": port, "protocol": protocol} for port in ports]}]


def _names(pattern):
    return {"toFQDNs": [{"matchPattern": pattern}]}


class CheckedModel(Model):
    """Some random policies, with a native one and one of Cilium that have checks.

    `texts` has all of them. The base class sees these two without what they check.
    """

    def __init__(self, rng):
        others = policy_model.random_policies(rng) if rng.random() < 0.5 else []
        annotated, patterns = rng.random() < 0.4, some(rng, PATTERNS, 3)
        self.by_lookup, self.by_server_name, allow, unchecked = [], [], [], []
        for pattern in patterns:
            ports = some(rng, PORTS, 3)
            if not annotated:
                allow.append({"pattern": pattern, "ports": [f"{port}/{CHECKS[port]}" for port in ports]})
            elif rng.random() < 0.5:
                allow.append({"pattern": pattern, "ports": ports})
            else:
                allow.append({"pattern": pattern})
                ports = PORTS
                pings = [{"type": "EchoRequest", "family": family} for family in ("IPv4", "IPv6")]
                unchecked.append(_names(pattern) | {"icmps": [{"fields": pings}]})
            if annotated and 8080 in ports:
                unchecked.append(_names(pattern) | {"toPorts": _ports([8080], "ANY")})
                ports = [port for port in ports if port != 8080]
            self.by_lookup.append(_names(pattern) | {"toPorts": _ports(ports, "TCP")})

        egress = []
        for _ in range(rng.randint(0, 2)):
            peers = rng.choice([{}, {"toCIDR": some(rng, NETWORKS)}, _names(rng.choice(PATTERNS))])
            listed = some(rng, PATTERNS)
            egress.append(peers | {"toPorts": [_ports([443], "ANY")[0] | {"serverNames": listed}]})
            entries = [{"matchPattern": pattern} for pattern in listed]
            self.by_server_name.append((peers | {"toPorts": _ports([443], "TCP")}, entries))

        resolve = rng.choice([[], ["*"]])
        annotations = {"dnsproxy/check-names": str(annotated).lower()}
        self.policies = [
            *others,
            _native({"name": "checked", "annotations": annotations}, allow=allow, resolve=resolve),
            _cilium(egress),
        ]
        shadow = _native({"name": "checked"}, allow=[], resolve=resolve + patterns)
        super().__init__([*others, shadow, _cilium(unchecked)])

    def is_checked(self, packet):
        """Tell whether the server name decides about a packet."""
        if self.passes(packet) or any(self._matches(rule, packet) for rule in self.denials):
            return False
        rules = (*self.by_lookup, *(rule for rule, _ in self.by_server_name))
        return any(self._matches(rule, packet) for rule in rules)

    def admits(self, packet, shown):
        if not self.is_checked(packet):
            return self.passes(packet)
        if shown is None or name_matches(self.denied_names, shown):
            return False
        own = (rule | _names(shown) for rule in self.by_lookup if name_matches(rule["toFQDNs"], shown))
        listing = (rule for rule, entries in self.by_server_name if name_matches(entries, shown))
        return any(self._matches(rule, packet) for rule in (*own, *listing))


def _native(metadata, **lists):
    return {
        "apiVersion": "dnsproxy/v1",
        "kind": "EgressPolicy",
        "metadata": metadata,
        "spec": SELECTOR | lists,
    }


def _cilium(egress):
    head = {"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "metadata": {"name": "sni"}}
    return head | {"spec": SELECTOR | {"egress": egress or [{}]}}
