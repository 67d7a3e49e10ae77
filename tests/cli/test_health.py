"""`dnsproxy health` against a real daemon."""

import pytest
from releases.scenario import Daemon

pytestmark = pytest.mark.network


@pytest.mark.parametrize("socket", ["admin.sock", None])
def test_a_daemon_is_healthy_only_while_it_runs(tmp_path, socket):
    daemon = Daemon(tmp_path, admin={"socket": socket})
    with daemon.running():
        assert daemon.command("health").stdout == "ok\n"
    assert daemon.command("health").returncode == 1
