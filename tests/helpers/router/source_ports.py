"""Source ports that no recent connection of the tests has had.

Conntrack remembers a UDP flow for half a minute. The kernel draws ports at random, so now and then a new
socket gets the port of such a flow, and its first packet passes as `established`.
"""

import errno
from itertools import cycle

_PORTS = cycle(range(33_000, 60_000))


def bind_fresh(sock, source=""):
    try:
        sock.bind((source, next(_PORTS)))
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        bind_fresh(sock, source)
