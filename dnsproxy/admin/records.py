"""The admin API of `dnsproxy dyndns`: the DynDNS records, their metrics, and health checks."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Never, TypeAlias, cast

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.registry import Collector as Source

from dnsproxy.admin import domains
from dnsproxy.admin.api import HEALTH, OPERATIONS, ReloadedRow, require_reloaded, scrape
from dnsproxy.admin.http import ApiError, Call
from dnsproxy.admin.metrics import of_records
from dnsproxy.admin.server import serve
from dnsproxy.admin.status import ReadyRow

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator
    from contextlib import AbstractAsyncContextManager

    from prometheus_client.metrics_core import Metric

    from dnsproxy.admin.state import State
    from dnsproxy.dyndns.sync import Sync

Reload: TypeAlias = (
    "Callable[[], Awaitable[list[str]]]"  # reads the documents again, and returns their errors
)


@dataclass(frozen=True, slots=True)
class RecordsOnly:
    """The part of a `State` that exists without a proxy."""

    domains: Callable[[], Sync | None]


class RecordsReader(Source):
    """Reads the metrics of the records."""

    def __init__(self, state: RecordsOnly) -> None:
        self._state = state

    def describe(self) -> Iterable[Metric]:
        """Describe nothing, so that registering reads nothing."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Yield every metric with its present value."""
        return of_records(self._state.domains())


def _ready(call: Call) -> ReadyRow:
    """Tell that the process works. A record that is not up to date is a note."""
    return ReadyRow("ok", [], domains.summary(call.state.domains())["problems"])


_HANDLERS: Final = {"/readyz": _ready, "/healthz": _ready, "/metrics": scrape}
RECORDS_HEALTH: Final = tuple(
    replace(operation, handler=_HANDLERS.get(operation.path, operation.handler)) for operation in HEALTH
)


def _no_status(_call: Call) -> Never:
    raise ApiError(404, "this process runs only the DynDNS updater: use `dnsproxy domains`")


RECORDS: Final = (
    *(each for each in OPERATIONS if each.path.startswith("/v1/domains")),
    *(replace(each, handler=_no_status) for each in OPERATIONS if each.path == "/v1/status"),
    *RECORDS_HEALTH,
)


async def _reload(reload: Reload, _call: Call) -> ReloadedRow:
    require_reloaded(await reload())
    return ReloadedRow(reloaded=True, faults=[])


def serve_records(
    sync: Callable[[], Sync | None],
    reload: Reload | None = None,
    **where: Any,  # noqa: ANN401 - as `serve`
) -> AbstractAsyncContextManager[None]:
    """Serve while the block runs; `where` is the same as for `serve`."""
    state = RecordsOnly(sync)
    operations = RECORDS
    if reload is not None:
        handler = partial(_reload, reload)
        operations += tuple(
            replace(each, handler=handler) for each in OPERATIONS if each.path == "/v1/reload"
        )
    registry = CollectorRegistry()
    registry.register(RecordsReader(state))
    ProcessCollector(registry=registry)
    return serve(
        cast("State", state), registry=registry, operations=operations, health=RECORDS_HEALTH, **where
    )
