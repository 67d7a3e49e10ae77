"""Keeps the tokens in the settings from the other users of the machine.

The service has a dynamic user, which cannot read a file of mode 600. A credential would not follow a reload.
So the service gets a group. That closes the whole folder, whose mode no editor changes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy import config
from dnsproxy.install import setups

if TYPE_CHECKING:
    from pathlib import Path

_PUBLIC_PATHS: Final = "", "/dns-query"  # of upstream servers; any other path may name an account
_CLOSE: Final = "groupadd -fr dnsproxy-files && chgrp dnsproxy-files /etc/dnsproxy && chmod 750 /etc/dnsproxy"


def protect(setup: setups.Setup, root: Path) -> None:
    """Add a drop-in and a first step to a set-up whose settings have a URL that may hold a token."""
    if setups.SETTINGS not in setup.files:
        return
    settings = config.read(setup.files[setups.SETTINGS], setups.SETTINGS)
    paths = (server.path for _, server in config.upstreams(settings))
    urls = settings.notices.hook_url, settings.dyndns.hook_url, settings.dyndns.heartbeat_url
    # The proxy takes the place of the service for DynDNS alone, and could not read a folder that is closed.
    is_closed = (root / f"{setups.DYNDNS_UNIT}.d/private.conf").exists()
    if is_closed or any(urls) or any(path not in _PUBLIC_PATHS for path in paths):
        unit = setups.DYNDNS_UNIT if setups.DYNDNS_UNIT in setup.files else setups.PROXY_UNIT
        setup.files[f"{unit}.d/private.conf"] = setups.fill("private.conf")
        setup.steps.insert(0, f"{_CLOSE}   # the files may have a token")
