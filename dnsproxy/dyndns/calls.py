"""The calls that a record makes to the outside: read a password, find addresses, publish an update.

A call that hangs ends here, and each result is counted for the metrics.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

from dnsproxy.dyndns.domain import Missing
from dnsproxy.dyndns.outcomes import Code, Found, Known, NotManaged, Password, Reply, Unavailable, Why
from dnsproxy.util.histogram import Histogram

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from dnsproxy.dyndns.domain import Domain, PasswordPlace
    from dnsproxy.dyndns.outcomes import Request, Search

CALL_TIMEOUT: Final = 120.0  # seconds; searches and requests have shorter timeouts inside
REQUEST_BOUNDS: Final = (0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)  # seconds, of the histogram


class Detector(Protocol):
    """Finds our public addresses (detect.py)."""

    async def find(self, search: Search) -> Found:
        """Return the result for each family."""


class Publisher(Protocol):
    """Sends one update to the provider (strato.py)."""

    async def publish(self, request: Request) -> Reply:
        """Return the provider's reply, or the failure."""


ReadPassword: TypeAlias = "Callable[[PasswordPlace], Awaitable[Password | Missing]]"
# Takes URLs, and returns a sentence if this host's own policy has refused their names, or else "".
ExplainDenial: TypeAlias = "Callable[[Iterable[str]], str]"


class Calls:
    """The calls of all records. They raise nothing for failures outside.

    `updates` counts replies by (host, code), `checks` searches by (family, result); `seconds` measures
    requests to the provider.
    """

    def __init__(
        self,
        detector: Detector,
        publisher: Publisher,
        read_password: ReadPassword,
        clock: Callable[[], float],
    ) -> None:
        self.updates: Counter[tuple[str, str]] = Counter()
        self.checks: Counter[tuple[str, str]] = Counter()
        self.seconds = Histogram(REQUEST_BOUNDS)
        self._detector = detector
        self._publisher = publisher
        self._read_password = read_password
        self._clock = clock

    async def password(self, domain: Domain) -> Password | Missing:
        """Return the password of a record. One outside the documents is read anew each time."""
        if isinstance(domain.password, Password | Missing):
            return domain.password
        try:
            async with asyncio.timeout(CALL_TIMEOUT):
                return await self._read_password(domain.password)
        except TimeoutError:
            return Missing(f"{domain.password.kind} {domain.password.name}: timed out reading the password")

    async def find(self, domain: Domain, accepted: tuple[bytes, ...]) -> Found:
        """Return the addresses of both families; a fixed address is not searched for.

        One source is enough to confirm an address that the provider has `accepted` already.
        """
        search = domain.search.knowing(accepted)
        found = Found(NotManaged(), NotManaged())
        if search.ipv4 is not None or search.ipv6 is not None:
            found = await self._search(search)
        fixed = {len(each.address): each for each in domain.fixed}
        found = replace(found, ipv4=fixed.get(4, found.ipv4), ipv6=fixed.get(16, found.ipv6))
        for family, finding in (("ipv4", found.ipv4), ("ipv6", found.ipv6)):
            if isinstance(finding, Known):
                self.checks[family, "known"] += 1
            elif isinstance(finding, Unavailable):
                self.checks[family, finding.why.value] += 1
        return found

    async def _search(self, search: Search) -> Found:
        try:
            async with asyncio.timeout(CALL_TIMEOUT):
                return await self._detector.find(search)
        except TimeoutError:
            late = Unavailable(Why.FAILED, f"no source responded within {CALL_TIMEOUT:.0f} s")
            return Found(late if search.ipv4 else NotManaged(), late if search.ipv6 else NotManaged())

    async def publish(self, request: Request) -> Reply:
        """Send one update and return the reply.

        If the publisher breaks, the request may have been sent all the same: the reply is UNKNOWN. The text
        of the exception may quote the request, so only its type is told.
        """
        started = self._clock()
        try:
            async with asyncio.timeout(CALL_TIMEOUT):
                reply = await self._publisher.publish(request)
        except TimeoutError:
            reply = Reply(Code.TIMEOUT, f"no response within {CALL_TIMEOUT:.0f} s")
        except Exception as error:
            reply = Reply(Code.UNKNOWN, f"internal error ({type(error).__name__}): please report it")
        self.seconds.observe(self._clock() - started)
        self.updates[request.hostname, reply.code.value] += 1
        return reply
