"""Finds the entries with `/TLS` or `/HTTP` that a sidecar can neither check nor open."""

from __future__ import annotations

import os
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem
from dnsproxy.rules.grants import has_user_set
from dnsproxy.rules.listed import parts

if TYPE_CHECKING:
    from dnsproxy.config import Config
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.policy import Policy

_MESSAGE: Final = (
    "a sidecar cannot check server names, so this entry would open nothing: write /TCP in place of /TLS "
    "or /HTTP, which also opens the other sites on these addresses"
)


def uncheckable(config: Config, host: Endpoint, policy: Policy) -> list[Problem]:
    """Return an error for each such entry of the host, if we run as a sidecar.

    Elsewhere these entries get only a note, since a daemon that just filters names can use them.
    """
    if not is_sidecar(config):
        return []
    grants = (grant for statement in policy.selecting(host) for _, grant in parts(statement.grants))
    # An entry that names a set of the user's would open too much instead, which set_limits.py reports.
    rules = dict.fromkeys(grant.rule for grant in grants if grant.check and not has_user_set(grant.sets))
    return [Problem(rule.file, rule.line, rule.column, rule.path, _MESSAGE) for rule in rules]


def is_sidecar(config: Config) -> bool:
    """Tell whether we run in our image without our own firewall, and answer no other machine."""
    is_local = all(ip_address(listener.address).is_loopback for listener in config.listen)
    return is_local and not config.firewall.governs and bool(os.environ.get("DNSPROXY_IMAGE"))
