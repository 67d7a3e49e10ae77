"""The files and next steps for each use: a router, a host, containers, DynDNS."""

from __future__ import annotations

import json
import shlex
from dataclasses import dataclass, field
from importlib import resources
from ipaddress import ip_address
from string import Template
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import DnsproxyError
from dnsproxy.wire.addresses import RESOLVED_STUBS, from_text

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.install.machine import Machine

SETTINGS: Final = "etc/dnsproxy/dnsproxy.yaml"
POLICIES: Final = "etc/dnsproxy/policies.d"
PASSWORD: Final = "etc/dnsproxy/dyndns-password"
UNITS: Final = "etc/systemd/system"
PROGRAM: Final = "/opt/dnsproxy/bin/dnsproxy"  # as the packaged units have it
ASIDE: Final = "127.0.0.1:337"  # beside the daemon's other ports; the firewall brings the queries there


class ChoiceError(DnsproxyError):
    """The machine leaves a question open, which an option has to answer."""

    exit_code = 2


@dataclass
class Setup:
    """Texts by their path below the root, what they assume, and the commands that come next."""

    files: dict[str, str]
    steps: list[str]
    notes: list[str] = field(default_factory=list)
    serves_dns: bool = True


def router(machine: Machine, program: Sequence[str], inside: Sequence[str], upstream: Sequence[str]) -> Setup:
    """Restrict single devices behind this machine, and leave the others free."""
    known = ", ".join(machine.addresses) or "none"
    if not inside and len(inside := machine.lans()) != 1:
        raise ChoiceError(f"which interface has the clients? Name it with --inside; there are: {known}")
    if unknown := [name for name in inside if name not in machine.addresses]:
        raise ChoiceError(f"--inside: there is no interface {unknown[0]!r}; there are: {known}")
    addresses = [address for name in dict.fromkeys(inside) for address in machine.addresses[name]]
    taken = list(filter(machine.serves_dns, addresses))
    listen = [f"{address}:53" for address in addresses if address not in taken] or [ASIDE]
    # The server that the clients use today knows their local names and block lists.
    upstream = upstream or taken[:1]
    setup = _proxy("router", machine, program, listen, upstream, inside=json.dumps(list(inside)))
    setup.notes.insert(0, f"the clients are behind {', '.join(inside)}")
    setup.steps += [
        "dnsproxy ui   # make an endpoint for a device there, then use the device for a while",
        "dnsproxy learn NAME --apply",
    ]
    return setup


def host(machine: Machine, program: Sequence[str], upstream: Sequence[str]) -> Setup:
    """Restrict the programs of this machine."""
    own = {address for addresses in machine.addresses.values() for address in addresses}
    for server in () if upstream else machine.resolvers:
        if (server in own or ip_address(server).is_loopback) and from_text(server) not in RESOLVED_STUBS:
            raise ChoiceError(
                f"/etc/resolv.conf names {server}, a resolver on this host, whose queries would loop through "
                "the proxy: name the server behind it with --upstream"
            )
    setup = _proxy("host", machine, program, [_loopback(machine)], upstream)
    setup.steps.append("dnsproxy learn host --apply   # after the machine has done its usual work")
    return setup


def docker(machine: Machine, program: Sequence[str], upstream: Sequence[str]) -> Setup:
    """Restrict containers by their labels."""
    if machine.engine_group is None:
        raise ChoiceError("there is no socket of Docker or Podman: start the engine first")
    setup = _proxy("docker", machine, program, [_loopback(machine)], upstream)
    setup.files[f"{UNITS}/dnsproxy.service.d/engine.conf"] = _fill("engine.conf", group=machine.engine_group)
    setup.notes.append("the service joins the group of the engine's socket, which is as powerful as root")
    setup.steps += [
        "docker run --name job --dns 192.0.2.53 --label audit-egress=true IMAGE",
        "dnsproxy learn docker/job   # while it runs",
    ]
    return setup


def dyndns(program: Sequence[str], fqdn: str | None) -> Setup:
    """Keep a DynDNS record, without the proxy. Without a name, the record is an example and switched off."""
    record = {"fqdn": json.dumps(fqdn or "www.example.de"), "enabled": json.dumps(bool(fqdn))}
    files = {
        SETTINGS: _text("dyndns.yaml"),
        f"{POLICIES}/domain.yaml": _fill("domain.yaml", **record),
        PASSWORD: "",
        f"{UNITS}/dnsproxy-dyndns.service": _unit("dnsproxy-dyndns.service", program),
        f"{UNITS}/dnsproxy-dyndns.service.d/password.conf": _text("password.conf"),
    }
    steps = [
        *([] if fqdn else [f"editor /{POLICIES}/domain.yaml   # set fqdn and enabled"]),
        f"editor /{PASSWORD}   # the DynDNS password alone",
        "systemctl enable --now dnsproxy-dyndns",
        "dnsproxy domains list",
    ]
    return Setup(files, steps, serves_dns=False)


def _proxy(
    use: str,
    machine: Machine,
    program: Sequence[str],
    listen: list[str],
    upstream: Sequence[str],
    **values: str,
) -> Setup:
    servers = upstream or [server for server in machine.resolvers if f"{server}:53" not in listen]
    if not servers:
        raise ChoiceError("/etc/resolv.conf names no DNS server to ask: name one with --upstream")
    shared = _fill("proxy.yaml", listen=json.dumps(listen), servers=json.dumps(list(upstream)))
    files = {
        SETTINGS: shared + _fill(f"{use}.yaml", **values),
        f"{POLICIES}/audit.yaml": _text(f"{use}-policy.yaml"),
        **{f"{UNITS}/{name}": _unit(name, program) for name in ("dnsproxy.service", "dnsproxy-boot.service")},
    }
    notes = [
        f"the proxy listens on {', '.join(listen)}",
        f"it asks {', '.join(upstream) or 'the DNS servers of this machine'}",
    ]
    return Setup(files, ["dnsproxy check", "systemctl enable --now dnsproxy", "dnsproxy status"], notes)


def _loopback(machine: Machine) -> str:
    return ASIDE if machine.serves_dns("127.0.0.1") else "127.0.0.1:53"


def _unit(name: str, program: Sequence[str]) -> str:
    return _text(name).replace(PROGRAM, shlex.join(program).replace("%", "%%"))


def _fill(name: str, **values: object) -> str:
    return Template(_text(name)).substitute(values)


def _text(name: str) -> str:
    return (resources.files("dnsproxy.install") / "files" / name).read_text(encoding="utf-8")
