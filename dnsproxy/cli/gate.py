"""`dnsproxy gate`: the command of dnsproxy-gate@.service, which restricted services wait for."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import click

from dnsproxy.cli import client, options
from dnsproxy.errors import DnsproxyError, KernelError
from dnsproxy.linux import cgroups
from dnsproxy.rules.units import gate_name, key_of_instance, slice_name, slice_path

if TYPE_CHECKING:
    from pathlib import Path


@click.command(hidden=True)
@click.argument("name")
@options.config
def gate(name: str, config: Path) -> None:
    """Return when the kernel's rules have the slice of an endpoint.

    NAME is the instance name of the gate's unit. If no daemon takes the slice, and a policy is enforced for
    the endpoint or the files cannot be read, the slice is closed until the daemon does.
    """
    key = key_of_instance(name)
    if reason := cgroups.unsupported():
        raise KernelError(reason)
    number = cgroups.number(slice_path(key))
    if not number:
        raise DnsproxyError(f"{slice_name(key)} does not exist: run this through {gate_name(key)}")

    with suppress(DnsproxyError):
        taken = client.connect(None, config).post("/v1/endpoints", *key.split("/", 1), "gate")
        if taken["cgroup"] == number:
            print(f"the daemon's rules have the slice of {key}")
            return
    from dnsproxy.daemon.firewall.gate import without_daemon

    print(without_daemon(key, number, config))
