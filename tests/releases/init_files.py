"""The files that `dnsproxy init` writes on one imaginary machine.

Run as a script, this prints them for each use, with the `dnsproxy` that it can import.
"""

import json
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from click.testing import CliRunner

from dnsproxy.cli import init
from dnsproxy.install import machine, service, setups
from dnsproxy.linux import cgroups, nss

USES = "router", "host", "docker", "dyndns --fqdn home.example.org", "unit nginx", "user nobody", "sets"
ADDRESSES = {"wan": ["10.0.0.2"], "br-lan": ["192.168.1.1"], "docker0": ["172.17.0.1"], "port": []}
ROUTER = machine.Machine(ADDRESSES, frozenset({"wan"}), ("10.0.0.1",), engine_group=998)
SERVICES = {"nginx.service": {"Id": "nginx.service", "LoadState": "loaded", "Slice": "system.slice"}}


def run(use, root, facts=ROUTER):
    with (
        patch.object(machine, "inspect", lambda: facts),
        patch.object(init, "_other_dns_servers", dict),
        patch.object(init, "_program", lambda: [setups.PROGRAM]),
        patch.object(service, "show", lambda name: SERVICES.get(name, {})),
        patch.object(service, "version", lambda: 252),
        patch.object(cgroups, "unsupported", str),
    ):
        result = CliRunner().invoke(init.init, [*use.split(), "--root", str(root)], catch_exceptions=False)
        assert result.exit_code == 0, result.output


def written_by(use, facts=ROUTER):
    with TemporaryDirectory() as root:
        run(use, root, facts)
        files = filter(Path.is_file, sorted(Path(root).rglob("*")))
        return {str(file.relative_to(root)): file.read_text() for file in files}


def all_uses():
    recording = {use.split()[0]: written_by(use) for use in USES}
    with_resolved = replace(ROUTER, lookup_helpers=nss.Helpers(resolve=True))
    recording["resolved"] = written_by("unit nginx", with_resolved)
    return recording


if __name__ == "__main__":
    print(json.dumps(all_uses(), indent=1))
