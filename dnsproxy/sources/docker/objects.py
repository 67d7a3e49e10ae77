"""The engine's objects, reduced on arrival. Nothing else is kept: a container's environment has secrets."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from ipaddress import ip_network
from typing import TYPE_CHECKING, Any, Final

from dnsproxy.rules.ports import PROTOCOLS
from dnsproxy.sources.documents import spelling
from dnsproxy.wire.addresses import from_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

DEFAULT_NETWORK: Final = "bridge"
GATEWAY_NETWORK: Final = "docker_gwbridge"  # the way out of overlay networks, and the name of its bridge
NO_IMAGE: Final = "none"  # Podman can run a folder
FOREIGN_MODES: Final = ("slirp4netns", "pasta", "ns:")  # networks that the engine does not manage
_COMPOSE: Final = "com.docker.compose."
_SUBNET_KEYS: Final = (("IPAddress", "IPPrefixLen"), ("GlobalIPv6Address", "GlobalIPv6PrefixLen"))


@dataclass(frozen=True, slots=True)
class Network:
    """A network. `bridge` is the name of its interface, if the user has chosen one."""

    driver: str = "bridge"
    bridge: str = ""
    internal: bool = False
    gateways: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Attachment:
    """A container in one network. `link` is the number of its veth (0: not found), a port of `bridge`."""

    network: str
    addresses: tuple[str, ...]
    gateways: tuple[str, ...] = ()
    aliases: tuple[str, ...] = ()
    link: int = field(default=0, compare=False)
    bridge: str = field(default="", compare=False)
    subnets: tuple[str, ...] = ()
    mac: str = ""


@dataclass(frozen=True, slots=True)
class Container:
    """A container. `started` is the time of its start, and empty unless it runs.

    `inherited` are the keys of the labels that may come from its image. `mode` is `host`, `container:ID`, or
    something else for a network namespace of its own. With `lost_image`, all labels count as inherited,
    because the image was gone when the container was first seen.
    """

    id: str
    name: str
    started: str = ""
    image: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    inherited: frozenset[str] = frozenset()
    mode: str = ""
    dns: tuple[str, ...] = ()
    attachments: tuple[Attachment, ...] = ()
    published: tuple[tuple[int, int], ...] = ()  # protocol and port, inside the container
    extra_hosts: tuple[str, ...] = ()  # each as NAME:ADDRESS
    lost_image: bool = False
    annotations: tuple[str, ...] = ()  # the keys of those that were meant as our labels

    @property
    def is_build_step(self) -> bool:
        """Whether it is a `RUN` of BuildKit, which only its network knows."""
        return not self.image

    @property
    def awaits_address(self) -> bool:
        """Whether it runs in a network of the engine, which has not reported its address yet."""
        has_network = not self.shares_network and not self.mode.startswith(("none", *FOREIGN_MODES))
        return bool(self.started) and has_network and not self.attachments

    @property
    def shares_network(self) -> bool:
        """Whether its packets are those of the host, or of another container."""
        return self.mode == "host" or self.mode.startswith("container:")


@dataclass(slots=True)
class Inventory:
    """All that is known of an engine. `containers` are by ID, and the one that changed last is the last."""

    podman: bool = False
    version: int = 0  # the major one
    boot: str = ""  # the numbers of links count for one boot of the host
    networks: dict[str, Network] = field(default_factory=dict)
    containers: dict[str, Container] = field(default_factory=dict)
    other_veths: frozenset[int] = frozenset()  # ports of bridges for which the engine has no container
    # The keys of each container's inherited labels, by its ID. They outlive a reboot: by then, a rebuild may
    # have removed the image.
    origins: dict[str, frozenset[str]] = field(default_factory=dict)

    def addresses(self) -> set[bytes]:
        """Return the packed addresses of all containers."""
        attachments = (port for container in self.containers.values() for port in container.attachments)
        return {from_text(address) for port in attachments for address in port.addresses}

    def after_reboot(self, boot: str) -> Inventory:
        """Return what is still true in another boot of the host."""
        origins = {key: known.inherited for key, known in self.containers.items() if not known.lost_image}
        return Inventory(self.podman, self.version, boot, self.networks, origins=self.origins | origins)


def read_version(reply: Mapping[str, Any]) -> tuple[bool, int]:
    """Reduce `/version` to whether the engine is Podman, and its major version."""
    major = re.match(r"\d+", reply["Version"])
    is_podman = any("Podman" in part["Name"] for part in reply.get("Components") or ())
    return is_podman, int(major[0]) if major else 0


def read_network(reply: Mapping[str, Any]) -> Network:
    """Reduce an entry of `/networks`."""
    bridge = (reply.get("Options") or {}).get("com.docker.network.bridge.name", "")
    pools = (reply.get("IPAM") or {}).get("Config") or ()
    gateways = tuple(gateway for pool in pools for gateway in _addresses(pool, "Gateway"))
    return Network(reply["Driver"], bridge, bool(reply.get("Internal")), gateways)


def read_container(reply: Mapping[str, Any]) -> Container:
    """Reduce `/containers/ID/json`."""
    state, settings = reply["State"], reply["HostConfig"]
    runs = bool(state.get("Pid"))  # `Running` is true between two restarts, and false in Podman's pause
    return Container(
        reply["Id"],
        reply["Name"].removeprefix("/"),
        started=state["StartedAt"] if runs else "",
        image=reply["Image"] or NO_IMAGE,
        labels=reply["Config"].get("Labels") or {},
        mode=settings.get("NetworkMode") or "",
        dns=tuple(settings.get("Dns") or ()),
        attachments=tuple(read_attachments(reply)) if runs else (),
        extra_hosts=tuple(settings.get("ExtraHosts") or ()),
        published=tuple(sorted(_published(reply))) if runs else (),
        annotations=_misplaced_annotations(reply),
    )


def _misplaced_annotations(reply: Mapping[str, Any]) -> tuple[str, ...]:
    keys = reply["HostConfig"].get("Annotations") or ()
    return tuple(sorted(filter(spelling.of_container_annotation, keys)))


def _published(reply: Mapping[str, Any]) -> Iterator[tuple[int, int]]:
    for text, bindings in ((reply.get("NetworkSettings") or {}).get("Ports") or {}).items():
        if bindings:  # a port that the image only exposes has none
            port, _, protocol = text.partition("/")
            yield PROTOCOLS[protocol.upper() or "TCP"], int(port)


def read_attachments(reply: Mapping[str, Any]) -> Iterator[Attachment]:
    """Yield the networks in which a container has an address; also for an entry of `/containers/json`."""
    for name, entry in sorted(((reply.get("NetworkSettings") or {}).get("Networks") or {}).items()):
        if addresses := _addresses(entry, "IPAddress", "GlobalIPv6Address"):
            gateways = _addresses(entry, "Gateway", "IPv6Gateway")
            subnets = tuple(
                str(ip_network(f"{entry[address]}/{entry[length]}", strict=False))
                for address, length in _SUBNET_KEYS
                if entry.get(address) and entry.get(length)
            )
            aliases = tuple(entry.get("Aliases") or ())
            yield Attachment(name, addresses, gateways, aliases, subnets=subnets, mac=_mac(entry))


def read_build_steps(reply: Mapping[str, Any]) -> Iterator[Container]:
    """Yield the members of `/networks/bridge` with an ID of BuildKit. That of a container has 64 digits."""
    for key, entry in sorted((reply.get("Containers") or {}).items()):
        if re.fullmatch("[0-9a-z]{25}", key):
            addresses = _addresses(entry, "IPv4Address", "IPv6Address")
            attachment = Attachment(DEFAULT_NETWORK, addresses, mac=_mac(entry))
            yield Container(key, f"buildkit-{key[:12]}", started="unknown", attachments=(attachment,))


def read_gateway_attachment(reply: Mapping[str, Any], container_id: str) -> Attachment | None:
    """Return a container's place in `/networks/docker_gwbridge`. Its own description leaves that out."""
    entry = (reply.get("Containers") or {}).get(container_id) or {}
    addresses = _addresses(entry, "IPv4Address", "IPv6Address")
    if not addresses:
        return None
    return Attachment(GATEWAY_NETWORK, addresses, read_network(reply).gateways, mac=_mac(entry))


def _mac(entry: Mapping[str, Any]) -> str:
    return entry.get("MacAddress") or ""


def _addresses(entry: Mapping[str, Any], *keys: str) -> tuple[str, ...]:
    return tuple(entry[key].partition("/")[0] for key in keys if entry.get(key))


def inherited_keys(labels: Mapping[str, str], of_image: Mapping[str, str]) -> frozenset[str]:
    """Return the keys of the labels that a container may have from its image. The engine does not say."""
    equal = frozenset(key for key, value in labels.items() if of_image.get(key) == value)
    if f"{_COMPOSE}config-hash" in labels.keys() - equal:
        # Compose made this container, and always sets these. It also writes them into images that it builds.
        return equal - {f"{_COMPOSE}{key}" for key in ("project", "service", "version")}
    return equal
