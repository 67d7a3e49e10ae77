"""A process is killed with SIGKILL during its request. The next start finds the attempt on disk and waits."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from helpers.dyndns.dyndns_world import Home, domain
from helpers.engine.fakes import until

from dnsproxy.dyndns.domain import Documents
from dnsproxy.dyndns.outcomes import Code, Reply
from dnsproxy.dyndns.plan import Phase
from dnsproxy.dyndns.states import Clocks
from dnsproxy.dyndns.sync import Sync
from dnsproxy.state.store import Store

pytestmark = pytest.mark.network


class Disk:
    def __init__(self, folder):
        self.store = Store(Path(folder))

    async def load(self):
        return self.store.load().memo

    async def remember(self, key, value):
        self.store.remember(key, value)


class Answers:
    def __init__(self):
        self.requests = 0

    async def publish(self, request):
        self.requests += 1
        return Reply(Code.GOOD)


class Dies:
    async def publish(self, request):
        print("sent", flush=True)
        os.kill(os.getpid(), signal.SIGKILL)


async def first_pass(folder, publisher, boot="this"):
    """Start with the state in a folder, and return the view after the first pass."""
    disk = Disk(folder)
    sync = Sync(Home(), publisher, None, disk, clocks=Clocks(boot=boot), chance=lambda: 0.0)
    sync.update(Documents((domain(),)))
    task = asyncio.get_running_loop().create_task(sync.run())
    await until(lambda: sync.views() and sync.views()[0][0].phase is not Phase.PENDING, 0.01)
    task.cancel()
    await asyncio.wait([task])
    disk.store.close()
    return sync.views()[0][0]


@pytest.fixture(scope="module")
def killed(tmp_path_factory):
    """The state that a killed process leaves behind."""
    folder = tmp_path_factory.mktemp("killed")
    done = subprocess.run(
        [sys.executable, __file__, str(folder)],
        env={"PYTHONPATH": os.pathsep.join(sys.path), "PYTHONDONTWRITEBYTECODE": "1"},
        capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip
    assert (done.returncode, done.stdout) == (-signal.SIGKILL, "sent\n"), done.stderr
    return folder


@pytest.mark.parametrize("boot", ["this", "another"])
async def test_killed_between_sending_and_storing_the_next_process_waits(killed, boot):
    publisher = Answers()
    view = await first_pass(killed, publisher, boot)
    assert (publisher.requests, view.phase, view.state.doubtful) == (0, Phase.SPACED, True)
    assert view.next_run - view.last_loop == pytest.approx(300, abs=30)


async def test_without_a_kill_the_next_process_finds_nothing_to_do(tmp_path):
    publisher = Answers()
    for _ in range(2):
        assert (await first_pass(tmp_path, publisher)).phase is Phase.IN_SYNC
    assert publisher.requests == 1


if __name__ == "__main__":
    asyncio.run(first_pass(sys.argv[1], Dies()))
