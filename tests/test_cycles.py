"""The daemon makes no full pass of Python's collector, so what is part of a cycle can stay for good."""

import asyncio
import gc
import json
import tracemalloc
import weakref

import pytest
from helpers.policies.paper_router import paper_router

from dnsproxy.errors import DocumentError
from dnsproxy.namemanager.patience import unless_stuck
from dnsproxy.sources.files import load_documents


@pytest.fixture(autouse=True)
def without_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def router(tmp_path):
    with paper_router(tmp_path) as made:
        made.see("02:00:00:00:00:05", 1, "10.1.0.5", "fd00:1::5")
        yield made


def files(name):
    policy = {"clients": ["10.1.0.5"], "allow": [name, {"file": "names.txt"}]}
    return {"tv.yaml": json.dumps(policy), "names.txt": "listed.test\n"}


def test_an_edit_frees_the_former_rules(router):
    router.edit(files("a.test"))
    former = weakref.ref(router.rules.force.policy), weakref.ref(router.rules.force.endpoints)
    router.edit(files("b.test"))
    assert [each() for each in former] == [None, None]


def test_a_list_with_an_error_does_not_stay_in_memory(router):
    router.edit(files("a.test"))
    error_page = "<!DOCTYPE html>\n" + "<p>Not found</p>\n" * 60_000
    (router.policies / "names.txt").write_text(error_page)
    tracemalloc.start()
    try:
        with pytest.raises(DocumentError, match="HTML"):
            load_documents(router.settings)
        left, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert left < len(error_page) / 2


async def test_a_call_to_the_kernel_leaves_no_cycle():
    gc.collect()
    for _ in range(100):
        await unless_stuck(None, asyncio.sleep(0))
    assert gc.collect() < 100
