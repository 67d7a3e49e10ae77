"""The pods of this node, each with its addresses and the links that they are behind.

A pod's labels reach the API before its first packet. Its address comes a second later, and only after its
`postStart` hook. The container runtime notes the address earlier, in the cache of its CNI library. That cache
is no promised interface, so the address from the API counts where the cache has none.

Neither of them lists every link of a pod. So the kernel is asked for the other links in the pod's namespace.
Each veth to this node is governed, and any other way out is reported.
"""

from __future__ import annotations

import json
import time
from contextlib import suppress
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.kubernetes.agent.interfaces import USUAL_INTERFACES, arrives_by, avoiding, pattern_of
from dnsproxy.kubernetes.agent.objects import Pod, packed
from dnsproxy.linux import interfaces, libc, rtnetlink, veths
from dnsproxy.rules.compiled import version_of
from dnsproxy.wire.addresses import from_text, to_text

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from dnsproxy.linux.veths import Veth

_FAR_AWAY: Final = from_text("1.0.0.0"), from_text("2400::")  # to find the default routes; nothing is sent
# Interfaces of plugins that forward with eBPF, past netfilter.
_EBPF: Final = {"cilium_host": "Cilium", "bpfin.cali": "Calico's eBPF data plane"}


class Attachment(NamedTuple):
    """A network of a pod, as the container runtime has noted it. `interfaces` are those on the node."""

    uid: str
    sandbox: str
    addresses: tuple[bytes, ...]
    interfaces: frozenset[str]
    before_boot: bool = False


class Survey(NamedTuple):
    """What the node looks like now. `local_dns` are the addresses of NodeLocal DNSCache.

    `uplinks` are the interfaces by which other machines reach the node, and `bridges` are all its bridges.
    `ways_out` has, for each namespace behind a veth, the links that do not lead to this node.
    """

    links: Sequence[Veth] = ()
    attachments: Sequence[Attachment] = ()
    addresses: frozenset[bytes] = frozenset()
    local_dns: frozenset[bytes] = frozenset()
    ebpf: str = ""  # the name of a network plugin that forwards packets past netfilter
    uplinks: frozenset[str] = frozenset()
    bridges: frozenset[str] = frozenset()
    ways_out: Mapping[int | None, Sequence[rtnetlink.Link]] = MappingProxyType({})


def survey(cache: Path | None) -> Survey:
    """Look at the node; this blocks. The cache is read first, so that each link that it names is seen."""
    attachments = list(read_cache(cache)) if cache else []
    links, own = rtnetlink.links(), rtnetlink.addresses()
    names, uplinks = {link.name: link.number for link in links}, _uplinks(links)
    pod_links = [link for link in veths.scan() if link.name not in uplinks]
    namespaces = {link.namespace for link in pod_links if link.namespace is not None}
    return Survey(
        pod_links,
        attachments,
        frozenset(entry.address for entry in own),
        frozenset(entry.address for entry in own if entry.link == names.get("nodelocaldns")),
        next((plugin for name, plugin in _EBPF.items() if name in names), ""),
        uplinks,
        frozenset(link.name for link in links if link.kind == "bridge"),
        {namespace: veths.other_ways_out(namespace, pod_links) for namespace in namespaces},
    )


def _uplinks(links: Sequence[rtnetlink.Link]) -> frozenset[str]:
    """Return the devices and tunnels, the bridges with such a port, and the links of the default routes.

    The last kind can be a veth, if the node itself is a container.
    """
    devices = [link for link in links if link.kind not in ("veth", "bridge")]
    shared_bridges = {device.bridge for device in devices if device.kind != "dummy"}
    return frozenset(
        (
            *(device.name for device in devices),
            *(link.name for link in links if link.number in shared_bridges),
            *filter(None, map(interfaces.towards, _FAR_AWAY)),
        )
    )


def read_cache(folder: Path) -> Iterator[Attachment]:
    """Yield the attachments in the cache, the oldest first. A file may be half written, or no pod's."""
    found, booted_at = [], time.time() - time.clock_gettime(libc.CLOCK_BOOTTIME)
    for path in folder.glob("*"):
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
            entry = json.loads(path.read_bytes())
            result, status = entry["result"], path.stat()
            on_node = {link["name"] for link in result.get("interfaces", ()) if not link.get("sandbox")}
            attachment = Attachment(
                dict(entry["cniArgs"])["K8S_POD_UID"],
                entry["containerId"],
                packed(ip["address"].partition("/")[0] for ip in result.get("ips", ())),
                frozenset(on_node - {entry["ifName"]}),  # some plugins do not say that eth0 is the pod's
                status.st_mtime < booted_at,
            )
            if entry["ifName"] != "lo":
                found.append((status.st_mtime_ns, attachment))
    return (attachment for _, attachment in sorted(found))


class Placed(NamedTuple):
    """A pod, the link of each of its addresses, and a reason if its packets can go around the firewall."""

    pod: Pod
    links: dict[bytes, Veth]
    bypass: str = ""


class LocalPods:
    """Finds the links of pods. `configured` are the interfaces that the operator has named."""

    def __init__(self, configured: Sequence[str] = ()) -> None:
        # By UID, the links of each pod that only the kernel knows of, and neither the cache nor the API.
        self.further: dict[str, dict[bytes, Veth]] = {}
        self._configured = list(configured)
        # By UID, each pod's count of restarts and the numbers of its links, as of when it last had links.
        self.bound: dict[str, tuple[int, list[int]]] = {}
        self.interfaces: set[str] = set()  # that pods were ever seen behind
        self.former_interfaces: list[str] = []  # the same, from the last process that has seen a pod
        self._linked: dict[str, Pod] = {}  # the pods that had a link in the last call of `place`

    def place(self, listed: Iterable[Pod], node: Survey) -> list[Placed]:
        """Return all pods that run or are about to, also those that have no link yet."""
        current = {pod.uid: pod for pod in listed}
        # The containers of a pod that was deleted by force run on for a moment.
        pods = [pod for pod in (self._linked | current).values() if not pod.finished]
        owners = {
            address: (attachment, link)
            for attachment in node.attachments
            for address, link in _attached(attachment, node)
        }

        # First find the links that the cache or the API tells. Addresses are reused, so the newest pod wins.
        taken = set(owners)
        found = []
        for pod in sorted(pods, key=lambda pod: pod.created, reverse=True):
            uid = _uid_in_cache(pod)
            own = {address: owner for address, owner in owners.items() if owner[0].uid == uid}
            from_cache = {address: link for address, (_, link) in own.items()}
            links = from_cache or self._by_address(pod, node, taken)
            taken.update(links)
            if links:
                self.bound[pod.uid] = pod.restarts, [link.number for link in links.values()]
                self.interfaces.update(map(pattern_of, links.values()))
            if links or pod.uid in current:
                found.append((pod, links, {attachment for attachment, _ in own.values()}))

        # Then add the further links in each pod's namespace. A pod with NET_ADMIN can give these any address,
        # so they get only the addresses that are left, and the oldest pod comes first.
        self.further, placed = {}, []
        for pod, links, attached in reversed(found):
            placed.append(self._with_further_links(pod, links, attached, node, taken))
        self._linked = {pod.uid: pod for pod, links, _ in placed if links}
        self.bound = {pod.uid: self.bound[pod.uid] for pod, _, _ in placed if pod.uid in self.bound}
        return placed[::-1]

    def _with_further_links(
        self, pod: Pod, links: dict[bytes, Veth], attached: set[Attachment], node: Survey, taken: set[bytes]
    ) -> Placed:
        """Return a pod with the other links in its namespace too, and add their addresses to `taken`."""
        every_link = _in_same_namespace(links.values(), node)
        further = self.further[pod.uid] = _unclaimed(every_link, links.values(), taken | node.addresses)
        taken.update(further)
        self.interfaces.update(pattern_of(link) for link in further.values() if not link.master)
        governed = links | further
        bypass = self._bypass(pod, governed, attached, node) or _unknown_way_out(every_link, governed, node)
        return Placed(pod, governed, bypass)

    def managed(self, node: Survey, selected: Iterable[Placed]) -> list[str]:
        """Return the patterns of the interfaces to govern. `selected` are the pods that have a policy."""
        if self._configured:
            return self._configured
        # A further bridge may carry anything, so it is left alone until a pod with a policy is on it.
        bridges = {link.master for entry in selected for link in entry.links.values() if link.master}
        # The first pod after a boot has to be governed before it can show which interfaces the plugin uses.
        likely = dict.fromkeys((*USUAL_INTERFACES, *self.former_interfaces))
        return avoiding(node.uplinks, sorted(self.interfaces | bridges) or likely)

    def _by_address(self, pod: Pod, node: Survey, taken: set[bytes]) -> dict[bytes, Veth]:
        """Return the links that have the addresses from the API.

        A pod gets another link only with a new sandbox, which restarts its containers. Without that, a new
        link with its address is another pod's, and the API is late.
        """
        restarts, numbers = self.bound.get(pod.uid, (-1, []))
        links = [link for link in node.links if link.number in numbers]
        if not links and restarts != pod.restarts:
            links = list(node.links)
        return {
            address: link for link in links for address in link.addresses.intersection(pod.addresses) - taken
        }

    def _bypass(self, pod: Pod, links: dict[bytes, Veth], attached: set[Attachment], node: Survey) -> str:
        """Return why the packets of a pod can go around the firewall, or "" if no reason is known."""
        if node.ebpf:
            return f"{node.ebpf} forwards its packets"
        if pod.addresses and pod.uid not in self.bound:
            return (
                f"no veth interface on this node has its address {to_text(pod.addresses[0])}; it may use "
                "macvlan or ipvlan"
            )
        # Each network that the runtime has attached to the pod must have all its addresses behind our links.
        sandboxes = {attachment.sandbox for attachment in attached}
        if any(
            other.sandbox in sandboxes and not (other.addresses and links.keys() >= {*other.addresses})
            for other in node.attachments
        ):
            return "it has an additional network that is not a veth interface on this node"
        for address, link in links.items():
            if link.master and link.master_kind != "bridge":
                return f"{link.name} is a port of {link.master} ({link.master_kind})"
            if link.master and (sysctl := veths.bridge_filter_off(version_of(address))):
                return f"it reaches its neighbours on {link.master}: load br_netfilter, and set {sysctl}=1"
        return ""


def ungoverned(entry: Placed, managed: Sequence[str], node: Survey) -> str:
    """Return why the `managed` interfaces miss a link of a pod; "" if they have all."""
    for interface in map(arrives_by, entry.links.values()):
        if interfaces.matches(interface, managed):
            continue
        if interface in node.uplinks:
            return (
                f"it shares {interface} with other machines. To enforce policies on that interface, add it "
                "to kubernetes.interfaces and set kubernetes.unknown to allow"
            )
        return f"it is behind {interface}: add that interface to kubernetes.interfaces"
    return ""


def _attached(attachment: Attachment, node: Survey) -> Iterator[tuple[bytes, Veth]]:
    """Yield the addresses of an attachment with their links; none if it is left from before a reboot."""
    # Some plugins name no veth. Then the address finds it, unless another pod may have got that since.
    by_address = attachment.interfaces <= node.bridges | node.uplinks and not attachment.before_boot
    for link in node.links:
        is_named = link.name in attachment.interfaces
        for address in attachment.addresses if is_named or by_address else ():
            if address in link.addresses or (is_named and not link.addresses):  # gVisor takes them away
                yield address, link


def _uid_in_cache(pod: Pod) -> str:
    """Return the UID by which the CNI cache knows a pod."""
    # For a static pod, that is the UID in an annotation, which has no dashes. Any other value is ignored,
    # or a pod could claim the sandbox of an ordinary one by writing that annotation.
    return pod.uid if "-" in pod.sandbox_uid else pod.sandbox_uid


def _in_same_namespace(links: Iterable[Veth], node: Survey) -> list[Veth]:
    """Return all veths of the node that lead to the same namespace as some links."""
    namespaces = {link.namespace for link in links if link.namespace is not None}
    return [link for link in node.links if link.namespace in namespaces]


def _unclaimed(links: Iterable[Veth], known: Collection[Veth], taken: set[bytes]) -> dict[bytes, Veth]:
    """Return the addresses that nobody else has, with their links, of all links but the `known` ones."""
    return {address: link for link in links if link not in known for address in link.addresses - taken}


def _unknown_way_out(every_link: Sequence[Veth], governed: Mapping[bytes, Veth], node: Survey) -> str:
    """Return why packets can leave a pod's namespace without being known as its own; "" if they cannot."""
    for link in every_link:
        for way in node.ways_out.get(link.namespace, ()):
            return f"its interface {way.name} ({way.kind or 'a device'}) does not lead through this node"
        if link not in governed.values():
            return f"it has no address of its own behind {link.name}"
    return ""
