"""A plugin of pytest that makes the collection of over ten thousand tests cheap."""

import fcntl
import gc
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep Python's garbage collector from walking all modules and tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(10_000)  # Tests build large caches, which it would otherwise walk as they grow.
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let one worker rewrite the assertions of a new file. The others then find it in the cache."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with _one_worker_at_a_time(collector.path):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems():
    """In this hook, Hypothesis parses all of our modules for their constants, and caches those too."""
    with _one_worker_at_a_time(Path(__file__)):
        return (yield)


@contextmanager
def _one_worker_at_a_time(path):
    with path.open("rb") as file:
        with suppress(OSError):  # NFS cannot lock a file that is only open for reading.
            fcntl.flock(file, fcntl.LOCK_EX)
        yield
