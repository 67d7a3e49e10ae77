"""The DNS of the suite's internet: names with addresses that rotate, and records that lead to them."""

from dataclasses import dataclass

TTL = 2  # of all addresses; other records last an hour
SEARCH_DOMAIN = "office.example.net"
NETWORKS = "93.184.216.0/21", "10.20.0.0/16", "2606:2800:220::/48"  # local to the box, which has no way out
HEAD = """
$TTL 3600
. SOA ns.example. admin.example. 1 3600 600 86400 300
. NS ns.example.
"""


@dataclass(frozen=True)
class Host:
    """A name with addresses. Those that it had before a rotation are still served."""

    name: str
    ipv6: bool = False
    private: bool = False
    count: int = 1  # of addresses in each family
    restless: bool = False  # it also rotates while the leases run out


class Zone:
    def __init__(self, hosts, records):
        self._records = tuple(dict.fromkeys(records))
        self._hosts = {host.name: host for host in hosts}
        self._rotations = dict.fromkeys(self._hosts, 0)

    def addresses(self, name):
        """Return the present addresses of a host. No two hosts have one in common."""
        host, rotation = self._hosts[name], self._rotations[name]
        first = 1 + 4 * list(self._hosts).index(name)
        numbers = range(first, first + host.count)
        network = f"10.20.{rotation}" if host.private else f"93.184.{216 + rotation}"
        found = [f"{network}.{number}" for number in numbers]
        if host.ipv6:
            found += [f"2606:2800:220:{rotation + 1}::{number}" for number in numbers]
        return found

    def rotate(self, *, only_restless=False):
        for name, host in self._hosts.items():
            if host.restless or not only_restless:
                self._rotations[name] += 1

    def text(self):
        lines = [HEAD, *self._records]
        for name in self._hosts:
            for address in self.addresses(name):
                kind = "AAAA" if ":" in address else "A"
                lines.append(f"{name}. {TTL} {kind} {address}")
        return "\n".join(lines) + "\n"
