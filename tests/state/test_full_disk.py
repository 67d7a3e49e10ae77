"""The state on a file system that is really full or read-only: a small tmpfs."""

import asyncio
import os
import subprocess
import time
from contextlib import asynccontextmanager, closing, contextmanager, suppress

import pytest
from helpers.dyndns.dyndns_world import OTHER, V4, Home, domain
from helpers.patience import PATIENCE, soon, wait_for
from releases.scenario import Daemon, unpack

from dnsproxy.cache.caches import Caches
from dnsproxy.dyndns.domain import Documents
from dnsproxy.dyndns.outcomes import Code, Reply
from dnsproxy.dyndns.states import Clocks
from dnsproxy.dyndns.sync import Sync
from dnsproxy.errors import DnsproxyError
from dnsproxy.state import reserve
from dnsproxy.state.journal import Journal
from dnsproxy.state.keeper import Keeper
from dnsproxy.state.storage import SharedStorage, open_storage
from dnsproxy.state.store import FILE, Store

pytestmark = [pytest.mark.kernel, pytest.mark.network]

EMBEDDED = """
import asyncio, sys, dnsproxy

async def main():
    async with dnsproxy.serve(sys.argv[1]):
        pass

asyncio.run(main())
"""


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


@contextmanager
def read_only(disk):
    subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
    yield
    subprocess.run(["mount", "-o", "remount,rw", disk], check=True)


def test_what_is_revoked_on_a_full_disk_is_stored_when_there_is_room(disk, tmp_path):
    daemon = Daemon(tmp_path)
    with daemon.running() as process:
        daemon.live()
        with full(disk):
            for line in ("grants revoke 1", "endpoints remove added"):
                done = daemon.command(line)
                assert (done.returncode, done.stderr) == (0, "")
            assert not daemon.ask("granted").answer
            assert "the state is not saved" in " ".join(daemon.command("status").stdout.split())
        wait_for(lambda: daemon.get("/v1/status")["store"]["problem"] is None, "the next write")
        process.kill()
    with daemon.running():
        assert daemon.get("/v1/grants") == []
        assert daemon.knowledge()["/v1/endpoints"] == ["default/host", "default/tv"]


@pytest.mark.parametrize("end", ["stopped", "crashed", "crashed, and lost the index of the WAL"])
@pytest.mark.parametrize("fault", [full, read_only])
def test_a_start_on_a_bad_disk_has_the_state_and_keeps_it(disk, tmp_path, fault, end):
    daemon = Daemon(tmp_path)
    with daemon.running():
        daemon.live()
    with daemon.running() as process:
        daemon.command("allow late.demo.test --for 1h")  # after a crash, this is in the WAL only
        known = daemon.knowledge()
        assert len(known["/v1/grants"]) == 2
        if end != "stopped":
            process.kill()
            process.wait(PATIENCE)
        if "index" in end:
            (disk / f"{FILE}-shm").unlink()
    with fault(disk), daemon.running():
        assert daemon.knowledge() == known
    with daemon.running():
        assert daemon.knowledge() == known
    assert not list(disk.glob(f"{FILE}.*")), "nothing is set aside"


def test_a_read_only_disk_is_a_warning_with_its_cause(disk, tmp_path):
    daemon = Daemon(tmp_path)
    unpack("6870a67", disk)

    def findings():
        return [row for row in daemon.get("/v1/status")["findings"] if row["code"] == "state-not-saved"]

    with daemon.running():
        assert not findings()
    with read_only(disk), daemon.running():
        wait_for(findings, "the first write")
        (finding,) = findings()
        assert finding["severity"] == "warning"
        for words in "Read-only file system", "DynDNS sends nothing", "restart the daemon":
            assert words in finding["message"]
        assert "in force, not stored" in daemon.command("allow late.demo.test").stderr


def test_check_names_a_read_only_disk_as_the_cause(disk, tmp_path):
    daemon = Daemon(tmp_path, events={"file": "state/events"})
    (disk / "events").touch()
    with read_only(disk):
        done = daemon.command("check")
    said = " ".join((done.stdout + done.stderr).split())
    assert done.returncode == 3
    assert "events: cannot be written: Read-only file system; make its directory writable" in said
    assert f"cannot create or write to {disk}, because its file system is read-only" in said


def test_a_damaged_file_on_a_read_only_disk_does_not_stop_the_start(disk, tmp_path):
    daemon = Daemon(tmp_path)
    (disk / FILE).write_bytes(b"worn" * 2000)
    with read_only(disk), daemon.running():
        assert daemon.ask("www").answer
        wait_for(lambda: "DynDNS" in daemon.command("status").stdout, "the finding")
    assert daemon.updates == []
    assert (disk / FILE).read_bytes() == b"worn" * 2000


def test_only_a_plain_start_with_a_state_accepts_a_read_only_disk(disk, tmp_path):
    daemon = Daemon(tmp_path)
    with read_only(disk):
        refused = [daemon.command("run")]
    unpack("6870a67", disk)
    with read_only(disk):
        refused += [daemon.command(line) for line in ("run --take-over", "dyndns")]
        embedded = daemon.python("-c", EMBEDDED, daemon.config)
    assert [done.returncode for done in refused] == [5, 5, 5]
    for done in (*refused, embedded):
        assert "cannot be used as the state directory" in done.stderr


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


@asynccontextmanager
async def alone(disk):
    storage = open_storage(disk)
    yield storage
    await storage.close()


@asynccontextmanager
async def beside_the_proxy(disk):
    store = Store(disk)
    assert store.acquire()
    keeper = Keeper(Journal(Caches(minimum_ttl=0, addresses_per_name=0, names_per_endpoint=10)), store)
    await keeper.load()
    yield SharedStorage(keeper)
    await keeper.close()


class Provider:
    def __init__(self):
        self.addresses = []

    async def publish(self, request):
        self.addresses.append(request.myip)
        return Reply(Code.GOOD)


async def updates_of_a_process(opened, address, hour):
    """Run DynDNS for one pass, some hours from now. Return the addresses that it has sent."""
    home, provider, passed = Home(), Provider(), asyncio.Event()
    home.ipv4 = address
    clocks = Clocks(lambda: time.monotonic() + hour * 3600, lambda: time.time() + hour * 3600, "one boot")
    async with opened as storage:
        sync = Sync(
            home, provider, None, storage, clocks=clocks, chance=lambda: 0.0, on_pass=lambda _: passed.set()
        )
        sync.update(Documents((domain(),)))
        task = asyncio.create_task(sync.run())
        await soon(passed.wait())
        task.cancel()
        await asyncio.wait([task])
    return provider.addresses


@pytest.mark.parametrize("storage", [alone, beside_the_proxy])
@pytest.mark.parametrize("has_reserve", [True, False])
async def test_dyndns_sends_a_new_address_once_on_a_full_disk(disk, storage, has_reserve):
    assert await updates_of_a_process(storage(disk), V4, hour=0) == [V4]
    if not has_reserve:
        (disk / reserve.FILE).unlink()
    with full(disk):
        assert await updates_of_a_process(storage(disk), OTHER, hour=1) == ([OTHER] if has_reserve else [])
        assert await updates_of_a_process(storage(disk), OTHER, hour=2) == []
    assert await updates_of_a_process(storage(disk), OTHER, hour=3) == ([] if has_reserve else [OTHER])


async def test_a_value_that_is_too_large_for_the_reserve_does_not_stop_dyndns(disk):
    async with alone(disk) as storage:
        await storage.remember("dyndns/a", b"old")
        with full(disk):
            with pytest.raises(DnsproxyError, match="full"):
                await storage.remember("source/kubernetes", bytes(reserve.SIZE))
            await storage.remember("dyndns/a", b"new")
    async with alone(disk) as storage:
        assert await storage.load() == {"dyndns/a": b"new"}
