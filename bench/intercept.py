"""What interception adds to a cached query: `python bench/intercept.py`, as root, with dnsperf and dnsmasq.

The cases take turns. The figures are medians of the daemon's CPU time for one query, which includes the way
of the reply through the kernel. `--transparent` switches on `firewall.transparent`.
"""

from __future__ import annotations

import re
import statistics
import sys
from typing import TYPE_CHECKING

import yaml
from measure import Tree

from dnsproxy.demo.lab import Lab, wait_for

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.demo.lab import Namespace

NAMES, QUERIES, ROUNDS = 100, 150_000, 7
SERVER, ROUTER, ONE, TWO = "192.0.2.53", "10.1.0.1", "10.1.0.5", "10.1.0.6"
CASES = {  # client and server
    "sent to the proxy": (ONE, ROUTER),
    "to a server that is not named": (ONE, "192.0.2.99"),
    "to the only named server": (ONE, SERVER),
    "to one of several named servers": (TWO, SERVER),
}
SETTINGS = {
    "listen": ["0.0.0.0:53"],
    "upstream": {"servers": [SERVER]},
    "policy": {"directory": "policies", "private": ["203.0.113.0/24"]},
    "firewall": {"inside": ["client"], "transparent": "--transparent" in sys.argv},
    "admin": {"socket": "admin.sock"},
}


def documents(
    name: str, address: str, *servers: str, allow: Sequence[str] = ("*.test:443",)
) -> list[dict[str, object]]:
    """Return an endpoint, its policy, and a second policy if it names any servers."""
    head = {"apiVersion": "dnsproxy/v1", "metadata": {"name": name, "labels": {"app": name}}}
    selector = {"endpointSelector": {"matchLabels": {"app": name}}}
    found: list[dict[str, object]] = [
        head | {"kind": "Endpoint", "spec": {"addresses": [address]}},
        head | {"kind": "EgressPolicy", "spec": selector | {"allow": list(allow)}},
    ]
    if servers:  # An entry `ADDRESS:53` would open a server instead, and its answers would not be cached.
        port = {"ports": [{"port": "53", "protocol": "ANY"}], "rules": {"dns": [{"matchPattern": "*.test"}]}}
        rule = {"toCIDR": [f"{server}/32" for server in servers], "toPorts": [port]}
        cilium = {"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy"}
        found.append(head | cilium | {"spec": selector | {"egress": [rule]}})
    return found


def network(
    lab: Lab, clients: Sequence[str], ttl: int = 3_600, hosts: str = ""
) -> tuple[Namespace, Namespace]:
    """Return the namespaces of the clients and of their router. The server behind it also knows `hosts`."""
    client, router, world = map(lab.namespace, ("client", "router", "world"))
    lab.link(client, router, [f"{address}/24" for address in clients], [f"{ROUTER}/24"])
    lab.link(world, router, [f"{SERVER}/24"], ["192.0.2.1/24"])
    client.route("default", ROUTER)
    router.forward()
    (lab.directory / "hosts").write_text(hosts)
    zone = "--address=/test/203.0.113.1", f"--addn-hosts={lab.directory}/hosts", f"--local-ttl={ttl}"
    world.popen("dnsmasq", "-dRh", "--conf-file=/dev/null", *zone)
    return client, router


def start_daemon(lab: Lab, router: Namespace, objects: Sequence[object], state: str | None = None) -> Tree:
    """Start the daemon with these endpoints and policies."""
    policies = lab.directory / "policies"
    policies.mkdir()
    (policies / "all.yaml").write_text(yaml.safe_dump_all(objects))
    config, log = lab.directory / "dnsproxy.yaml", lab.directory / "dnsproxy.log"
    config.write_text(yaml.safe_dump(SETTINGS | {"state": {"directory": state}}))
    daemon = router.popen(sys.executable, "-m", "dnsproxy", "run", "--config", str(config), log=log)
    wait_for(lambda: '"ready"' in log.read_text(), 60, "the daemon")
    return Tree(daemon.pid)


def main() -> None:
    """Print the median of each case."""
    with Lab() as lab:
        client, router = network(lab, (ONE, TWO))
        both = documents("one", ONE, SERVER) + documents("two", TWO, SERVER, "192.0.2.54")
        daemon = start_daemon(lab, router, both)
        questions = lab.directory / "questions"
        questions.write_text("".join(f"n{number}.test A\n" for number in range(NAMES)))
        load = ("dnsperf", "-d", str(questions), "-n", str(QUERIES // NAMES), "-q", "256", "-b", "2048")
        costs: dict[str, list[float]] = {case: [] for case in CASES}
        for _ in range(ROUNDS):
            for case, (source, server) in CASES.items():
                before = daemon.cpu()
                said = client.run(*load, "-a", source, "-s", server, timeout=120).stdout
                answered = re.search(r"NOERROR (\d+)", said)
                assert answered, said
                costs[case].append((daemon.cpu() - before) / int(answered[1]) * 1e6)
        medians = list(map(statistics.median, costs.values()))
        for case, median in zip(CASES, medians, strict=True):
            print(f"{case:32} {median:5.1f} µs  {median / medians[0]:.2f}")


if __name__ == "__main__":
    main()
