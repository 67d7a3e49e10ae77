"""Waiting for things that happen on their own: how long, and what is said when they do not happen."""

from __future__ import annotations

import asyncio

from dnsproxy.demo import lab

PATIENCE = (
    60.0  # seconds until a wait has failed: a busy machine is slow, and a test that passes waits for less
)


def wait_for(condition, what="a condition", seconds=PATIENCE):
    """Poll until a condition returns something true, and return that."""
    return lab.wait_for(condition, seconds, what)


async def soon(awaitable):
    """Return the result of an awaitable, or fail."""
    async with asyncio.timeout(PATIENCE):
        return await awaitable


async def until(condition):
    """Let the event loop run until a condition holds."""
    async with asyncio.timeout(PATIENCE):
        while not condition():  # noqa: ASYNC110 - many conditions have no event
            await asyncio.sleep(0)


def hold_calls(monkeypatch, owner, method):
    """Return an event that is set when an async method is called, and one that lets its calls go on."""
    original, reached, free = getattr(owner, method), asyncio.Event(), asyncio.Event()

    async def call_later(*arguments):
        reached.set()
        await free.wait()
        return await original(*arguments)

    monkeypatch.setattr(owner, method, call_later)
    return reached, free
