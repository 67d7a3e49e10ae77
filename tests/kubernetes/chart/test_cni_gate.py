"""The copy of the network's configuration, and the plugin in it. tests/system/test_chart.py has a runtime."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from helpers.patience import PATIENCE

from dnsproxy.errors import DnsproxyError
from dnsproxy.kubernetes.chart import cni_gate

BRIDGE = {"cniVersion": "1.0.0", "name": "pods", "type": "bridge"}


@pytest.fixture
def gate(tmp_path, monkeypatch):
    """The gate of a node with a shell and the usual folders, whose agent enforces a policy."""
    for name in "bin/dash", "bin/cat", "bin/rm", "bin/sleep", "opt/cni/bin/bridge", "opt/cni/bin/calico":
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "bin/sh").symlink_to("dash")
    # The plugin runs outside of the container, so this folder has the same name in both.
    folder = tmp_path / "the node's folder"
    folder.mkdir()
    (tmp_path / folder.relative_to("/")).parent.mkdir(parents=True)
    (tmp_path / folder.relative_to("/")).symlink_to(folder)
    monkeypatch.setattr(cni_gate, "NODE", tmp_path)
    for name, file in ("WANTED", "cni-gate"), ("OPENED", "opened"), ("REPORT", "report"):
        monkeypatch.setattr(cni_gate, name, folder / file)
    cni_gate.report(holds=True)
    cni_gate.follow_agent("")
    return cni_gate.Gate(folder, Path("/opt/cni/bin"), folder)


def plugins(gate):
    gate.follow_network()
    return [
        plugin["type"] for plugin in json.loads((gate.networks / cni_gate.NETWORK).read_text())["plugins"]
    ]


def test_the_copy_follows_the_first_network_and_keeps_what_a_mesh_adds(gate):
    with pytest.raises(DnsproxyError, match="cniConfigDirectory"):
        gate.follow_network()
    (gate.networks / "20-bridge.conf").write_text(json.dumps(BRIDGE))
    assert plugins(gate) == ["bridge", "dnsproxy-gate"]
    source, copy = gate.networks / "10-calico.conflist", gate.networks / cni_gate.NETWORK
    source.write_text('{"cniVersion": "0.3')
    assert plugins(gate) == ["bridge", "dnsproxy-gate"]
    source.write_text(json.dumps({"cniVersion": "0.3.1", "name": "k8s", "plugins": [{"type": "calico"}]}))
    assert plugins(gate) == ["calico", "dnsproxy-gate"]
    network = json.loads(copy.read_text())
    copy.write_text(json.dumps(network | {"plugins": [*network["plugins"], {"type": "mesh"}]}))
    assert plugins(gate) == ["calico", "dnsproxy-gate", "mesh"]
    source.unlink()
    (gate.networks / "20-bridge.conf").unlink()
    assert plugins(gate) == ["calico", "dnsproxy-gate", "mesh"], "the next boot still needs it"


def test_the_plugin_is_on_the_disk_before_the_copy_that_names_it(gate, monkeypatch):
    (gate.networks / "10-bridge.conf").write_text(json.dumps(BRIDGE))
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    gate.follow_network()
    paths = gate.programs / cni_gate.PLUGIN, gate.programs, gate.networks / cni_gate.NETWORK, gate.networks
    assert synced == [path.stat().st_ino for path in paths]


def test_the_gate_is_in_the_network_only_while_the_agent_asks_for_it(gate):
    (gate.networks / "10-bridge.conf").write_text(json.dumps(BRIDGE))
    assert plugins(gate) == ["bridge", "dnsproxy-gate"]
    cni_gate.report(holds=False)
    report = cni_gate.follow_agent("hold")
    gate.follow_network()
    assert not (gate.networks / cni_gate.NETWORK).exists()

    cni_gate.report(holds=True)
    report = cni_gate.follow_agent(report)
    assert plugins(gate) == ["bridge", "dnsproxy-gate"]
    cni_gate.withdraw()  # as the agent of a newer pod without the gate does
    cni_gate.follow_agent(report)
    assert not cni_gate.WANTED.exists()


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("rm bin/sh", "no shell"),
        ("ln -sf /usr/bin/stand-in bin/sh", "no shell"),
        ("rm -r opt/cni", "cniBinDirectory"),
        ("rm opt/cni/bin/bridge", "cniBinDirectory"),
        ("echo 'bin_dir = \"/usr/lib/cni\"' >etc/containerd/config.toml", "cniBinDirectory"),
        ("cd the*; touch 00-z-dnsproxy.conflist.bak", "allows no other file"),
        ('echo \'bin_dirs = [\n"/usr/lib/cni",\n"/opt/cni/bin/"]\' >etc/containerd/config.toml', ""),
        ("ln -sf /bin/busybox bin/sh", ""),
    ],
)
def test_no_plugin_is_installed_that_the_runtime_may_fail_to_run(gate, change, reason):
    (gate.networks / "10-bridge.conf").write_text(json.dumps(BRIDGE))
    subprocess.run(["sh", "-ec", f"mkdir -p etc/containerd; {change}"], cwd=cni_gate.NODE, check=True)
    if reason:
        with pytest.raises(DnsproxyError, match=reason):
            gate.follow_network()
        assert not (gate.networks / cni_gate.NETWORK).exists()
    else:
        assert plugins(gate) == ["bridge", "dnsproxy-gate"]


@pytest.mark.parametrize(
    ("name", "version", "remedy"), [("00-a.conf", "1.0.0", "sorts later"), ("10-a.conf", "0.2.0", "0.3.1")]
)
def test_a_network_that_cannot_have_the_gate_is_an_error(gate, name, version, remedy):
    (gate.networks / name).write_text(json.dumps(BRIDGE | {"cniVersion": version}))
    with pytest.raises(DnsproxyError, match=remedy):
        gate.follow_network()


def test_a_withdrawn_plugin_passes_the_result_on_and_deletes_the_copy(gate):
    (gate.networks / "10-bridge.conf").write_text(json.dumps(BRIDGE))
    gate.follow_network()
    cni_gate.OPENED.unlink()
    cni_gate.withdraw()
    result = {"interfaces": [{"name": "eth0", "type": "veth"}], "ips": [{"address": "10.244.1.2/24"}]}
    request = json.dumps(BRIDGE | {"prevResult": result}, sort_keys=True, separators=(",", ":"))
    command = "sh", gate.programs / cni_gate.PLUGIN
    answer = subprocess.check_output(
        command, input=request.encode(), env={"CNI_COMMAND": "ADD"}, timeout=PATIENCE
    )
    assert json.loads(answer) == result
    gate.follow_network()
    assert not (gate.networks / cni_gate.NETWORK).exists()
