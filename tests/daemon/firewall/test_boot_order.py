"""Whether the network waits for the daemon during a boot, and the way out of a failed one."""

import re
from pathlib import Path

import pytest

from dnsproxy.config import read
from dnsproxy.daemon.firewall import boot

LATE = "listen: ['192.0.2.1:53']"


@pytest.mark.parametrize(("settings", "waits"), [(LATE, False), (f"{LATE}\nfirewall: {{host: true}}", True)])
def test_saving_tells_the_units_whether_the_network_waits(tmp_path, monkeypatch, settings, waits):
    monkeypatch.setattr(boot, "RULES", tmp_path)
    if not waits:
        (tmp_path / "network-waits").touch()
    boot.save(read(settings, str(tmp_path / "dnsproxy.yaml")))
    assert (tmp_path / "network-waits").exists() == waits


@pytest.mark.parametrize(
    ("settings", "deleted"),
    [
        ("{}", ["inet dnsproxy", "bridge dnsproxy", "inet dnsproxy-gate-users"]),
        ("{sets: {table: inet mine}, firewall: {host: true}}", ["inet mine", "inet mine-gate-users"]),
        ("{sets: {table: inet mine}}", ["inet mine-gate-users"]),
    ],
)
def test_the_saved_script_has_the_commands_of_the_manual_for_our_tables(
    tmp_path, monkeypatch, settings, deleted
):
    monkeypatch.setattr(boot, "RULES", tmp_path)
    boot.save(read(settings, str(tmp_path / "dnsproxy.yaml")))
    script = (tmp_path / "switch-off").read_text()
    (pattern,) = set(re.findall(r"grep -E '(.*?)'", script))
    tables = ["inet dnsproxy", "bridge dnsproxy", "inet dnsproxy-gate-users"]
    tables += ["inet mine", "ip mine", "inet mine-gate-users"]
    assert [table for table in tables if re.search(pattern, f"table {table}")] == deleted
    page = (Path(__file__).parents[3] / "docs/troubleshooting.md").read_text()
    commands = page.partition("# Switch off without Python")[2].split("```")[1].removeprefix("sh")
    assert commands.replace(" dnsproxy(-gate-.*|-ended)?$", pattern) in script
