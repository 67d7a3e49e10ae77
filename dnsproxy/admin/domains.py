"""The DynDNS records as objects, for `/v1/domains`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.dyndns.domain import Domain
    from dnsproxy.dyndns.status import DomainStatus
    from dnsproxy.dyndns.sync import Sync

EVENTS_SHOWN: Final = 20  # with one record


def rows(sync: Sync | None) -> Iterator[dict[str, Any]]:
    """Yield each record as its document with the status."""
    for view, shown in sync.views() if sync is not None else ():
        yield _document(view.domain, shown)


def row(sync: Sync | None, name: str) -> dict[str, Any] | None:
    """Return one record with its last events, by its host name, its own name, or NAMESPACE/NAME."""
    for view, shown in sync.views() if sync is not None else ():
        domain = view.domain
        if domain.is_called(name):
            found = [event.row() for event in sync.events if event.object == domain.title] if sync else []
            return _document(domain, shown) | {"events": found[-EVENTS_SHOWN:]}
    return None


def _document(domain: Domain, shown: DomainStatus) -> dict[str, Any]:
    from dnsproxy.dyndns import status  # noqa: PLC0415 - a daemon without records does not load DynDNS

    return status.document(domain, shown)


def summary(sync: Sync | None) -> dict[str, Any]:
    """Return the number of records, and a sentence for each that is not up to date."""
    return {"records": sum(1 for _ in rows(sync)), "problems": sync.problems() if sync is not None else []}
