"""The advice for DynDNS, if the user's rules refuse the daemon's connections in spite of their mark."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from dnsproxy.rules.pattern import is_sayable
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.explain.own_rules.report import Report


def explain_denial(state: Daemon, own_rules: Report, urls: Iterable[str]) -> str:
    """Return what lets the daemon reach these URLs, or "" if the user's rules block none of them."""
    if not own_rules.refuses_daemon:
        return ""
    view = state.plan.policy.view(state.endpoints().host)
    for url in urls:
        with suppress(ValueError):  # No connection was tried for a malformed URL.
            name = urlsplit(url).hostname or ""
            if is_sayable(name) and not view.grants(names.from_text(name)).allowing:
                return (
                    f"your firewall rules refuse the connections of dnsproxy to {name}: accept its mark on "
                    f"all ports, with `meta mark {state.settings.upstream.mark} accept`"
                )
    return ""
