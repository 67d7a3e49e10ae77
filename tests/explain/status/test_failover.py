"""The finding about refused VRRP packets. tests/system/test_keepalived.py has two real routers."""

import subprocess
from ipaddress import ip_address

import pytest
from helpers.commands.admin_world import World

from dnsproxy import config
from dnsproxy.explain.status import failover
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire.refused import Refused


def finding(world, source, group="224.0.0.18"):
    packet = Refused("stranger", b"", ip_address(source).packed, ip_address(group).packed, 112, 0)
    return failover.explain_refusal(world.state, packet)


@pytest.mark.parametrize(
    ("source", "group", "target"),
    [
        ("10.1.0.5", "224.0.0.18", "224.0.0.18:protocol-112"),
        ("fd00::5", "ff02::12", "'[ff02::12]:protocol-112'"),
    ],
)
def test_a_restricted_router_is_sent_to_why(source, group, target):
    world = World()
    world.state.settings = config.read("firewall: {inside: [lan]}", "dnsproxy.yaml")
    found = finding(world, source, group)
    assert "the policies of default/ci do not allow VRRP" in found.message
    assert found.fix == f"dnsproxy why {target} -e {source}"


@pytest.mark.parametrize("source", ["10.9.0.2", "fd09::2"])
def test_the_fix_for_an_unknown_router_writes_its_endpoint(tmp_path, source):
    world = World()
    world.configure(directory=tmp_path)
    subprocess.run(["sh", "-ec", f"dnsproxy() {{ :; }}; {finding(world, source).fix}"], check=True)
    (file,) = tmp_path.iterdir()
    endpoints, _ = load([(file.name, file.read_text())])
    assert endpoints.find(ip_address(source).packed).name.startswith("router-")


@pytest.mark.parametrize(("local_address", "runs"), [("00000000:0070", True), ("00000000:0001", False)])
def test_a_raw_socket_shows_that_this_host_runs_vrrp(tmp_path, monkeypatch, local_address, runs):
    sockets = tmp_path / "raw"
    sockets.write_text(f"  sl  local_address rem_address   st\n 112: {local_address} 00000000:0000 07\n")
    monkeypatch.setattr(failover, "_RAW_SOCKETS", (tmp_path / "missing", sockets))
    assert failover.runs_vrrp() == runs
