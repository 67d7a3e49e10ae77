"""What a daemon costs while nothing happens: `python bench/idle.py`, as root.

It runs on the real clock and on uvloop. A wake-up is counted whenever one of its threads goes to sleep.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import yaml
from page import print_table

from dnsproxy.demo.lab import Lab, Namespace, wait_for

TREE = Path(__file__).resolve().parents[1]
SETTLING, SECONDS = 15, 60  # Each chore of a minute runs once.
DEVICES = 20
# Only the process itself can ask for the sum of its threads, including those that have ended.
MEASURED_DAEMON = f"""
import json, pathlib, resource, runpy, sys, threading, time

def measure(result):
    time.sleep({SETTLING})
    before = resource.getrusage(resource.RUSAGE_SELF), time.process_time()
    time.sleep({SECONDS})
    after = resource.getrusage(resource.RUSAGE_SELF), time.process_time()
    result.write_text(json.dumps([after[1] - before[1], after[0].ru_nvcsw - before[0].ru_nvcsw]))

threading.Thread(target=measure, args=[pathlib.Path(sys.argv.pop(1))], daemon=True).start()
runpy.run_module("dnsproxy", run_name="__main__")
"""


def host_of_readme(machine: Namespace, _folder: Path) -> dict[str, object]:
    """Load the rules of `config/host`, and return its settings."""
    sample = TREE / "config/host"
    machine.run("nft", "-f", str(sample / "rules.nft"))
    settings = yaml.safe_load((sample / "dnsproxy.yaml").read_text())
    return settings | {"policy": {"directory": str(sample / "policies.d")}}


def router(machine: Namespace, folder: Path) -> dict[str, object]:
    """Give each device a short file, and return the settings for our firewall."""
    machine.batch(["link add br0 up type bridge"])
    machine.address("br0", "10.1.0.1/24")
    (folder / "policies").mkdir()
    for number in range(DEVICES):
        policy = {"clients": [f"10.1.0.{number + 2}"], "allow": [f"*.d{number}.test:443"]}
        (folder / f"policies/d{number}.yaml").write_text(json.dumps(policy))
    return {"listen": ["10.1.0.1:53"], "policy": {"directory": "policies"}, "firewall": {"inside": ["br0"]}}


SITES = {"a host with the README's policy": host_of_readme, f"a router with {DEVICES} devices": router}


def measure(site: str) -> list[str]:
    """Return the row of one site."""
    with Lab() as lab:
        machine, uplink = lab.namespace("machine"), lab.namespace("uplink")
        lab.link(uplink, machine, ["192.0.2.2/24"], ["192.0.2.1/24"])
        machine.route("default", "192.0.2.2")
        machine.resolver("192.0.2.2")
        machine.forward()
        settings = SITES[site](machine, lab.directory) | {
            "state": {"directory": "state"},
            "admin": {"socket": "admin.sock"},
        }
        file, result = lab.directory / "dnsproxy.yaml", lab.directory / "result"
        file.write_text(json.dumps(settings))
        python = "env", f"PYTHONPATH={TREE}", sys.executable, "-P", "-c", MEASURED_DAEMON
        machine.popen(*python, str(result), "run", "--config", str(file), log=lab.directory / "log")
        text = wait_for(lambda: result.exists() and result.read_text(), 2 * SECONDS, "the measurement")
    cpu_seconds, wake_ups = json.loads(text)
    return [site, f"{100 * cpu_seconds / SECONDS:.2f}", f"{wake_ups / SECONDS:.0f}"]


if __name__ == "__main__":
    print_table(["idle", "% of a core", "wake-ups a second"], list(map(measure, SITES)))
