"""Callers that wait for a job of the writer."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from dnsproxy.errors import DnsproxyError

if TYPE_CHECKING:
    from collections.abc import (
        Iterator,
    )


class Requests:
    """The requests for a job. One that comes while the job is being done waits for the next time."""

    def __init__(self) -> None:
        self._futures: list[asyncio.Future[None]] = []
        self._is_cancelled = False

    def __bool__(self) -> bool:
        return bool(self._futures)

    def ask(self) -> asyncio.Future[None]:
        """Return a future that ends with the job, or with its error."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self._is_cancelled:
            future.cancel()
        else:
            self._futures.append(future)
        return future

    @contextmanager
    def served(self) -> Iterator[None]:
        """Wrap one run of the job, and give its result to the callers that have asked so far.

        They get a DnsproxyError or an OSError. After any other exception, they wait for the next run.
        """
        futures, self._futures = self._futures, []
        try:
            yield
        except (DnsproxyError, OSError) as error:
            for each in futures:
                if not each.done():
                    each.set_exception(error)
            raise
        except BaseException:
            self._futures += futures
            raise
        for each in futures:
            if not each.done():
                each.set_result(None)

    def fail(self, error: DnsproxyError) -> None:
        """End all requests with an error."""
        with suppress(DnsproxyError), self.served():
            raise error

    def cancel(self) -> None:
        """End all requests, also later ones: the job will not be done any more."""
        self._is_cancelled = True
        for each in self._futures:
            each.cancel()
