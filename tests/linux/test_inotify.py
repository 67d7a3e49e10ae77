"""Each way of changing a policy wakes the watcher, which otherwise sleeps."""

import asyncio
import shutil
from contextlib import aclosing

import pytest
from helpers.patience import PATIENCE
from structlog.testing import capture_logs

from dnsproxy.linux import inotify
from dnsproxy.util import files


class Watcher(inotify.FileWatcher):
    """Tells when it has begun to wait, so that only an event can show it the next change."""

    def __init__(self, paths):
        super().__init__(lambda: paths, interval=0.001)
        self.waiting = asyncio.Event()

    async def _idle(self, pause):
        if self._watched is not None:
            self.waiting.set()
        await super()._idle(pause)


@pytest.fixture(autouse=True)
def no_timers(monkeypatch):
    monkeypatch.setattr(inotify, "POLL_SECONDS", 3600)
    monkeypatch.setattr(files, "QUIET", 0)


async def assert_noticed(paths, change):
    watcher = Watcher(paths)
    async with asyncio.timeout(PATIENCE), aclosing(watcher.changes(files.signature(paths))) as changes:
        for version in ("v22", "v333"):
            watcher.waiting.clear()
            noticed = asyncio.ensure_future(anext(changes))
            await watcher.waiting.wait()
            change(version)
            watcher.check_paths()
            assert await noticed == files.signature(paths)


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def swap_link(link, target):
    link.with_name("..new").symlink_to(target)
    link.with_name("..new").replace(link)


def edit_in_a_subfolder(root, version):
    write(root / "etc/policies/a/b/c.yaml", version)


def add_a_subfolder(root, version):
    write(root / "etc/policies" / version / "a.yaml", version)


def swap_a_configmap(root, version):
    folder = root / "etc/policies"
    write(folder / f"..{version}/a.yaml", version)
    swap_link(folder / "..data", f"..{version}")
    if not (folder / "a.yaml").exists():
        (folder / "a.yaml").symlink_to("..data/a.yaml")


def swap_a_link_above(root, version):
    write(root / version / "policies/a.yaml", version)
    swap_link(root / "etc", version)


def replace_the_folder_above(root, version):
    if (root / "etc").exists():
        (root / "etc").rename(root / version)
    write(root / "etc/policies/a.yaml", version)


def remove_or_create_the_folder(root, version):
    if (root / "etc").exists():
        shutil.rmtree(root / "etc")
    else:
        write(root / "etc/policies/a.yaml", version)


def edit_the_target_of_a_link(root, version):
    write(root / "elsewhere/a", version)
    if not (root / "etc").exists():
        (root / "etc/policies").mkdir(parents=True)
        (root / "etc/policies/a.yaml").symlink_to("../../elsewhere/a")
        (root / "etc/policies/loop").symlink_to(".")


def replace_a_single_file(root, version):
    write(root / "etc/new", version)
    (root / "etc/new").replace(root / "etc/policies")


@pytest.mark.parametrize(
    "change",
    [
        edit_in_a_subfolder,
        add_a_subfolder,
        swap_a_configmap,
        swap_a_link_above,
        replace_the_folder_above,
        remove_or_create_the_folder,
        edit_the_target_of_a_link,
        replace_a_single_file,
    ],
)
async def test_a_change_is_noticed_by_its_event(tmp_path, change):
    change(tmp_path, "v1")
    with capture_logs() as logged:
        await assert_noticed([tmp_path / "etc/policies"], lambda version: change(tmp_path, version))
    if logged:
        pytest.skip(f"inotify cannot be used here: {logged[0]['reason']}")


async def test_other_paths_are_followed(tmp_path):
    paths = []
    await assert_noticed(paths, lambda version: paths.append(tmp_path / version))


@pytest.mark.parametrize(("limit", "value"), [("MAX_WATCHES", 0), ("_LOCAL", ())])
async def test_it_polls_where_inotify_would_not_do(tmp_path, monkeypatch, limit, value):
    monkeypatch.setattr(inotify, limit, value)
    with capture_logs() as logged:
        await assert_noticed([tmp_path], (tmp_path / "a.yaml").write_text)
    assert [entry["event"] for entry in logged] == ["cannot use inotify; polling files for changes"]
