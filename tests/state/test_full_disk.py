"""The state on a file system that is really full: a small tmpfs."""

import os
import subprocess
from contextlib import closing, contextmanager, suppress

import pytest
from helpers.patience import PATIENCE, wait_for
from releases.scenario import Daemon, unpack

from dnsproxy.errors import DnsproxyError
from dnsproxy.state.store import FILE, Store

pytestmark = [pytest.mark.kernel, pytest.mark.network]


@pytest.fixture
def disk(tmp_path):
    folder = tmp_path / "state"
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", folder], check=True)
    yield folder
    subprocess.run(["umount", "--lazy", folder], check=True)


@contextmanager
def full(disk):
    with suppress(OSError):
        (disk / "filler").write_bytes(bytes(2**20))
    assert os.statvfs(disk).f_bavail == 0
    yield
    (disk / "filler").unlink()


def test_what_is_revoked_on_a_full_disk_is_stored_when_there_is_room(disk, tmp_path):
    daemon = Daemon(tmp_path)
    with daemon.running() as process:
        daemon.live()
        with full(disk):
            for line in ("grants revoke 1", "endpoints remove added"):
                done = daemon.command(line)
                assert done.returncode == 0
                assert "in force, not stored" in done.stderr
            assert not daemon.ask("granted").answer
            assert "in force, not stored" in " ".join(daemon.command("status").stdout.split())
        wait_for(lambda: daemon.get("/v1/status")["store"]["problem"] is None, "the next write")
        process.kill()
    with daemon.running():
        assert daemon.get("/v1/grants") == []
        assert daemon.knowledge()["/v1/endpoints"] == ["default/host", "default/tv"]


@pytest.mark.parametrize("crash", [False, True], ids=["stopped", "crashed"])
def test_a_start_on_a_full_disk_has_the_state_and_keeps_it(disk, tmp_path, crash):
    daemon = Daemon(tmp_path)
    with daemon.running():
        daemon.live()
    with daemon.running() as process:
        daemon.command("allow late.demo.test --for 1h")  # after a crash, this is in the WAL only
        known = daemon.knowledge()
        assert len(known["/v1/grants"]) == 2
        if crash:
            process.kill()
            process.wait(PATIENCE)
            (disk / f"{FILE}-shm").unlink()
    with full(disk), daemon.running():
        assert daemon.knowledge() == known
    with daemon.running():
        assert daemon.knowledge() == known


@pytest.mark.parametrize("room", [0, 36_000], ids=["full", "room for the index of the WAL"])
def test_a_migration_waits_for_room(disk, room):
    unpack("6870a67", disk)
    (disk / "room").write_bytes(bytes(room))
    with closing(Store(disk)) as store:
        store.acquire()
        with full(disk):
            (disk / "room").unlink()
            before = store.load()
            for _ in range(2):
                with pytest.raises(DnsproxyError, match="free some disk space"):
                    store.remember("key", b"value")
        store.remember("key", None)
        assert before.tables["lookups"]
        assert store.load() == before
