"""The copy of the network's configuration, and the plugin in it. tests/system/test_chart.py has a runtime."""

import json
import os
import subprocess
import tarfile
import types
from pathlib import Path

import pytest
from helpers.patience import PATIENCE
from releases.scenario import RELEASE_0_13

from dnsproxy.errors import DnsproxyError
from dnsproxy.kubernetes.chart import cni_gate

BRIDGE = {"cniVersion": "1.0.0", "name": "pods", "type": "bridge"}
RESULT = {"interfaces": [{"name": "eth0", "type": "veth"}], "ips": [{"address": "10.244.1.2/24"}]}
BRIDGES = {"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge"}]}


@pytest.fixture
def gate(tmp_path, monkeypatch):
    """The gate of a node with a shell and the usual folders, whose agent enforces a policy."""
    for name in (
        "bin/dash",
        "bin/cat",
        "bin/ln",
        "bin/rm",
        "bin/sleep",
        "opt/cni/bin/bridge",
        "opt/cni/bin/calico",
    ):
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


def start_pod(gate, namespace="shop"):
    """Run the plugin as a runtime does. Return its error, or None if the pod may start."""
    request = json.dumps(BRIDGE | {"prevResult": RESULT}, sort_keys=True, separators=(",", ":"))
    no_wait = cni_gate.NODE / "no-wait"
    if not no_wait.exists():
        no_wait.mkdir()
        (no_wait / "sleep").symlink_to("/bin/true")
    arguments = f"IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME=hooks"
    done = subprocess.run(
        ["/bin/sh", gate.programs / cni_gate.PLUGIN],
        input=request.encode(), env={"CNI_COMMAND": "ADD", "CNI_ARGS": arguments, "PATH": str(no_wait)},
        capture_output=True, check=False, timeout=PATIENCE,
    )  # fmt: skip
    answer = json.loads(done.stdout)
    assert (answer == RESULT) == (done.returncode == 0)
    return answer if done.returncode else None


def test_a_withdrawn_plugin_passes_the_result_on_and_deletes_the_copy(gate):
    (gate.networks / "10-bridge.conf").write_text(json.dumps(BRIDGE))
    gate.follow_network()
    cni_gate.OPENED.unlink()
    cni_gate.withdraw()
    assert start_pod(gate) is None
    assert not (gate.networks / cni_gate.NETWORK).exists()
    gate.follow_network()
    assert not (gate.networks / cni_gate.NETWORK).exists()


def passing_after_a_boot(gate):
    (gate.networks / "10-bridge.conf").write_text(json.dumps(BRIDGE))
    gate.follow_network()
    cni_gate.OPENED.unlink()
    return [name for name in ("hook", "hooks", "hooks-2", "shop", "") if not start_pod(gate, name)]


def report_namespaces(*names):
    cni_gate.report(holds=True, passing=names)
    return cni_gate.follow_agent("")


def test_after_a_boot_only_the_pods_of_listed_namespaces_pass(gate):
    report_namespaces("hooks", "kube-system")
    assert passing_after_a_boot(gate) == ["hooks"]
    assert str(cni_gate.WANTED) in start_pod(gate)["details"]
    report_namespaces()
    assert passing_after_a_boot(gate) == []


def test_an_agent_that_has_not_read_the_cluster_yet_keeps_the_list(gate):
    report = report_namespaces("hooks")
    cni_gate.report(holds=True)
    cni_gate.follow_agent(report)
    assert passing_after_a_boot(gate) == ["hooks"]


def test_a_list_that_cannot_be_replaced_lets_nobody_pass_until_it_can(gate, monkeypatch):
    def full_disk(*_):
        raise OSError("No space left on device")

    report = report_namespaces("hooks", "shop")
    cni_gate.report(holds=True, passing=["hooks"])
    with monkeypatch.context() as patch:
        patch.setattr(cni_gate, "replace_file", full_disk)
        report = cni_gate.follow_agent(report)
    assert passing_after_a_boot(gate) == []
    cni_gate.follow_agent(report)
    assert passing_after_a_boot(gate) == ["hooks"]


@pytest.fixture
def released(gate, tmp_path):
    """The module of 0.13.0, on the same node."""
    module = types.ModuleType("released")
    module.__file__ = str(tmp_path / "cni_gate.py")
    with tarfile.open(RELEASE_0_13.source) as source:
        for name in "cni_gate.py", "cni_gate.sh":
            (tmp_path / name).write_bytes(source.extractfile(f"dnsproxy/kubernetes/chart/{name}").read())
    exec(Path(module.__file__).read_text(), vars(module))
    vars(module).update({name: getattr(cni_gate, name) for name in ("NODE", "WANTED", "OPENED", "REPORT")})
    return module


def test_the_file_of_0_13_0_holds_all_pods(gate, released):
    cni_gate.withdraw()
    released.report(holds=True)
    released.follow_agent("")
    assert passing_after_a_boot(gate) == []


def test_0_13_0_takes_the_gate_back(gate, released):
    report_namespaces("hooks")
    assert passing_after_a_boot(gate) == ["hooks"]
    released.report(holds=True)
    released.follow_agent("")
    assert passing_after_a_boot(released.Gate(*gate)) == []
    released.withdraw()
    assert start_pod(gate) is None


def start_multus(gate, kind="thick"):
    """Choose the first network, as Multus does at its start. Return the chosen file."""
    chosen = min(path for path in gate.networks.glob("*.conf*") if not path.name.startswith("00-multus"))
    thick = {"type": "multus-shim", "clusterNetwork": f"/host/etc/cni/net.d/{chosen.name}"}
    thin = {"type": "multus", "delegates": [json.loads(chosen.read_text())]}
    (gate.networks / "00-multus.conf").write_text(json.dumps(BRIDGE | (thick if kind == "thick" else thin)))
    return chosen


@pytest.mark.parametrize("kind", ["thick", "thin"])
@pytest.mark.parametrize("end", ["no policy", "no agent", "an error"])
def test_the_file_that_multus_has_chosen_keeps_following_the_network(gate, kind, end):
    source = gate.networks / "10-bridge.conflist"
    source.write_text(json.dumps(BRIDGES))
    gate.follow_network()
    chosen = start_multus(gate, kind)
    assert chosen.name == cni_gate.NETWORK
    gate.check_multus()

    if end == "an error":
        gate.remove_copy()
    else:
        cni_gate.withdraw()
        assert (gate.follow_network() if end == "no policy" else start_pod(gate)) is None
    source.write_text(json.dumps(BRIDGES | {"name": "edited"}))
    assert chosen.read_text() == source.read_text()

    cni_gate.follow_agent("")
    assert plugins(gate) == ["bridge", "dnsproxy-gate"]
    assert "dnsproxy" not in source.read_text()


def test_beside_multus_the_copy_of_a_single_plugin_stays_a_list(gate):
    source = gate.networks / "10-bridge.conf"
    source.write_text(json.dumps(BRIDGE))
    gate.follow_network()
    chosen = start_multus(gate)
    cni_gate.withdraw()
    assert start_pod(gate) is None
    assert json.loads(chosen.read_text())["plugins"][0] == BRIDGE
    source.write_text(json.dumps(BRIDGE | {"type": "calico"}))
    assert plugins(gate) == ["calico", "dnsproxy-gate"]


def test_a_file_that_went_while_multus_chose_it_comes_back_until_multus_goes(gate):
    (gate.networks / "10-bridge.conflist").write_text(json.dumps(BRIDGES))
    gate.follow_network()
    chosen = start_multus(gate)
    cni_gate.withdraw()
    chosen.unlink()
    assert plugins(gate) == ["bridge"]
    (gate.networks / "00-multus.conf").unlink()
    gate.follow_network()
    assert not os.path.lexists(chosen)


@pytest.mark.parametrize("kind", ["thick", "thin"])
def test_a_multus_that_passes_the_gate_by_is_reported_until_it_restarts(gate, kind):
    (gate.networks / "10-bridge.conflist").write_text(json.dumps(BRIDGES))
    start_multus(gate, kind)
    gate.follow_network()
    with pytest.raises(DnsproxyError, match="Restart the pod of Multus"):
        gate.check_multus()
    start_multus(gate, kind)
    gate.check_multus()


def test_without_a_policy_a_node_with_multus_gets_no_file_and_no_event(gate):
    (gate.networks / "10-bridge.conflist").write_text(json.dumps(BRIDGES))
    start_multus(gate)
    cni_gate.withdraw()
    gate.follow_network()
    gate.check_multus()
    assert not os.path.lexists(gate.networks / cni_gate.NETWORK)
