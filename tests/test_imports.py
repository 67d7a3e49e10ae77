"""Released module paths keep importing, and no modules import each other in a cycle."""

from graphlib import TopologicalSorter
from importlib import import_module
from pathlib import Path

import grimp
import pytest

# A line for each module of commit 99eee6f: its path, then its public names.
RELEASED = Path(__file__).with_name("released_modules.txt")


def test_every_released_module_imports_with_its_public_names():
    missing = []
    for path, *names in map(str.split, RELEASED.read_text().splitlines()):
        module = import_module(path)
        missing += [f"{path}.{name}" for name in names if not hasattr(module, name)]
    assert not missing


def test_a_moved_module_is_one_object_under_both_paths():
    assert import_module("dnsproxy.exchange") is import_module("dnsproxy.proxy.exchange")


def test_an_unknown_module_is_still_missing():
    with pytest.raises(ModuleNotFoundError):
        import_module("dnsproxy.nothing")


def test_no_import_cycle():
    """Imports for type checking count too."""
    graph = grimp.build_graph("dnsproxy")
    edges = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    assert set(TopologicalSorter(edges).static_order()) == graph.modules  # CycleError names the cycle
