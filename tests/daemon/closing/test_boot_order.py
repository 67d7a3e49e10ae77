"""Whether the network waits for the daemon during a boot, or the daemon for the network."""

import pytest

from dnsproxy.config import read
from dnsproxy.daemon.closing import boot

LATE = "listen: ['192.0.2.1:53']"


@pytest.mark.parametrize(
    ("defaults", "settings", "expected"),
    [
        ("0.4.0", LATE, ["daemon-waits"]),
        ("0.4.0", "firewall: {host: true}", ["daemon-waits"]),
        ("0.3.0", "firewall: {inside: [lan]}", ["daemon-waits"]),
        ("0.5.0", LATE, []),
        ("0.5.0", f"{LATE}\nfirewall: {{host: true}}", ["network-waits"]),
    ],
)
def test_saving_tells_the_units_who_waits(tmp_path, monkeypatch, defaults, settings, expected):
    monkeypatch.setattr(boot, "RULES", tmp_path)
    for outdated in {"daemon-waits", "network-waits"}.difference(expected):
        (tmp_path / outdated).touch()
    boot.save(read(f"defaults: '{defaults}'\n{settings}\n", str(tmp_path / "dnsproxy.yaml")))
    assert [path.name for path in tmp_path.glob("*-waits")] == expected
