"""What many machines in short files cost: `python bench/machines.py`, as root.

It prints the time of `check` for an inventory, and what each new machine costs the daemon. The machines are
entries in the neighbour table, which arrive one by one.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from ipaddress import IPv4Address
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from dnsproxy.demo.lab import Lab, wait_for

if TYPE_CHECKING:
    from dnsproxy.demo.lab import Namespace

DEVICES, MACHINES, TIMED = 4_000, 1_000, 20
DNSPROXY = sys.executable, "-m", "dnsproxy"
EVERYBODY = {
    "apiVersion": "dnsproxy/v1",
    "kind": "Endpoint",
    "metadata": {"name": "everybody"},
    "spec": {"addresses": ["0.0.0.0/0", "::/0"]},
}
SETTINGS = {
    "listen": ["10.1.0.1:53"],
    "upstream": {"servers": ["192.0.2.53"]},
    "policy": {"directory": "policies"},
    "firewall": {"inside": ["br0"]},
    "state": {"directory": "state"},
    "admin": {"socket": "admin.sock"},
}


def address_of(number: int) -> str:
    """Return the IPv4 address of a machine."""
    return str(IPv4Address("10.1.0.2") + number)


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


def time_check() -> None:
    """Print how long `check` takes if each device of an inventory has a file of its own too."""
    addresses = list(map(address_of, range(DEVICES)))
    files: dict[str, object] = {"inventory": {"clients": addresses, "allow": ["all.test:443"]}}
    files |= {
        f"d{number}": {"clients": [each], "allow": [f"d{number}.test"]}
        for number, each in enumerate(addresses)
    }
    with TemporaryDirectory() as folder:
        settings = write_site(Path(folder), files)
        started = time.monotonic()
        subprocess.run(
            [*DNSPROXY, "check", "--config", settings], check=True, capture_output=True, timeout=300
        )
        print(f"- `check` for {DEVICES:,} devices: {time.monotonic() - started:.1f} s")


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process."""
    threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


def arrive(router: Namespace, numbers: range) -> None:
    """Put machines into the neighbour table, and wait until the firewall has the last one."""
    router.batch(
        f"neighbour add {address} dev br0 lladdr {mac_of(number)} nud permanent"
        for number in numbers
        for address in (address_of(number), f"fd00:1::{number + 2:x}")
    )
    last = mac_of(numbers[-1])
    wait_for(lambda: last in router.run("nft", "list", "ruleset").stdout, 600, "the last machine")


def time_machines() -> None:
    """Print the elements and the CPU time for each machine in a restricted network."""
    with Lab() as lab:
        router = lab.namespace("router")
        router.batch(["link add br0 up type bridge"])
        router.address("br0", "10.1.0.1/16", "fd00:1::1/64")
        settings = write_site(
            lab.directory, {"guests": {"clients": ["10.1.0.0/16"], "allow": ["all.test:443"]}}
        )
        log = lab.directory / "log"
        daemon = router.popen(*DNSPROXY, "run", "--config", str(settings), log=log)
        wait_for(lambda: "ready" in log.read_text(), 60, "the start")
        arrive(router, range(MACHINES - TIMED))
        started = cpu_seconds(daemon.pid)
        for number in range(MACHINES - TIMED, MACHINES):
            arrive(router, range(number, number + 1))
        milliseconds = (cpu_seconds(daemon.pid) - started) / TIMED * 1e3
        listing = json.loads(router.run("nft", "--json", "list", "ruleset").stdout)["nftables"]
        sets = (entry.get("set") or entry.get("map") or {} for entry in listing)
        elements = sum(len(each.get("elem", ())) for each in sets) / MACHINES
        print(f"- each of {MACHINES:,} machines: {elements:.1f} elements, {milliseconds:.0f} ms of CPU")


if __name__ == "__main__":
    time_check()
    time_machines()
