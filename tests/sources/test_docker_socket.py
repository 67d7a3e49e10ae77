"""The engine's socket that is taken if the settings name none."""

import asyncio
import tempfile
from pathlib import Path

import pytest
from helpers.users import as_ordinary_user

from dnsproxy.sources.docker import engine


def test_the_error_names_podmans_socket_if_its_folder_is_closed(monkeypatch):
    async def connect():
        async with engine.Engine(None) as client:
            with pytest.raises(engine.EngineError) as raised:
                await client.version()
        return str(raised.value)

    with tempfile.TemporaryDirectory() as name:  # an ordinary user cannot enter the folders of pytest
        run = Path(name)
        run.chmod(0o755)
        (run / "podman").mkdir(mode=0)
        monkeypatch.setattr(engine, "SOCKETS", (f"{run}/docker.sock", f"{run}/podman/podman.sock"))
        message = as_ordinary_user(lambda: asyncio.run(connect()))
    assert "podman/podman.sock: Permission denied" in message
