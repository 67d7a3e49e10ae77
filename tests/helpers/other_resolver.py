"""Hides the machine's own resolver from dnsproxy, where the tests cannot have a network namespace.

dnsproxy looks at the sockets on port 53 to see whether resolv.conf leads to a server. No test binds that port
outside a namespace, so all such sockets belong to the machine.
"""

import os

from dnsproxy.linux import sockets

_VARIABLE = "TESTS_SHARE_THE_NETWORK"
_all_sockets = sockets._listed


def hide():
    """Hide it in this process, and in each `Program` that it starts."""
    os.environ[_VARIABLE] = "1"
    sockets._listed = _sockets_on_other_ports


def hide_if_the_tests_do():
    if _VARIABLE in os.environ:
        hide()


def _sockets_on_other_ports(protocol):
    for entry in _all_sockets(protocol):
        _address, port = entry.local
        if port != 53:
            yield entry
