"""The copy of the network's configuration, and the plugin in it. tests/system/test_chart.py has a runtime."""

import json
import subprocess

import pytest
from helpers.patience import PATIENCE

from dnsproxy.errors import DnsproxyError
from dnsproxy.kube import cni_gate

BRIDGE = {"cniVersion": "1.0.0", "name": "pods", "type": "bridge"}


@pytest.fixture
def gate(tmp_path, monkeypatch):
    folder = tmp_path / "the node's folder"
    folder.mkdir()
    monkeypatch.setattr(cni_gate, "WANTED", folder / "cni-gate")
    monkeypatch.setattr(cni_gate, "OPENED", folder / "opened")
    gate = cni_gate.Gate(folder, folder, folder, folder)
    gate.open()
    return gate


def plugins(gate):
    gate.follow_network()
    return [
        plugin["type"] for plugin in json.loads((gate.networks / cni_gate.NETWORK).read_text())["plugins"]
    ]


def test_the_copy_follows_the_first_network_and_keeps_what_a_mesh_adds(gate):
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
