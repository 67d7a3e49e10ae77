"""Finds the private addresses of a name that no rule permits.

An entry for a name opens only its public addresses, unless it has `cidrs`. The others go into no set, and the
proxy may strip them from the answer. So they can be missing from the reply to our own query.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dnsproxy.explain.why.inquiry import is_service
from dnsproxy.explain.why.refusals import plain
from dnsproxy.rules.groups import PRIVATE
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.why.inquiry import Inquiry


def unpermitted_addresses(state: Daemon, inquiry: Inquiry) -> list[bytes]:
    """Return the private addresses of the name that no rule permits, unless it has a permitted one."""
    if not inquiry.name or any(state.plan.permits(inquiry.grants, each) for each in inquiry.addresses):
        return []
    if inquiry.endpoint.source == "kubernetes" and not inquiry.grants.grants:
        # Only the entry is missing: in a cluster, it opens a Service or a private address by itself.
        is_private = any(addresses.inside(address, PRIVATE) for address in inquiry.addresses)
        if is_private or is_service(state, inquiry.endpoint, plain(inquiry.name)):
            return []
    return left_out_of_sets(state, inquiry)


def left_out_of_sets(state: Daemon, inquiry: Inquiry) -> list[bytes]:
    """Return the name's addresses that no rule permits. Stripped ones are only in `plan.unlearned`."""
    stripped = [
        address
        for (key, address), (_, name) in state.plan.unlearned.items()
        if key == inquiry.place.key and name == inquiry.name
    ]
    of_other_version = inquiry.reply.of_other_version if inquiry.reply else ()
    known = dict.fromkeys((*inquiry.addresses, *of_other_version, *stripped))
    return [address for address in known if not state.plan.permits(inquiry.grants, address)]
