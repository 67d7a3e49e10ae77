"""What an uninstall leaves on a node."""

from dnsproxy.config import Config
from dnsproxy.daemon import uninstall


def test_only_foreign_files_stay(tmp_path, monkeypatch):
    monkeypatch.setattr(uninstall.firewall, "remove", lambda config: None)
    for name in ("state.db", "state.db-wal", "boot.json", "kubeconfig"):
        (tmp_path / name).touch()
    uninstall.clean_node(Config.model_validate({"state": {"directory": str(tmp_path)}}))
    assert [path.name for path in tmp_path.iterdir()] == ["kubeconfig"]
