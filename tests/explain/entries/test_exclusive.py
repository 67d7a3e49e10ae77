"""Only one writer edits the policies at a time."""

import io
from concurrent.futures import ThreadPoolExecutor

import pytest
from helpers.patience import wait_for

from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.entries.exclusive import locked


@pytest.mark.timeout(10)
def test_a_writer_that_cannot_wait_is_refused_until_the_first_has_finished(tmp_path):
    with (
        locked(tmp_path),
        pytest.raises(DnsproxyError, match="nothing was saved"),
        locked(tmp_path, wait=False),
    ):
        pass
    with locked(tmp_path, wait=False):
        pass


def test_a_writer_that_waits_says_for_what(tmp_path, monkeypatch):
    def write():
        with locked(tmp_path):
            return "written"

    monkeypatch.setattr("sys.stderr", said := io.StringIO())
    with ThreadPoolExecutor() as threads, locked(tmp_path):
        assert said.getvalue() == ""
        second = threads.submit(write)
        wait_for(lambda: f"has locked {tmp_path}" in said.getvalue(), "the message")
        assert not second.done()
    assert second.result() == "written"
