"""What an uninstall leaves on a node."""

import pytest

from dnsproxy.config import Config
from dnsproxy.daemon import uninstall
from dnsproxy.daemon.firewall import boot
from dnsproxy.kubernetes.chart import cni_gate
from dnsproxy.kubernetes.chart.placement import Demands, Node


@pytest.fixture(autouse=True)
def _private_gate(tmp_path, monkeypatch):
    monkeypatch.setattr(cni_gate, "WANTED", tmp_path / "cni-gate")


def test_only_foreign_files_stay(tmp_path, monkeypatch):
    monkeypatch.setattr(uninstall.firewall, "remove", lambda config: None)
    for name in ("state.db", "state.db-wal", "boot.json", "reserve", "kubeconfig"):
        (tmp_path / name).touch()
    uninstall.clean_node(Config.model_validate({"state": {"directory": str(tmp_path)}}))
    assert [path.name for path in tmp_path.iterdir()] == ["kubeconfig"]


def test_the_table_of_the_last_start_goes_too(tmp_path, monkeypatch):
    tables = []
    monkeypatch.setattr(uninstall.firewall, "remove", lambda config: tables.append(str(config.sets.table)))
    state = {"state": {"directory": str(tmp_path)}}
    boot.record(Config.model_validate(state | {"kubernetes": {}, "sets": {"table": "inet other"}}))
    uninstall.clean_node(Config.model_validate(state))
    assert tables == ["inet other", "inet dnsproxy"]


GPU = {"key": "gpu", "value": "a100", "effect": "NoSchedule"}


@pytest.mark.parametrize(
    ("selector", "tolerations", "taint", "is_wanted"),
    [
        ({"pool": "a"}, [{"operator": "Exists"}], GPU, True),
        ({"pool": "b"}, [{"operator": "Exists"}], GPU, False),
        ({}, [], GPU, False),
        ({}, [{"key": "gpu", "value": "a100"}], GPU, True),
        ({}, [{"key": "gpu", "value": "t4"}], GPU, False),
        ({}, [{"key": "gpu", "operator": "Exists", "effect": "NoExecute"}], GPU, False),
        ({}, [], GPU | {"effect": "PreferNoSchedule"}, True),
        ({}, [], {"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}, True),
    ],
)
def test_whether_a_node_gets_another_agent(selector, tolerations, taint, is_wanted):
    assert Demands(selector, tolerations).are_met_by(Node({"pool": "a"}, [taint])) == is_wanted
