"""Only one writer edits the policies at a time."""

import pytest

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
