"""From the inventory of an engine to endpoints and policies."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.errors import Problem
from dnsproxy.rules.containers import NAME, POLICY, SOURCE
from dnsproxy.rules.endpoints import MAX_ENDPOINT_NAME, Endpoint, ManagedInterface
from dnsproxy.rules.groups import Group
from dnsproxy.sources.docker import hosts, labels, networks
from dnsproxy.sources.source import Contribution
from dnsproxy.wire.addresses import from_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.config import DockerSection
    from dnsproxy.rules.endpoints import Caveat
    from dnsproxy.rules.groups import Members
    from dnsproxy.sources.docker.labels import LabelPolicy, PolicyLabels
    from dnsproxy.sources.docker.networks import Host
    from dnsproxy.sources.docker.objects import Container, Inventory


class _Resolution(NamedTuple):
    """How a container finds addresses. See the same fields of Endpoint."""

    neighbour_servers: tuple[bytes, ...]
    relays: tuple[bytes, ...]
    fixed_names: dict[bytes, bytes]


class Translator:
    """Makes contributions. Unchanged endpoints and policies keep their objects, and so their rules."""

    def __init__(self, settings: DockerSection) -> None:
        self._settings = settings
        self._policies: dict[PolicyLabels, LabelPolicy] = {}
        self._endpoints: dict[str, tuple[object, Endpoint]] = {}  # by ID, with what each was made of
        # It is virtual because DNAT leads from a port of the host to a container that publishes it.
        self._host = Group("docker-host", "the addresses of this host", virtual=True)

    def contribution(self, inventory: Inventory, here: Host) -> Contribution:
        """Return what an inventory means on this host."""
        containers = sorted(_without_stale_claims(inventory, here), key=lambda container: container.name)
        policies: dict[PolicyLabels, LabelPolicy] = {}
        endpoints, errors = {}, []
        for container in containers:
            policy = None
            if ours := labels.policy_labels(container):
                policy = policies[ours] = (
                    policies.get(ours) or self._policies.get(ours) or labels.policy_of(ours, self._host)
                )
                errors += [Problem(f"{SOURCE}/{container.name}", 0, 0, "", error) for error in policy.errors]
            elif not container.started:  # A stopped container stays an endpoint only if it has our labels.
                continue
            errors += [
                Problem(f"{SOURCE}/{container.name}", 0, 0, "", error) for error in labels.misspelt(container)
            ]
            # The caveat needs the original container, which still has the networks that we cannot filter.
            caveat = networks.caveat(inventory.containers[container.id], inventory, here, self._settings.dns)
            places = [(port.addresses, port.link, port.mac) for port in container.attachments]
            resolution = self._resolution(container, inventory, here)
            inputs = (
                container.name,
                container.inherited,
                places,
                container.published,
                policy,
                caveat,
                resolution,
            )
            known = self._endpoints.get(container.id)
            if known is None or known[0] != inputs:
                known = inputs, _endpoint(container, policy, caveat, resolution)
            endpoints[container.id] = known
        self._policies, self._endpoints = policies, endpoints

        bridges = dict.fromkeys((*networks.bridges(inventory, here), *self._settings.interfaces))
        gateways = {
            text for container in containers for port in container.attachments for text in port.gateways
        }
        hold = self._settings.unknown == "hold"
        return Contribution(
            tuple(endpoint for _, endpoint in endpoints.values()),
            tuple(policies[key].statement for key in sorted(policies)),
            # Podman's DNS server listens at the gateway of each network.
            dns_servers=frozenset(map(from_text, gateways if inventory.podman else ())),
            peers=self._peers(policies.values(), here),
            hosts=networks.podman_hosts(containers) if inventory.podman else {},
            interfaces=tuple(
                ManagedInterface(name, hold, others=networks.other_ports(name, inventory, here))
                for name in bridges
            ),
            errors=tuple(errors),
        )

    def _resolution(self, container: Container, inventory: Inventory, here: Host) -> _Resolution:
        gateways = [text for attachment in container.attachments for text in attachment.gateways]
        return _Resolution(
            networks.neighbour_servers(container, here, self._settings.dns),
            tuple(map(from_text, gateways)) if inventory.podman else (),
            hosts.addresses(container, inventory),
        )

    def _peers(self, policies: Iterable[LabelPolicy], here: Host) -> dict[Group, Members]:
        """Return the group of this host's addresses, if a label names the host."""
        opened = (
            access for policy in policies for access in policy.statement.opened + policy.statement.checked
        )
        if not any(self._host in access.peers.groups for access in opened):
            return {}
        if self._host.members != frozenset(here.addresses):
            self._host.members = frozenset(here.addresses)
        return {self._host: self._host.members}


def _without_stale_claims(inventory: Inventory, here: Host) -> Iterator[Container]:
    """Yield the containers with unique names, and with the addresses that they still have on our bridges.

    The news of a container's end may come after that of its successor, or never. Its link goes at once.
    """
    names: set[str] = set()
    addresses: set[str] = set()
    for container in reversed(inventory.containers.values()):  # The latest one wins a name or an address.
        attachments = tuple(
            attachment
            for attachment in container.attachments
            if not container.shares_network
            and networks.is_routed(attachment, inventory, here)
            and (not attachment.link or attachment.link in here.interfaces)
            and addresses.isdisjoint(attachment.addresses)
        )
        name = container.name
        if name in names or len(name) > MAX_ENDPOINT_NAME:
            name = f"{name[: MAX_ENDPOINT_NAME - 13]}_{container.id[:12]}"  # with the engine's short ID
        names.add(name)
        addresses.update(address for attachment in attachments for address in attachment.addresses)
        unchanged = (name, attachments) == (container.name, container.attachments)
        yield container if unchanged else replace(container, name=name, attachments=attachments)


def _endpoint(
    container: Container, policy: LabelPolicy | None, caveat: Caveat | None, resolution: _Resolution
) -> Endpoint:
    # Only we may set NAME and POLICY, or a container could choose another one's policy. That includes keys
    # with a prefix, because a selector takes `any:dnsproxy.name` for `dnsproxy.name`.
    given = {
        key: value for key, value in container.labels.items() if key.rpartition(":")[2] not in (NAME, POLICY)
    }
    inherited = {key: given.pop(key) for key in container.inherited.intersection(given)}
    links = tuple(attachment.link for attachment in container.attachments)
    macs = (attachment.mac for attachment in container.attachments if attachment.mac)
    return Endpoint(
        SOURCE,
        container.name,
        given | {NAME: container.name} | ({POLICY: policy.name} if policy else {}),
        tuple(
            ip_network(address) for attachment in container.attachments for address in attachment.addresses
        ),
        source=SOURCE,
        managed=True,
        links=links if all(links) else (),  # If one veth is unknown, no address is bound to a link.
        inherited=inherited,
        caveat=caveat,
        published=container.published,
        container_id=container.id,
        interface_macs=tuple(bytes.fromhex(mac.replace(":", "")) for mac in macs),
        **resolution._asdict(),
    )
