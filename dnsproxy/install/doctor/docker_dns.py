"""For `dnsproxy doctor`: whether Docker gives its containers a DNS server that they ask themselves."""

from __future__ import annotations

import json
import os
from ipaddress import ip_address
from typing import TYPE_CHECKING

from dnsproxy.daemon.resolvconf import default_servers
from dnsproxy.install.doctor.results import warning
from dnsproxy.install.engines import HIDES_IPV6_SERVERS, docker_daemon, docker_version, servers_for_containers
from dnsproxy.sources import inputs
from dnsproxy.sources.docker import networks
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from dnsproxy.config import Config
    from dnsproxy.errors import Finding

_FROM_HOST = "Docker sends the queries of containers from the host, so the host's policy applies to them"


def problems(settings: Config, *, host_is_judged: bool) -> Iterator[Finding]:
    """Yield a warning for each problem. `host_is_judged`: a policy decides about the names of this host."""
    docker = docker_daemon()
    # Inside a container, dockerd's file cannot be seen.
    if docker is None or os.environ.get("DNSPROXY_IMAGE"):
        return
    if settings.docker is None:
        # Without a process, only docker.socket listens, and a request would make systemd start the engine.
        version = docker_version() if host_is_judged and not docker.is_guessed else 0
        if version and networks.asks_from_host(version, docker.dns, networks.survey()):
            use = "host" if settings.firewall.host else "sets"
            fix = f"run `dnsproxy init {use}` again, and take the steps that it prints for Docker"
            yield warning(_FROM_HOST, fix)
        return
    version = docker_version(settings.docker.host)
    if not version:  # It is Podman, or the daemon reports that the engine does not answer.
        return
    if docker.is_guessed:
        yield warning(
            f"cannot find the process of dockerd, so it may read another file than {docker.settings}",
            "run this as root, or compare `docker.dns` with `dns` in the file that dockerd reads",
        )
        return
    repeated = [str(ip_address(server)) for server in settings.docker.dns]
    if set(repeated) != set(docker.dns) and (repeated or docker.containers_ask_themselves):
        actual = json.dumps(docker.dns)
        yield warning(
            f"`docker.dns` is {json.dumps(repeated)}, but Docker's `dns` is {actual}",
            f"set `docker.dns: {actual}` in the settings"
            if docker.dns
            else _advice(docker.settings, repeated),
        )
    elif host_is_judged and networks.asks_from_host(version, docker.dns, networks.survey()):
        yield warning(_FROM_HOST, _advice(docker.settings, _real_servers(settings, version)))
    elif docker.dns and docker.is_stale:
        yield warning(*docker.about_restart())
    of_ipv4 = [server for server in docker.dns if ip_address(server).version == 4]
    if version < HIDES_IPV6_SERVERS and of_ipv4 and len(of_ipv4) < len(docker.dns):
        problem = (
            f"Docker {version} lets containers ask the IPv6 servers in `dns` directly, so on a network with "
            "IPv6, those with musl (Alpine) often cannot resolve each other"
        )
        yield warning(problem, _advice(docker.settings, of_ipv4))


def _real_servers(settings: Config, version: int) -> list[str]:
    """Return those of our servers that containers can ask, or else a word in their place."""
    servers = default_servers(settings, inputs.local_addresses(settings)).servers
    usable = servers_for_containers(
        (server.address for server in servers if server.port == DNS_PORT), version
    )
    return usable or ["SERVER"]


def _advice(file: Path, servers: list[str]) -> str:
    listed = json.dumps(servers)
    return f'set "dns": {listed} in {file} and restart Docker; the settings need `docker.dns: {listed}`'
