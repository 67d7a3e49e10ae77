"""The product among real programs, in private namespaces: `make test-system`."""

import os
import sys
from collections import Counter
from pathlib import Path

import pytest
from system.box import Box
from system.cache import CACHE
from system.cpu_share import own_share

# The programs of `tools/parts system` come before older ones of the machine.
os.environ["PATH"] = f"{Path(sys.executable).parent}:{CACHE}/conda/bin:{os.environ['PATH']}:/usr/sbin:/sbin"

HERE = Path(__file__).parent
# These start first, so that no worker is left alone with a long group at the end. A run prints all times.
LONGEST_GROUPS = (
    "kubernetes",
    "test_chart.py",
    "programs",
    "test_units.py",
    "test_containers.py",
    "sandbox",
    "test_server.py",
    "test_way_back.py",
    "test_soak.py",
)
# `make test-release PARTS=long` runs these. With them, the gate would not end in time on two slow cores.
OUTSIDE_THE_GATE = (
    "programs",
    "test_chart.py",
    "test_chart_objects.py",
    "test_containers_beside.py",
    "test_controller.py",
    "test_controller_pod.py",
    "test_devcontainer.py",
    "test_foreground.py",
    "test_init_machines.py",
    "test_layouts.py",
    "test_power_cut.py",
    "test_server.py",
    "test_sidecar.py",
    "test_soak.py",
    "test_units.py",
    "test_way_back.py",
)


def group_of(item):
    """The tests of a file share machines, and those of a directory may share a cluster."""
    return item.path.relative_to(HERE).parts[0]


def pytest_itemcollected(item):
    """All tests here need root, and the first one may have to fill the cache."""
    item.add_marker(pytest.mark.kernel)
    item.add_marker(pytest.mark.timeout(1800))
    item.add_marker(pytest.mark.xdist_group(group_of(item)))
    if group_of(item) in OUTSIDE_THE_GATE:
        item.add_marker(pytest.mark.long)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    def rank(item):
        if item.path.is_relative_to(HERE) and group_of(item) in LONGEST_GROUPS:
            return LONGEST_GROUPS.index(group_of(item))
        return len(LONGEST_GROUPS)

    items.sort(key=rank)


def pytest_terminal_summary(terminalreporter):
    seconds = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration
    terminalreporter.section("seconds for each file")
    for file, total in seconds.most_common():
        terminalreporter.line(f"{total:6.0f} {file}")


@pytest.fixture(scope="session", autouse=True)
def share_of_the_cpu():
    with own_share():
        yield


@pytest.fixture
def box(tmp_path):
    with Box(tmp_path / "box") as box:
        yield box
