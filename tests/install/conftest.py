"""Runs `dnsproxy init` below a folder, on a machine whose facts the test gives."""

from dataclasses import replace

import pytest
from click.testing import CliRunner
from helpers.isolation import private_default_paths as private_default_paths  # noqa: PLC0414 - a fixture

from dnsproxy.cli import init
from dnsproxy.install import machine

ADDRESSES = {"wan": ["10.0.0.2"], "br-lan": ["192.168.1.1"], "docker0": ["172.17.0.1"], "port": []}
ROUTER = machine.Machine(ADDRESSES, frozenset({"wan"}), ("10.0.0.1",), engine_group=998)


@pytest.fixture
def run(tmp_path, monkeypatch):
    def invoke(command, **facts):
        monkeypatch.setattr(machine, "inspect", lambda: replace(ROUTER, **facts))
        result = CliRunner().invoke(init.init, [*command.split(), "--root", str(tmp_path)])
        return result.output + str(result.exception or "")

    monkeypatch.setattr(init, "_other_dns_servers", dict)
    return invoke
