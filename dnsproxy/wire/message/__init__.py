"""Reads and writes DNS messages, with functions on their octets. Read `queries.py` first.

There is no message object. Reading a query this way takes about one microsecond, a library's objects take
sixteen or more, and the octets are forwarded as they are anyway. So every function takes the whole message.
Many also take `end`, the offset behind the question, which `read_query` returns. The question always starts
at octet 12, so a response that repeats it has the same `end`.

Callers take all names from this package, as in `message.read_query`.
"""

from dnsproxy.wire.message.answers import *  # noqa: F403
from dnsproxy.wire.message.caching import *  # noqa: F403
from dnsproxy.wire.message.codes import *  # noqa: F403
from dnsproxy.wire.message.queries import *  # noqa: F403
from dnsproxy.wire.message.replies import *  # noqa: F403
from dnsproxy.wire.message.rewriting import *  # noqa: F403
