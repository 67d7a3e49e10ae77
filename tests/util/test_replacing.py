"""A replaced file is whole, durable, and no more readable than intended."""

import os
from pathlib import Path

import pytest
from helpers.users import NOBODY, as_another_user, give

from dnsproxy.util.replacing import replace_file


def test_a_mode_is_limited_by_the_umask(tmp_path):
    umask = os.umask(0o077)
    try:
        replace_file(tmp_path / "file", b"", 0o644)
    finally:
        os.umask(umask)
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o600


def test_nothing_is_taken_from_the_target_of_a_link(tmp_path):
    link, target = tmp_path / "link", tmp_path / "target"
    target.write_text("old")
    target.chmod(0o777)
    link.symlink_to(target)
    replace_file(link, b"new")
    assert (link.read_bytes(), link.stat().st_mode & 0o777) == (b"new", 0o644)
    assert target.read_text() == "old"


def test_two_writers_do_not_share_a_draft(tmp_path, monkeypatch):
    def interrupt(_descriptor):
        monkeypatch.setattr(os, "fsync", lambda _: None)
        replace_file(tmp_path / "file", b"quick")

    monkeypatch.setattr(os, "fsync", interrupt)
    replace_file(tmp_path / "file", b"slow")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["slow"]


def test_a_member_of_the_group_keeps_the_group(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    path = Path("file")
    path.touch()
    give(path, group=NOBODY)
    give(tmp_path, NOBODY, 4321)
    tmp_path.chmod(0o2755)  # New files start with the group of the folder.
    as_another_user(lambda: replace_file(path, b"new"))
    assert path.stat().st_gid == NOBODY


@pytest.mark.parametrize(("mode", "expected"), [(None, 0o640), (0o600, 0o600), (0o644, 0o644)])
def test_the_former_permissions_stay_unless_a_mode_is_given(tmp_path, mode, expected):
    path = tmp_path / "file"
    path.touch(0o640)
    replace_file(path, b"new", mode)
    assert path.stat().st_mode & 0o777 == expected


def test_root_keeps_the_owner(tmp_path):
    path = tmp_path / "file"
    path.touch()
    give(path, NOBODY, 4321)
    replace_file(path, b"new")
    assert (path.stat().st_uid, path.stat().st_gid) == (NOBODY, 4321)


def test_the_whole_text_is_written_before_the_sync_and_a_failure_leaves_no_draft(tmp_path, monkeypatch):
    def fail(descriptor):
        raise OSError(f"the disk is full after {os.fstat(descriptor).st_size} octets")

    path = tmp_path / "file"
    path.write_text("old")
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="after 5 octets"):
        replace_file(path, b"newer")
    assert [each.read_text() for each in tmp_path.iterdir()] == ["old"]
