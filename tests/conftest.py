"""Settings of the whole suite: property tests, event loops, kernel tests.

Environment:

    DNSPROXY_DEEP=1                   many more examples for property tests, and the tests marked `deep`
    DNSPROXY_KERNEL_TESTS=required    a test that is skipped for a missing right or program fails (CI)
"""

from __future__ import annotations

import os
import signal
import sys
from asyncio import AbstractEventLoop, SelectorEventLoop
from collections import Counter
from functools import wraps
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import pytest
import uvloop
from helpers import needs
from helpers.commands import daemon_logs
from helpers.engine.fakes import VirtualLoop
from helpers.isolation import isolate
from hypothesis import HealthCheck, settings

from dnsproxy.demo.lab import Namespace

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Mapping

pytest_plugins = ["helpers.collection"]
pytest.register_assert_rewrite("helpers.router.tenant_site")  # It has the whole body of two tests.

# A shell has its background jobs ignore SIGINT, and so would every program that the tests start.
signal.signal(signal.SIGINT, signal.default_int_handler)

# An ordinary user's PATH lacks the folders of nft, nsd and unbound.
os.environ["PATH"] += ":/usr/sbin:/sbin"

# With this variable, `print` in a program that a test starts writes each word and the newline separately,
# and a reader can see half a line. Without it, a missing flush shows here as it would for a user.
os.environ.pop("PYTHONUNBUFFERED", None)

os.umask(0o022)  # Other users read the files of some tests.

# The gate draws the same examples in every run; `make test-release PARTS=examples` looks for new ones.
settings.register_profile(
    "fast", derandomize=True, max_examples=25, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile(
    "deep", max_examples=100_000, deadline=None, suppress_health_check=list(HealthCheck)
)
settings.load_profile("deep" if os.environ.get("DNSPROXY_DEEP") else "fast")


@pytest.fixture(scope="session", autouse=True)
def _isolated(request):
    """System tests stay outside, because they install packages. They start their programs in boxes."""
    system_tests = Path(__file__).with_name("system")
    if not any(item.path.is_relative_to(system_tests) for item in request.session.items):
        isolate()


@pytest.fixture(scope="session", autouse=True)
def _without_the_chrony_of_this_machine():
    """An ordinary user's tests are not isolated, and would learn entries for its time servers."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dnsproxy.linux.chrony.nts_sources", lambda: ("", []))
        yield


@pytest.fixture(scope="session", autouse=True)
def _skip_when_a_lab_lacks_a_program():
    enter = Namespace.enter

    @wraps(enter)
    def enter_or_skip(namespace, *command):
        if command and os.sep not in str(command[0]):
            needs.programs(command[0])
        return enter(namespace, *command)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Namespace, "enter", enter_or_skip)
        yield


@pytest.fixture(scope="session", autouse=True)
def _watch_the_logs_of_a_lab():
    """Most daemons are a `Program`, which registers its log itself. These are the others."""
    popen = Namespace.popen

    @wraps(popen)
    def popen_and_watch(namespace, *command, log=None, **options):
        process = popen(namespace, *command, log=log, **options)
        if log is not None and sys.executable in command:
            daemon_logs.watch(process, log)
        return process

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Namespace, "popen", popen_and_watch)
        yield


@pytest.fixture
def public_path():
    """A temporary folder that other users can reach, unlike `tmp_path`."""
    with TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)


def pytest_asyncio_loop_factories(item: pytest.Item) -> Mapping[str, Callable[[], AbstractEventLoop]]:
    """Run async tests on stock asyncio, those marked `loops` on uvloop as well, `virtual` on virtual time.

    Factories leave the loop policy alone: pyroute2's threads make loops of their own, and netlink sockets do
    not work on uvloop.
    """
    if item.get_closest_marker("virtual"):
        return {"virtual": VirtualLoop}
    stock = {"asyncio": SelectorEventLoop}
    return {**stock, "uvloop": uvloop.new_event_loop} if item.get_closest_marker("loops") else stock


# These show the main job with real nftables, for a router, a unit and a command.
SMOKE_TESTS = "test_traffic.py", "test_flow.py", "test_units.py", "test_exec_guards.py"


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.parent.name == "e2e" and item.path.name in SMOKE_TESTS:
        item.add_marker(pytest.mark.smoke)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip, with the reason, what this machine or this run cannot do."""
    if item.get_closest_marker("kernel"):
        needs.kernel()
    if item.get_closest_marker("deep") and not os.environ.get("DNSPROXY_DEEP"):
        pytest.skip("deep profile only: make test-release PARTS=deep")


_EXCUSES = ("needs Linux", "needs the history")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_if_required(item, report)
    if report.failed:
        report.sections.extend(daemon_logs.ends().items())
    if report.when == "teardown":
        daemon_logs.forget()
    return report


def pytest_sessionfinish() -> None:
    daemon_logs.forget(also_running=True)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Give each reason for skipping once. pytest's own summary repeats it for each line that skips."""
    reasons = Counter(_reason(report.longrepr) for report in terminalreporter.stats.get("skipped", ()))
    for reason, count in reasons.most_common():
        terminalreporter.line(f"SKIPPED [{count}] {reason.removeprefix('Skipped: ')}")


def _fail_if_required(item: pytest.Item, report: pytest.TestReport) -> None:
    """Fail a skipped test where all are required, unless it is deep or needs what no package gives."""
    required = os.environ.get("DNSPROXY_KERNEL_TESTS") == "required" and not item.get_closest_marker("deep")
    skipped = report.skipped and not hasattr(report, "wasxfail")
    if required and skipped and not any(excuse in _reason(report.longrepr) for excuse in _EXCUSES):
        report.outcome = "failed"
        report.longrepr = f"a test was skipped where all are required: {_reason(report.longrepr)}"


def _reason(longrepr: Any) -> str:
    return str(longrepr[2]) if isinstance(longrepr, tuple) else str(longrepr)
