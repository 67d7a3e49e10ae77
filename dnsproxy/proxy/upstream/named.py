"""The servers that queries were sent to, beside the configured ones. Each has sockets while it is in use."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dnsproxy.proxy.upstream.servers import Server, wants_random_case
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

PER_ENDPOINT: Final = 16  # servers that one endpoint can keep in use
MOST: Final = 256  # the same for all endpoints together
OBSERVED: Final = 64  # the same for an endpoint in audit mode, which may be a resolver
RESERVED: Final = 64  # of MOST, which endpoints in audit mode leave to the others
REPLACEABLE: Final = 1.0  # seconds without a question after which such an endpoint's server makes room
IDLE: Final = 60.0  # seconds without a question until a server's sockets are closed


@dataclass(slots=True)
class _Use:
    server: Server
    endpoint: str | None  # whose limit it counts for; None: the operator chose it
    last: float


class NamedServers:
    """The servers in use, by packed address. The transport sets `connect` and `disconnect`."""

    def __init__(self, random_case: Mapping[str, bool] | None = None) -> None:
        self.connect: Callable[[Server], None] = lambda _: None
        self.disconnect: Callable[[Server], None] = lambda _: None
        self._random_case = random_case or {}
        self._uses: dict[bytes, _Use] = {}
        self._counts: Counter[str | None] = Counter()

    def __iter__(self) -> Iterator[Server]:
        return (use.server for use in self._uses.values())

    def get(
        self, address: bytes, endpoint: str | None, now: float, *, observed: bool = False
    ) -> Server | None:
        """Return the server at an address; None if it would be one too many for `endpoint`.

        `endpoint` is None for a server that the operator has chosen, to which no limit applies. `observed`
        means that the endpoint may ask one server after another, as a resolver in audit mode does.
        """
        use = self._uses.get(address)
        if use is None:
            if endpoint is not None and not self._make_room(endpoint, now, observed=observed):
                return None
            text = to_text(address)
            server = Server(text, random_case=wants_random_case(text, self._random_case))
            use = self._uses[address] = _Use(server, endpoint, now)
            self._counts[endpoint] += 1
            self.connect(server)
        use.last = now
        return use.server

    def _make_room(self, endpoint: str, now: float, *, observed: bool) -> bool:
        """Tell whether an endpoint can have one more server. If it is `observed`, its oldest one may go."""
        limit, limit_of_all = (OBSERVED, MOST - RESERVED) if observed else (PER_ENDPOINT, MOST)
        if len(self._uses) >= limit_of_all:
            limit = 1  # An endpoint's first server is always admitted, so that others cannot lock it out.
        if self._counts[endpoint] < limit:
            return True
        if not observed:
            return False
        last, oldest = min((use.last, key) for key, use in self._uses.items() if use.endpoint == endpoint)
        if now - last < REPLACEABLE:
            return False
        self._remove(oldest)
        return True

    def expire(self, now: float) -> None:
        """Disconnect the servers that nobody has asked for a while."""
        for address in [address for address, use in self._uses.items() if now - use.last >= IDLE]:
            self._remove(address)

    def _remove(self, address: bytes) -> None:
        use = self._uses.pop(address)
        self._counts -= Counter([use.endpoint])
        self.disconnect(use.server)
