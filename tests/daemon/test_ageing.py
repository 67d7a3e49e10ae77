"""The hourly pruning, on virtual time."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from helpers.pods.fake_cluster import background

from dnsproxy.daemon.ageing import PERIOD, keep_pruning


@pytest.mark.virtual
async def test_the_caches_are_pruned_once_an_hour(monkeypatch):
    monkeypatch.setattr(asyncio, "to_thread", AsyncMock())  # Virtual time does not wait for a thread.
    start, hours = asyncio.get_running_loop().time(), []

    def prune(now):
        yield
        hours.append(round((now - start) / PERIOD))
        assert len(hours) < 5

    async with background(keep_pruning(SimpleNamespace(prune=prune))):
        await asyncio.sleep(2.5 * PERIOD)
    assert hours == [1, 2]
