"""For `dnsproxy doctor`: whether the systemd units are up to date, and will close the next boot."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from dnsproxy.daemon.firewall import boot
from dnsproxy.install import combining, installed, service, setups
from dnsproxy.install.doctor.results import warning

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.errors import Finding
    from dnsproxy.install.installed import Installation


def problems(installation: Installation) -> Iterator[Finding]:
    """Yield a warning for each problem."""
    init = f"dnsproxy init {_use(installation)}"
    for path in setups.PROXY_UNIT, setups.BOOT_UNIT:
        text = installation.read(path)
        if combining.is_released(text, setups.installed_program()):
            fix = f"run `{init}`, and the steps that it prints"
            yield warning(f"/{path} is from an earlier release", fix)
    yield from _boot_problems(installation)


def _boot_problems(installation: Installation) -> Iterator[Finding]:
    settings = installation.settings
    is_wanted = boot.has_clients(settings)
    if is_wanted and service.show("dnsproxy-boot.service").get("UnitFileState") == "disabled":
        fix = "systemctl enable dnsproxy-boot"
        yield warning("a boot is open, because dnsproxy-boot.service is disabled", fix)
    if is_wanted and not service.finds_nft():
        yield warning("a boot is open, because the program nft is missing", "install the package nftables")
    # While that unit follows the policies, a difference only means that it has not finished yet.
    is_followed = service.is_active(service.show("dnsproxy-save.path"))
    if not is_followed and boot.saved_files() != boot.rule_files(settings):
        fix = "dnsproxy firewall save"
        yield warning(f"the rules in {boot.RULES} do not match the settings and policies", fix)


def _use(installation: Installation) -> str:
    """Return a use that is set up already, so that its `init` adds nothing but the units."""
    settings = installation.settings
    if settings.firewall.inside:
        return "router"
    if settings.docker is not None:
        return "docker"
    if not settings.firewall.host:
        endpoints, _ = installed.load(installation.root, installation.policies())
        for endpoint in endpoints.endpoints:
            if endpoint.units:
                return f"unit {shlex.quote(endpoint.units[0])}"
            if endpoint.users:
                return f"user {shlex.quote(endpoint.users[0].name)}"
    return "host"
