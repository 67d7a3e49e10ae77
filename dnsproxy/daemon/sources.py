"""The sources that the settings ask for. Each is imported only then."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dnsproxy.config import Config
    from dnsproxy.sources.source import Source


def configured(config: Config) -> list[Source]:
    """Return the sources beside files and the admin API, in the order in which their claims count."""
    sources: list[Source] = []
    if config.kubernetes is not None:
        from dnsproxy.kubernetes.agent.agent import NodeAgent  # noqa: PLC0415
        from dnsproxy.kubernetes.api import credentials  # noqa: PLC0415

        login, server_names = credentials.find(config.kubernetes.kubeconfig), config.policy.server_names
        sources.append(NodeAgent(config.kubernetes, login, server_names=server_names == "check"))
    if config.docker is not None:
        from dnsproxy.sources.docker.source import DockerSource  # noqa: PLC0415

        sources.append(DockerSource(config.docker))
    return sources
