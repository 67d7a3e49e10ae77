"""A file is read again after an error that ends without a change of the file, such as EIO."""

import asyncio
import errno
import json
import os
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml
from helpers.patience import soon, until
from helpers.router.home import document, native

from dnsproxy import config
from dnsproxy.daemon import dyndns, reload
from dnsproxy.errors import DocumentError
from dnsproxy.sources.files import load_documents
from dnsproxy.util import files, watching

NEW_POLICY = json.dumps(yaml.safe_load(native("new", "new.test")))


@pytest.fixture
def settings(tmp_path, monkeypatch):
    for pause in "RETRY_SECONDS", "INTERVAL", "SETTLE":
        monkeypatch.setattr(watching, pause, 0.01)
    (tmp_path / "policy.yaml").write_text(native("tv", {"file": "names.txt"}))
    (tmp_path / "names.txt").write_text("old.test\n")
    return config.read("policy: {directory: .}", str(tmp_path / "settings"))


def break_file(monkeypatch, broken, code=errno.EIO, failures=None):
    """Let a file fail until the returned event is set. The list `failures` gets an item each time."""
    is_mended, original = asyncio.Event(), Path.open

    def open_unless_broken(path, *arguments, **options):
        if path == broken and not is_mended.is_set():
            if failures is not None:
                failures.append(code)
            raise OSError(code, os.strerror(code))
        return original(path, *arguments, **options)

    monkeypatch.setattr(Path, "open", open_unless_broken)
    return is_mended


@asynccontextmanager
async def following(reloader):
    """Run a reloader whose watcher has already seen the files as they are now."""
    seen = files.signature(reloader._watched("policies"))
    tasks = asyncio.gather(reloader.follow("policies", seen), reloader.run(), return_exceptions=True)
    try:
        yield
    finally:
        tasks.cancel()
        await asyncio.gather(tasks, return_exceptions=True)


@pytest.mark.parametrize("name", ["new.yaml", "new.json", "names.txt"])
async def test_an_edit_comes_into_force_when_its_file_can_be_read(settings, tmp_path, monkeypatch, name):
    reloader = reload.Reloader(settings, None, load_documents(settings), Mock(), Mock(), Mock())
    former = reloader.loaded.policy
    (tmp_path / name).write_text("old.test\nnew.test\n" if name == "names.txt" else NEW_POLICY)
    is_mended = break_file(monkeypatch, tmp_path / name)
    async with following(reloader):
        reloader.tell("policies")
        await until(lambda: reloader.faults)
        assert reloader.loaded.policy is former
        is_mended.set()
        await until(lambda: reloader.loaded.policy is not former)
    assert not reloader.faults


async def test_a_file_is_read_again_for_as_long_as_its_error_lasts(settings, tmp_path, monkeypatch):
    reloader = reload.Reloader(settings, None, load_documents(settings), Mock(), Mock(), Mock())
    former = reloader.loaded.policy
    (tmp_path / "new.yaml").write_text(NEW_POLICY)
    failures = []
    is_mended = break_file(monkeypatch, tmp_path / "new.yaml", failures=failures)
    async with following(reloader):
        reloader.tell("policies")
        await until(lambda: len(failures) >= 10)
        is_mended.set()
        await until(lambda: reloader.loaded.policy is not former)
    assert not reloader.faults


async def test_a_retry_does_not_confirm_an_edit_that_frees_an_endpoint(settings, tmp_path, monkeypatch):
    endpoint = document("Endpoint", "tv", addresses=["10.0.0.5"])
    policy = document("EgressPolicy", "all", endpointSelector={}, allow=["old.test"])
    file = tmp_path / "policy.yaml"
    file.write_text(f"{endpoint}\n---\n{policy}")
    reloader = reload.Reloader(settings, None, load_documents(settings), Mock(), Mock(), Mock())
    former = reloader.loaded
    file.write_text(endpoint)
    is_mended = break_file(monkeypatch, file)
    async with following(reloader):
        reloader.tell("settings")
        await until(lambda: reloader.faults)
        is_mended.set()
        await until(lambda: "cannot be read" not in str(reloader.faults))
        assert reloader.loaded.policy is former.policy
        assert await reloader.now() == []
        assert reloader.loaded is not former


async def test_a_start_with_the_stored_rules_goes_on_to_the_files(settings, tmp_path, monkeypatch):
    reloader = reload.Reloader(settings, None, load_documents(settings), Mock(), Mock(), Mock())
    is_mended = break_file(monkeypatch, tmp_path / "policy.yaml")
    with pytest.raises(DocumentError) as raised:
        load_documents(settings)
    reloader.note_stored_rules(raised.value)
    is_mended.set()
    async with following(reloader):
        await until(lambda: reloader.succeeded)
    assert not reloader.faults


async def test_dyndns_alone_reads_again_too(settings, tmp_path, monkeypatch):
    watcher, seen = watching.FileWatcher(lambda: [tmp_path]), files.signature([tmp_path])
    break_file(monkeypatch, tmp_path / "policy.yaml")
    assert await dyndns._read(settings, Mock(), watcher, asyncio.Lock())
    changes = watcher.changes(seen)
    assert await soon(anext(changes)) == seen
    await changes.aclose()


@pytest.mark.parametrize(
    ("code", "is_transient"),
    [
        (errno.ESTALE, True),
        (errno.EMFILE, True),
        (errno.ENOENT, False),
        (errno.EACCES, False),
        (errno.ENAMETOOLONG, False),
    ],
)
def test_an_error_that_only_an_edit_can_end_needs_no_retry(tmp_path, monkeypatch, code, is_transient):
    (tmp_path / "file").touch()
    break_file(monkeypatch, tmp_path / "file", code)
    with pytest.raises(DocumentError) as raised:
        files.read_text(tmp_path / "file")
    assert [problem.is_transient for problem in raised.value.problems] == [is_transient]
