"""Each way of changing a policy is noticed, once, and when the writer is done."""

import asyncio
import shutil
from contextlib import aclosing

import pytest
from helpers.patience import PATIENCE

from dnsproxy.util import watching
from dnsproxy.util.files import signature
from dnsproxy.util.watching import FileWatcher


@pytest.fixture
def no_pauses(monkeypatch):
    monkeypatch.setattr(watching, "INTERVAL", 0.001)
    for pause in "SETTLE", "QUIET_PAUSE":
        monkeypatch.setattr(watching, pause, 0)


async def assert_noticed(paths, change):
    watcher = FileWatcher(lambda: paths)
    async with asyncio.timeout(PATIENCE), aclosing(watcher.changes(signature(paths))) as changes:
        for version in ("v22", "v333"):
            change(version)
            assert await anext(changes) == signature(paths)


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
async def test_a_change_is_noticed(tmp_path, change, no_pauses):
    change(tmp_path, "v1")
    await assert_noticed([tmp_path / "etc/policies"], lambda version: change(tmp_path, version))


async def test_other_paths_are_followed(tmp_path, no_pauses):
    paths = []
    await assert_noticed(paths, lambda version: paths.append(tmp_path / version))


async def test_each_change_is_yielded_once(tmp_path, no_pauses):
    changes = FileWatcher(lambda: [tmp_path]).changes(signature([tmp_path]))
    (tmp_path / "a.yaml").write_text("one: 1\n")
    first = await anext(changes)
    assert first == signature([tmp_path])
    (tmp_path / "b.yaml").write_text("two: 2\n")
    second = await anext(changes)
    assert second == signature([tmp_path]) != first
    await changes.aclose()


async def test_a_change_between_reading_and_watching_is_not_lost(tmp_path, no_pauses):
    seen = signature([tmp_path])
    (tmp_path / "a.yaml").write_text("one: 1\n")
    changes = FileWatcher(lambda: [tmp_path]).changes(seen)
    assert await anext(changes) == signature([tmp_path])
    await changes.aclose()


async def test_a_file_that_is_still_being_written_waits_until_it_rests(tmp_path, no_pauses):
    """Every look finds another file until the writer is done; only the finished one is reported."""
    path = tmp_path / "a.yaml"
    looks = iter(range(30))

    class Folder(type(tmp_path)):
        """A path that a writer adds a line to whenever somebody looks at it."""

        def __fspath__(self):
            if next(looks, None) is not None:
                with path.open("a") as file:
                    file.write("- line\n")
            return super().__fspath__()

    before = signature([tmp_path])
    changes = FileWatcher(lambda: [Folder(tmp_path)]).changes(before)
    await anext(changes)
    assert path.read_text().count("line") == 30
    await changes.aclose()


async def seconds_until_noticed(monkeypatch, *, cost=0.0, **options):
    """Return the pauses before a change counts that comes right after a look, which takes `cost` seconds."""
    pauses, looks = [], iter([("old", cost), ("new", cost), ("new", cost)])

    async def sleep(seconds):
        pauses.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(watching, "_timed_signature", lambda _paths: next(looks))
    async with aclosing(FileWatcher(list, **options).changes("old")) as changes:
        assert await anext(changes) == "new"
    return sum(pauses[1:])


async def test_an_edit_counts_within_two_seconds_but_not_at_once(monkeypatch):
    monkeypatch.setattr(watching, "until_beat", lambda period: period)  # The last look was on the beat.
    assert 1 < await seconds_until_noticed(monkeypatch) < 2


async def test_an_awaited_server_is_noticed_within_a_tenth_of_a_second(monkeypatch):
    assert await seconds_until_noticed(monkeypatch, are_edited=False, is_awaited=lambda: True) <= 0.1


async def test_the_more_a_look_costs_the_rarer_it_is(monkeypatch):
    assert await seconds_until_noticed(monkeypatch, cost=0.05) == pytest.approx(5 + 0.8)


def test_a_look_knows_what_it_cost(tmp_path):
    found, cost = watching._timed_signature([tmp_path])
    assert found == signature([tmp_path])
    assert cost > 0
