"""Actions: the bytes to send, and where to. Code without sockets returns them, and a transport sends.

The *sink* of an action is the socket that sends it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Protocol, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterable


class Sink(Protocol):
    """Takes messages and sends them: a listener, a client's connection, an upstream socket.

    `send` never blocks and never raises; it may queue and flush at the end of the loop's turn.
    """

    def send(self, wire: bytes, peer: Any) -> None:  # noqa: ANN401 - the sink alone knows its peers
        """Take one message for `peer`."""


Action: TypeAlias = tuple[Sink, bytes, Any]  # give these bytes to this sink, for this peer of it


class Each:
    """A sink for several actions at once."""

    def send(self, wire: bytes, peer: Iterable[Action]) -> None:
        """Carry out the actions."""
        del wire
        for sink, each, to in peer:
            sink.send(each, to)


EACH: Final = Each()
LATER: Final[Action] = (EACH, b"", ())  # nothing now
