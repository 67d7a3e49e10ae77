"""The daily pruning, on virtual time."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from helpers.pods.fake_cluster import background

from dnsproxy.daemon.ageing import PERIOD, keep_pruning


@pytest.mark.virtual
async def test_the_caches_are_pruned_once_a_day(monkeypatch):
    monkeypatch.setattr(asyncio, "to_thread", AsyncMock())  # Virtual time does not wait for a thread.
    start, days = asyncio.get_running_loop().time(), []

    def prune(now):
        yield
        days.append(round((now - start) / PERIOD))
        assert len(days) < 5

    async with background(keep_pruning(SimpleNamespace(prune=prune))):
        await asyncio.sleep(2.5 * PERIOD)
    assert days == [1, 2]
