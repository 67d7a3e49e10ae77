"""A policy file that a command rewrites stays as its owner has saved it."""

import errno
import os

import pytest

from dnsproxy.errors import DocumentError
from dnsproxy.explain.entries import homes


def test_extended_attributes_such_as_access_lists_stay(tmp_path):
    path = tmp_path / "policy.yaml"
    path.write_text("old")
    try:
        os.setxattr(path, "user.note", b"kept")
    except OSError:
        pytest.skip("this file system has no extended attributes")
    homes.write(path, b"new")
    assert os.getxattr(path, "user.note") == b"kept"


def test_a_full_disk_leaves_the_folder_as_it_was(tmp_path, monkeypatch):
    def fail(descriptor):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    (tmp_path / "policy.yaml").write_text("old")
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(DocumentError, match="No space left"):
        homes.write(tmp_path / "policy.yaml", b"new")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]
