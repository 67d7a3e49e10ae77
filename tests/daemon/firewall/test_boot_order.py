"""Whether the network waits for the daemon during a boot."""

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


def test_the_units_of_0_12_0_neither_hold_queries_nor_wait_for_the_network(tmp_path, monkeypatch):
    monkeypatch.setattr(boot, "RULES", tmp_path)
    (tmp_path / "daemon-waits").touch()
    settings = "{defaults: '0.4.0', firewall: {host: true, hold_dns_at_boot: 60}}"
    boot.save(read(settings, str(tmp_path / "dnsproxy.yaml")))
    assert (tmp_path / "holds-nothing").exists()
    assert not (tmp_path / "daemon-waits").exists()
