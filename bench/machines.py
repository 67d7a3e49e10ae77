"""What many machines in short files cost: `python bench/machines.py [SITE...]`, as root.

It prints the time of `check` for an inventory, and a row for each of the `SITES`. The machines are entries in
the neighbour table. Some arrive one by one, while another client asks for a cached name without a pause.
The CPU time of a command is its own and the daemon's together, until the daemon is idle again.
"""

from __future__ import annotations

import json
import resource
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path
from shutil import copytree
from statistics import median
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, NamedTuple

from aged_model import A, query
from page import print_table

from dnsproxy.demo.lab import Lab, wait_for
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

DEVICES, ARRIVALS, LOOKUPS, ADDRESS_LINKS = 4_000, 10, 200, 30
DNSPROXY = sys.executable, "-m", "dnsproxy"
EVERYBODY = {
    "apiVersion": "dnsproxy/v1",
    "kind": "Endpoint",
    "metadata": {"name": "everybody"},
    "spec": {"addresses": ["0.0.0.0/0", "::/0"]},
}
UPSTREAM, PROXY = ("127.0.0.2", 5353), ("127.0.0.1", 53)
SETTINGS = {
    "listen": ["0.0.0.0:53"],
    "upstream": {"servers": ["127.0.0.2:5353"]},
    "policy": {"directory": "policies"},
    "firewall": {"inside": ["vlan*"]},
    "state": {"directory": "state"},
    "admin": {"socket": "admin.sock"},
}
# This host is audited, so that `learn` has something to save.
HOST = {"clients": ["host"], "mode": "audit", "allow": ["all.test:443"]}
COMMANDS = "check", "reload", "diff new", "allow more.test --save -e vlan0", "learn host --apply"


class Site(NamedTuple):
    """Links with a file for each one's network, and machines that `listing` puts into further files."""

    links: int
    machines: int
    seen: int  # so many of them are in the neighbour table in the end
    listing: Callable[[list[str]], dict[str, object]]  # takes their MAC addresses


def in_one_file(macs: list[str]) -> dict[str, object]:
    """Return one file for all machines."""
    return {"inventory": {"clients": macs, "allow": ["all.test:443"]}}


def in_own_files(clients: list[str]) -> dict[str, object]:
    """Return a file for each machine."""
    return {f"d{at}": {"clients": [each], "allow": [f"d{at}.test:443"]} for at, each in enumerate(clients)}


def in_both(clients: list[str]) -> dict[str, object]:
    """Return one file for all machines, and one for each."""
    return in_one_file(clients) | in_own_files(clients)


def in_one_endpoint(macs: list[str]) -> dict[str, object]:
    """Return an Endpoint document with all machines."""
    return {"fleet": EVERYBODY | {"metadata": {"name": "fleet"}, "spec": {"macs": macs}}}


def by_address(listing: Callable[[list[str]], dict[str, object]]) -> Callable[[list[str]], dict[str, object]]:
    """Return a listing that has the IPv4 addresses of the machines, which are on `ADDRESS_LINKS` links."""
    return lambda macs: listing([address_of(number % ADDRESS_LINKS, number) for number in range(len(macs))])


def in_five_files(clients: list[str]) -> dict[str, object]:
    """Return a few long files."""
    return {f"f{at}": {"clients": clients[at::5], "allow": [f"f{at}.test:443"]} for at in range(5)}


SITES = {
    "guests": Site(1, 1_000, 1_000, lambda _: {}),
    "tablets": Site(1, 60, 60, in_one_file),
    "vlans": Site(100, 1_000, 500, in_own_files),
    "vlans-one-file": Site(100, 1_000, 500, in_one_file),
    "inventory": Site(2, 2_000, 1_000, in_both),
    "endpoint": Site(2, 2_000, 1_000, in_one_endpoint),
    "addresses": Site(ADDRESS_LINKS, 3_000, 1_500, by_address(in_five_files)),
    "addresses-own-files": Site(ADDRESS_LINKS, 1_000, 500, by_address(in_own_files)),
}


def address_of(link: int, number: int) -> str:
    """Return the IPv4 address of a machine."""
    return str(IPv4Address(f"10.{link}.0.2") + number)


def mac_of(number: int) -> str:
    """Return the MAC address of a machine."""
    return f"02:00:00:01:{number >> 8:02x}:{number & 255:02x}"


def write_site(folder: Path, files: dict[str, object]) -> Path:
    """Write settings and policies, and return the path of the settings."""
    (folder / "policies").mkdir()
    for name, content in {"everybody": EVERYBODY, **files}.items():
        (folder / "policies" / f"{name}.yaml").write_text(json.dumps(content))
    (folder / "dnsproxy.yaml").write_text(json.dumps(SETTINGS))
    return folder / "dnsproxy.yaml"


def cpu_of_commands() -> float:
    """Return the CPU time of the commands that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def time_check() -> None:
    """Print how long `check` takes if each device of an inventory has a file of its own too."""
    with TemporaryDirectory() as folder:
        settings = write_site(Path(folder), in_both([address_of(1, number) for number in range(DEVICES)]))
        started = cpu_of_commands()
        subprocess.run(
            [*DNSPROXY, "check", "--config", settings], check=True, capture_output=True, timeout=300
        )
        print(f"`check` for {DEVICES:,} devices: {cpu_of_commands() - started:.1f} CPU s\n")


def answer_queries(server: socket.socket) -> None:
    """Give every name the same address."""
    record = bytes.fromhex("c00c 0001 0001 00000e10 0004") + IPv4Address("20.0.0.1").packed
    with suppress(OSError):
        while True:
            asked, client = server.recvfrom(512)
            question = asked[12 : asked.index(0, 12) + 5]
            server.sendto(asked[:2] + bytes.fromhex("8180 0001 0001 0000 0000") + question + record, client)


class Router:
    """The daemon of a site, in a network namespace."""

    def __init__(self, lab: Lab, site: Site) -> None:
        self.site, self.folder, self.namespace = site, lab.directory, lab.namespace("router")
        files: dict[str, object] = {"host": HOST}
        steps = []
        for link in range(site.links):
            files[f"vlan{link}"] = {"clients": [f"10.{link}.0.0/16"], "allow": [f"v{link}.test:443"]}
            steps += [
                f"link add vlan{link} up type bridge",
                f"address add 10.{link}.0.1/16 dev vlan{link}",
                f"address add fd00:{link}::1/64 dev vlan{link} nodad",
            ]
        self.namespace.batch(steps)
        self.add_neighbours(range(site.seen - ARRIVALS))
        files |= site.listing(list(map(mac_of, range(site.machines))))
        self.settings = write_site(self.folder, files)

        server, self.client = (
            self.namespace.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) for _ in "sc"
        )
        server.bind(UPSTREAM)
        threading.Thread(target=answer_queries, args=[server], daemon=True).start()
        self.client.settimeout(60)
        log = self.folder / "log"
        self.pid = self.namespace.popen(*DNSPROXY, "run", "--config", str(self.settings), log=log).pid
        wait_for(lambda: "ready" in log.read_text(), 300, "the start")
        self.look_up()
        self.wait_until_idle()

    def add_neighbours(self, numbers: Iterable[int]) -> None:
        """Put machines into the neighbour table, each with an address of both IP versions."""
        steps = []
        for number in numbers:
            link = number % self.site.links
            entry = f"dev vlan{link} lladdr {mac_of(number)} nud permanent"
            steps.append(f"neighbour replace {address_of(link, number)} {entry}")
            steps.append(f"neighbour replace fd00:{link}::{number + 2:x} {entry}")
        self.namespace.batch(steps)

    def cpu_seconds(self) -> float:
        """Return the CPU time of all threads of the daemon."""
        threads = Path(f"/proc/{self.pid}/task").glob("*/schedstat")
        return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9

    def wait_until_idle(self) -> None:
        """Return when the daemon has used hardly any CPU time for a second."""
        for _ in range(30):
            before = self.cpu_seconds()
            time.sleep(1)
            if self.cpu_seconds() - before < 0.05:
                return

    def look_up(self) -> float:
        """Return how many seconds a lookup of this host takes."""
        started = time.monotonic()
        self.client.sendto(query(names.from_text("cached.test"), A), PROXY)
        self.client.recv(512)
        return time.monotonic() - started

    def cpu_of_arrival(self, number: int) -> float:
        """Return the CPU time that a machine's arrival takes."""
        started = self.cpu_seconds()
        self.add_neighbours([number])
        self.wait_until_idle()
        return self.cpu_seconds() - started

    def wait_during_arrival(self, number: int) -> float:
        """Return the longest lookup while a machine arrives."""
        waits = []
        with ThreadPoolExecutor() as pool:
            arrival = pool.submit(self.add_neighbours, [number])
            while len(waits) < LOOKUPS or not arrival.done():
                waits.append(self.look_up())
                time.sleep(0.005)
        self.wait_until_idle()
        return max(waits)

    def run(self, command: str) -> float:
        """Return the CPU time of a command. `reload` and `diff` find one more name in one file."""
        policies, words = self.folder / "policies", command.split()
        if words[0] == "diff":
            policies = copytree(policies, self.folder / "new")
            words[1] = str(policies)
        started = self.cpu_seconds() + cpu_of_commands()
        if words[0] in ("reload", "diff"):
            edited = json.loads((policies / "vlan0.yaml").read_text())
            edited["allow"].append(f"{words[0]}.test:443")
            (policies / "vlan0.yaml").write_text(json.dumps(edited))
        done = self.namespace.run(*DNSPROXY, *words, "--config", str(self.settings), check=False, timeout=300)
        assert done.returncode == 0 or (words[0] == "diff" and not done.stderr), done.stderr
        self.wait_until_idle()
        return self.cpu_seconds() + cpu_of_commands() - started

    def elements(self) -> int:
        """Count the elements of all sets and maps in the kernel."""
        listing = json.loads(self.namespace.run("nft", "--json", "list", "ruleset", timeout=300).stdout)
        sets = (entry.get("set") or entry.get("map") or {} for entry in listing["nftables"])
        return sum(len(each.get("elem", ())) for each in sets)

    def megabytes(self) -> float:
        """Return the daemon's resident memory."""
        return int(Path(f"/proc/{self.pid}/statm").read_text().split()[1]) * resource.getpagesize() / 1e6


def measure(name: str) -> list[str]:
    """Return the row of a site."""
    site = SITES[name]
    with Lab() as lab:
        router = Router(lab, site)
        arriving = range(site.seen - ARRIVALS, site.seen)
        cpu = list(map(router.cpu_of_arrival, arriving[::2]))
        waits = list(map(router.wait_during_arrival, arriving[1::2]))
        row = [name, f"{router.elements() / site.machines:.1f}", f"{router.megabytes():.0f}"]
        row += [f"{median(cpu) * 1e3:.0f}", f"{median(waits) * 1e3:.0f} ({max(waits) * 1e3:.0f})"]
        return row + [f"{router.run(command):.1f}" for command in COMMANDS]


if __name__ == "__main__":
    if not sys.argv[1:]:
        time_check()
    header = ["site", "elements a machine", "MB", "arrival, CPU ms", "longest lookup, ms"]
    header += ["`check`", "`reload`", "`diff`", "`allow --save`", "`learn`"]
    print_table(header, [measure(name) for name in sys.argv[1:] or SITES])
