"""Finds the cluster IPs and the backends of the Services that policies name."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final, TypeVar

from dnsproxy.kubernetes.agent.selectors import API_SERVICE_KEY
from dnsproxy.rules.compiled import Destination
from dnsproxy.rules.groups import socket_key
from dnsproxy.rules.pattern import Pattern, fits
from dnsproxy.wire import names
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

    from dnsproxy.kubernetes.agent.cluster import Cluster
    from dnsproxy.kubernetes.agent.objects import Backends, NamedPort, Service
    from dnsproxy.kubernetes.agent.selectors import NamedServices
    from dnsproxy.rules.ports import PortRange

MAX_ALIASES: Final = 4  # ExternalName Services in a row; they may form a loop

_K = TypeVar("_K")
_V = TypeVar("_V")


def address_label(address: bytes) -> str:
    """Return the label by which the cluster's DNS names a pod after its address."""
    return to_text(address).replace(".", "-").replace(":", "-")


def _discard(lists: dict[_K, list[_V]], key: _K, value: _V) -> None:
    lists[key].remove(value)
    if not lists[key]:
        del lists[key]


class ServiceIndex:
    """The Services of a cluster by their DNS names, and their EndpointSlices."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._suffix = f".svc.{cluster.settings.domain}."
        self._slices: defaultdict[str, list[Backends]] = defaultdict(list)  # by the key of their Service
        self._keys: defaultdict[bytes, list[str]] = defaultdict(list)  # by cluster IP or backend

    def service_changed(self, old: Service | None, new: Service | None) -> None:
        """Follow a change of a Service."""
        if old is not None:
            for address in old.addresses:
                _discard(self._keys, address, old.key)
        if new is not None:
            for address in new.addresses:
                self._keys[address].append(new.key)

    def slice_changed(self, old: Backends | None, new: Backends | None) -> None:
        """Follow a change of an EndpointSlice."""
        if old is not None:
            _discard(self._slices, old.service, old)
            for address in old.addresses:
                _discard(self._keys, address, old.service)
        if new is not None:
            self._slices[new.service].append(new)
            for address in new.addresses:
                self._keys[address].append(new.service)

    def slices(self, service: Service) -> Collection[Backends]:
        """Return the EndpointSlices of a Service. For the API server, only the one that it writes itself."""
        if service.key == API_SERVICE_KEY:
            return self._cluster.api_servers.objects.values()
        return self._slices.get(service.key, ())

    def members(self, selection: NamedServices) -> tuple[list[bytes], set[str]]:
        """Return the members of a selection, and the keys of the Services whose slices can change them."""
        members: list[bytes] = []
        keys = set()
        for text in selection.patterns:
            for pattern, service in self._resolve(Pattern(text, text), MAX_ALIASES):
                keys.add(service.key)
                # A pattern matches the whole Service, or at most single backends, as `db-0.db.shop.svc` does.
                names_service = pattern.matches(self._wire_name(service))
                if selection.backends:
                    members += self._sockets(service, selection.ports) if names_service else ()
                elif selection.cluster_ips:
                    members += service.addresses if names_service else ()
                else:
                    members += (
                        self._addresses(service) if names_service else self._backends_named(service, pattern)
                    )
        return members, keys

    def named(self, selection: NamedServices) -> Iterator[Service]:
        """Yield the Services whose own names a selection has."""
        for text in selection.patterns:
            for pattern, service in self._resolve(Pattern(text, text), MAX_ALIASES):
                if pattern.matches(self._wire_name(service)):
                    yield service

    def exposed(
        self, service: Service, is_wanted: Callable[[NamedPort], bool], nodes: Collection[bytes]
    ) -> Iterator[bytes]:
        """Yield the sockets on `nodes` and load balancers that lead to the wanted ports of a Service."""
        backend_ports = (port for backends in self.slices(service) for port in backends.ports)
        port_names = {port.name for port in (*service.ports, *backend_ports) if is_wanted(port)}
        for addresses, ports in ((nodes, service.node_ports), (service.external_addresses, service.ports)):
            for port in ports:
                if port.name in port_names:
                    yield from (socket_key(address, port.protocol, port.number) for address in addresses)

    def owner(self, cluster_ip: bytes) -> Service | None:
        """Return the Service that has a cluster IP."""
        return next(
            (service for service in self._having(cluster_ip) if cluster_ip in service.addresses), None
        )

    def _having(self, address: bytes) -> list[Service]:
        """Return the Services that have an address as their cluster IP or as a backend."""
        known = self._cluster.services.objects
        return [known[key] for key in sorted({*self._keys.get(address, ())}) if key in known]

    def front_of(
        self, destination: Destination, is_node: Callable[[bytes], bool]
    ) -> tuple[bytes, Destination] | None:
        """Return the name of a Service that opens a destination, and what a client of that name would use.

        Apart from the API server, only a backend of a Service with a selector counts. Others can be anything.
        """
        address, known = destination.address, self._cluster.services.objects
        if owner := self.owner(address):
            # The name of a Service of hostNetwork pods opens nothing, whereas its cluster IP does.
            first = (backend for backends in self.slices(owner) for backend in backends.addresses[:1])
            is_of_nodes = owner.key != API_SERVICE_KEY and any(map(is_node, first))
            return None if is_of_nodes else (self._wire_name(owner), destination)
        behind = [service for service in self._having(address) if service.selector and not is_node(address)]
        if API_SERVICE_KEY in known:
            behind.append(known[API_SERVICE_KEY])
        for service in behind:
            if front := self._front_for_backend(service, destination):
                return self._wire_name(service), front
        return None

    def _front_for_backend(self, service: Service, backend: Destination) -> Destination | None:
        """Return the address and port of a Service that lead to a backend, or None if none do."""
        slices = [backends for backends in self.slices(service) if backend.address in backends.addresses]
        if not service.addresses:  # clients of a headless Service use the backends' ports
            return backend if slices else None
        port_names = {
            port.name
            for backends in slices
            for port in backends.ports
            if (port.protocol, port.number) == backend.port
        }
        ports = ((port.protocol, port.number) for port in service.ports if port.name in port_names)
        return next((Destination(service.addresses[0], port) for port in ports), None)

    def behind(self, service: Service, front: Destination) -> Iterator[Destination]:
        """Yield the backends to which a port of a cluster IP leads, as far as their slices are watched."""
        port_names = {port.name for port in service.ports if (port.protocol, port.number) == front.port}
        for backends in self.slices(service):
            same_family = [address for address in backends.addresses if len(address) == len(front.address)]
            for port in backends.ports:
                if port.name in port_names:
                    yield from (Destination(address, (port.protocol, port.number)) for address in same_family)

    def _resolve(self, pattern: Pattern, aliases: int) -> Iterator[tuple[Pattern, Service]]:
        """Yield the Services whose name or whose members' names a pattern may match, after aliases."""
        for service in self._candidates(pattern):
            target = service.external_name.removesuffix(".") + "."
            if not service.external_name:
                yield pattern, service
            elif aliases and target.endswith(self._suffix) and pattern.matches(self._wire_name(service)):
                yield from self._resolve(Pattern(target, target), aliases - 1)

    def _candidates(self, pattern: Pattern) -> Iterable[Service]:
        """Return the Services that fit the two labels before `.svc` in a pattern."""
        services = self._cluster.services.objects
        # `**.shop.svc` has no label for the Service's name, and `**.svc` none for the namespace either.
        own_labels = pattern.labels[: 1 - self._suffix.count(".")]
        # A label is a tuple of the pieces between its stars, so the missing ones are filled with `*`.
        name, namespace = ((b"", b""), (b"", b""), *own_labels)[-2:]
        if len(name) == len(namespace) == 1:  # without stars
            service = services.get(f"{namespace[0].decode()}/{name[0].decode()}")
            return [service] if service else []
        return [
            service
            for service in services.values()
            if fits(namespace, service.namespace.encode()) and fits(name, service.name.encode())
        ]

    def _wire_name(self, service: Service, member: str = "") -> bytes:
        return names.from_text(f"{member}{member and '.'}{service.name}.{service.namespace}{self._suffix}")

    def _addresses(self, service: Service) -> Sequence[bytes]:
        """Return the addresses that the name of a Service has."""
        if service.addresses:
            return service.addresses
        return [address for backends in self.slices(service) for address in backends.addresses]

    def _backends_named(self, service: Service, pattern: Pattern) -> Iterator[bytes]:
        """Yield the backends whose own names match. One without a host name is named after its address."""
        for backends in self.slices(service):
            for address in backends.addresses:
                member = backends.hostnames.get(address) or address_label(address)
                if pattern.matches(self._wire_name(service, member)):
                    yield address

    def _sockets(self, service: Service, ports: Sequence[PortRange]) -> Iterator[bytes]:
        """Yield the backends, each with those of its ports that some ports of the Service lead to."""
        chosen = {
            port.name for port in service.ports if any(span.has(port.protocol, port.number) for span in ports)
        }
        for backends in self.slices(service):
            for port in backends.ports:
                if port.name in chosen:
                    yield from (
                        socket_key(address, port.protocol, port.number) for address in backends.addresses
                    )
