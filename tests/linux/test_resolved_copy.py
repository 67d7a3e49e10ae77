"""The copy of systemd-resolved's files follows them, and closely while a boot waits for a server."""

import asyncio

import pytest

from dnsproxy.linux import resolved_copy
from dnsproxy.util import watching


async def test_the_copy_follows_closely_until_it_has_a_server(tmp_path, monkeypatch):
    for name in "ORIGINAL", "COPY":
        (tmp_path / name).mkdir()
        monkeypatch.setattr(resolved_copy, name, tmp_path / name)
    # systemd-resolved writes its files when it starts, and again when DHCP has named a server.
    boot = iter(["# No DNS servers known.\n", "nameserver 192.0.2.53\n"])
    copy, pauses = tmp_path / "COPY/resolv.conf", {}

    async def sleep(seconds):
        copied = copy.read_text() if copy.exists() else None
        if copied not in pauses:
            pauses[copied] = seconds
            text = next(boot, None)
            if text is None:
                raise InterruptedError
            (tmp_path / "ORIGINAL/stub-resolv.conf").write_text("nameserver 127.0.0.53\n")
            (tmp_path / "ORIGINAL/resolv.conf").write_text(text)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(watching, "QUIET_PAUSE", 0)
    monkeypatch.setattr(watching, "until_beat", lambda period: period)
    with pytest.raises(InterruptedError):
        await resolved_copy.follow()
    assert list(pauses.values()) == [watching.BRIEF, watching.BRIEF, watching.INTERVAL]
