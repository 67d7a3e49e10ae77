"""The source for a Kubernetes node.

    cluster.py  watches ──> policies.py, reader.py   those that select a pod here ─┐
                        ├─> peers.py                 the members of their groups  ─┼─> Contribution
    node.py     links   ──┴─> pods as endpoints                                   ─┘

Events only mark what has changed. One task works out a contribution from that, and publishes it. It publishes
nothing until the lists that are always needed have arrived. interim.py covers the wait for the others.

A *group* is the set of addresses behind a selector of a policy. The *draft* is the next contribution, still
without the members of its groups.
"""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import structlog

from dnsproxy.errors import DnsproxyError, Problem
from dnsproxy.kubernetes.agent import node, snapshot
from dnsproxy.kubernetes.agent.cluster import Cluster
from dnsproxy.kubernetes.agent.conditions import Conditions
from dnsproxy.kubernetes.agent.first_lookups import FirstLookups
from dnsproxy.kubernetes.agent.free_namespaces import FreeNamespaces
from dnsproxy.kubernetes.agent.guard_events import GuardEvents
from dnsproxy.kubernetes.agent.interim import Assignment, while_waiting
from dnsproxy.kubernetes.agent.network_policies import NetworkPolicies
from dnsproxy.kubernetes.agent.node import LocalPods, Placed, Survey
from dnsproxy.kubernetes.agent.objects import Pod, packed
from dnsproxy.kubernetes.agent.outages import DnsOutages
from dnsproxy.kubernetes.agent.peers import Groups, Resolver
from dnsproxy.kubernetes.agent.policies import SOURCE, Policy, groups_of
from dnsproxy.kubernetes.agent.references import CheckedPolicies
from dnsproxy.kubernetes.agent.reports import HostNetworkReporter, Reporter, SearchList
from dnsproxy.kubernetes.api.client import ApiError, Client
from dnsproxy.kubernetes.api.events import Recorder
from dnsproxy.kubernetes.chart import cni_gate
from dnsproxy.linux import ipvs, veths
from dnsproxy.rules.compiled import Destination
from dnsproxy.rules.endpoints import HOST_KEY, MAX_ENDPOINT_NAME, Endpoint, ManagedInterface
from dnsproxy.sources.source import Contribution, DaemonServices, PluginRefusal, Publish, memo_key
from dnsproxy.util.waiting import first
from dnsproxy.wire.addresses import DNS_PORT, to_text

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping

    from dnsproxy.config import KubernetesSection
    from dnsproxy.kubernetes.api.credentials import Credentials
    from dnsproxy.kubernetes.api.watch import Watch
    from dnsproxy.proxy.records.seen import Seen
    from dnsproxy.rules.groups import Group
    from dnsproxy.rules.policy import Policy as WholePolicy
    from dnsproxy.rules.statements import Statement

CACHE_POLL: Final = 0.1  # seconds between two looks at the CNI cache's folder, while a pod is being set up
SETUP_TIME: Final = 15.0  # seconds after a change of a link for which that is assumed
IDLE_CACHE_POLL: Final = 2.0
RESURVEY: Final = 30.0  # seconds between two looks at the node, for changes that make no event
PEERS_PAUSE: Final = 0.2  # seconds for which changes of peers alone are gathered
LONGEST_PEERS_PAUSE: Final = 1.0  # the same, while they keep changing
POLICY_LOOKUP: Final = 3.0  # seconds that `why` waits for the NetworkPolicies

log = structlog.get_logger("dnsproxy")


class NodeAgent:
    """Publishes the pods of this node, their policies, and the peers of these."""

    name = SOURCE

    def __init__(
        self,
        settings: KubernetesSection,
        credentials: Credentials,
        *,
        server_names: bool = False,
    ) -> None:
        name = settings.node or os.environ.get("NODE_NAME") or socket.gethostname().lower()
        groups = Groups.configured(settings)
        self.cluster = Cluster(settings, name, self._changed)
        self._settings = settings
        self._credentials = credentials
        self._policies = CheckedPolicies(groups, settings.domain, server_names=server_names)
        self._resolver = Resolver(self.cluster, groups)
        self._local = LocalPods(settings.interfaces)
        self._survey = Survey()
        self._pods: dict[str, Pod] = {}  # by the keys of their endpoints
        self._admitted_uids: set[str] | None = None  # the pods as of when the policies were last current
        self._recorder = Recorder("dnsproxy", name)
        self._reporter = Reporter(self.cluster, self._policies, lambda: self._pods, self._recorder)
        self._guard_events = GuardEvents(lambda: self._pods, self._recorder)
        self._outages = DnsOutages(self.cluster, self._recorder, self._mark_due)
        self._first_lookups = FirstLookups(self._mark_due)
        self._host_network = HostNetworkReporter(self.cluster, self._policies, self._recorder)
        self._conditions = Conditions(self.cluster, self._policies)
        self._network_policies: NetworkPolicies | None = None  # until `run` has a client
        self._may_refuse: Callable[[Contribution], bool] = lambda contribution: contribution.restricts
        self._whole_policy: Callable[[], WholePolicy] | None = None
        # The labels that each namespace gives to its pods, as of when the policies were last current.
        self._namespaces: dict[str, dict[str, str]] | None = None
        self._free_namespaces = FreeNamespaces()
        self._selecting: list[Policy] = []  # the policies of the draft
        self._wants_backends = False  # `name_of` has needed the backends of Services
        self._named: set[Group] = set()  # all groups that those policies name
        self._draft = Contribution()  # without the peers
        self._copies: dict[Hashable, Statement] = {}  # the statements of `_last`
        self._last: Contribution | None = None  # the one in force
        self._in_force = Assignment()  # that of `_last`
        self._due = {"node", "policies", "namespaces", "selection"}  # what to read or work out again
        # `_wake` asks for a new contribution, and `_urgent` also ends the pause between two of them.
        self._wake, self._urgent = asyncio.Event(), asyncio.Event()

    def restore(self, memo: Mapping[str, bytes]) -> Contribution | None:
        """Return the last contribution of the last process."""
        if stored := memo.get(memo_key(SOURCE)):
            restored, policies = snapshot.restore(stored, self._policies, self._local)
            self._draft = restored or self._draft
            self._last = self._draft_with_copies() if restored else None
            self._in_force = Assignment(self._draft.endpoints, policies)
        return self._last

    def waits_for(self) -> str:
        """Return what keeps the first contribution from being published."""
        cluster = self.cluster
        if missing := cluster.missing_lists():
            return ": ".join(
                [f"waiting for the API server to list {', '.join(missing)}", *cluster.errors()[:1]]
            )
        if cluster.node not in cluster.nodes.objects:
            return f"waiting for the node {cluster.node}: if this node has another name, set kubernetes.node"
        return "reading the policies of the cluster"

    def attach(self, services: DaemonServices) -> None:
        """Take what the reports about pods need, and the lookups that keep their connections."""
        self.observe(services.seen)
        self._reporter.closed = services.closed_endpoints
        self._guard_events.take = services.narrowings
        self._outages.lost = services.lost_queries
        self._first_lookups.look_up = services.look_up
        self._may_refuse = services.may_refuse
        self._whole_policy = services.whole_policy

    def observe(self, seen: Seen) -> None:
        """Report the refused names in `seen`, and hide those there that search lists make."""
        resolv_conf = Path("/etc/resolv.conf")
        text = resolv_conf.read_text(errors="replace") if resolv_conf.exists() else ""
        self._reporter.seen, seen.hides = seen, SearchList(self.cluster, text).made

    def backend(self, service: Destination) -> Destination | None:
        """Return a pod behind a Service, for `why`."""
        return next(self._resolver.backends(service), None)

    def other_backend(self, service: Destination, endpoint: Endpoint) -> Destination | None:
        """Return a pod behind a Service that is not the endpoint itself."""
        own = endpoint.single_addresses
        return next((each for each in self._resolver.backends(service) if each.address not in own), None)

    def own_dns_server(self, endpoint: Endpoint) -> bytes | None:
        """Return the server that a pod has in place of the cluster's DNS; b"" is the node's resolver."""
        pod = self._pods.get(endpoint.key)
        return self.cluster.own_dns_servers.get(f"{pod.namespace}/{pod.name}") if pod else None

    async def plugin_refusals(
        self, endpoint: Endpoint, destination: Destination | None
    ) -> list[PluginRefusal]:
        """Return why NetworkPolicies refuse a pod's connection, or its queries if there is no destination."""
        pod = self._pods.get(endpoint.key)
        if pod is None or self._network_policies is None:
            return []
        # The agent forwards the queries of a pod with a policy. DnsOutages tests that leg, from the node.
        is_forwarded = destination is None and bool(self._policies.selecting([endpoint]))
        if destination is None:
            servers = [address for service in self.cluster.dns_services() for address in service.addresses]
            # With NodeLocal DNSCache or a server of the pod's own, the queries do not go to that Service.
            if not servers or self._survey.local_dns or self.own_dns_server(endpoint) not in (None, *servers):
                return []
            destination = Destination(servers[0], (socket.IPPROTO_UDP, DNS_PORT))
        try:
            async with asyncio.timeout(POLICY_LOOKUP):
                refusals = await self._network_policies.refusals(pod, destination)
        except TimeoutError:
            raise ApiError("the API server does not answer") from None
        return [refusal for refusal in refusals if refusal.direction == "egress" or not is_forwarded]

    def name_of(self, destination: Destination) -> tuple[bytes, Destination] | None:
        """Return the Service or the pod at a destination, for `learn` and `why`."""
        if not self.cluster.synced:
            return None
        # Backends are watched only on demand. This starts or prolongs that watch for later questions.
        self._wants_backends = True
        if not self.cluster.backends.synced:
            self._wake.set()
        return self._resolver.name_of(destination)

    async def run(self, publish: Publish) -> None:
        """Follow the cluster and the node until cancelled."""
        async with Client(self._credentials) as client, asyncio.TaskGroup() as tasks:
            self.cluster.start(client, tasks)
            self._network_policies = NetworkPolicies(self.cluster, client)
            self._first_lookups.start(tasks)
            tasks.create_task(self._recorder.run(client))
            tasks.create_task(self._reporter.run())
            tasks.create_task(self._guard_events.run())
            tasks.create_task(self._outages.run())
            tasks.create_task(self._host_network.run())
            tasks.create_task(self._conditions.run(client))
            tasks.create_task(self._follow_node())
            pause = PEERS_PAUSE
            while True:
                # While peers keep changing, the pause grows, so that more changes share one contribution.
                is_busy = self._wake.is_set() and not self._urgent.is_set()
                pause = min(pause + PEERS_PAUSE, LONGEST_PEERS_PAUSE) if is_busy else PEERS_PAUSE
                await self._wake.wait()
                self._wake.clear()
                self._urgent.clear()
                if (contribution := await self.contribution()) is not None:
                    await self._publish_and_report(publish, contribution)
                await first(self._urgent.wait(), asyncio.sleep(pause))

    async def _publish_and_report(self, publish: Publish, contribution: Contribution) -> None:
        try:
            await publish(contribution)
        except (DnsproxyError, OSError):  # The daemon reports a refusal, and tries again.
            # A first report would open the gate. A later one keeps a newly restricted namespace from passing.
            if not cni_gate.has_reported():
                return
        holds = self._settings.unknown == "hold" and self._may_refuse(contribution)
        with suppress(DnsproxyError, OSError):  # The folder is in memory, so this waits for no disk.
            cni_gate.report(holds=holds, passing=self._passing_namespaces() if holds else None)

    def _passing_namespaces(self) -> list[str] | None:
        """Return the namespaces whose pods need not wait after a boot; None until the cluster is read."""
        statements = [statement for policy in self._policies for statement in policy.statements]
        if self._whole_policy is not None:
            whole = self._whole_policy()
            if whole.enforcement == "always":
                return []
            statements += (statement for statement in whole.statements if statement.source == "files")
        if self._namespaces is None:
            return None
        return self._free_namespaces.find(self._namespaces, statements)

    # -- changes ----------------------------------------------------------------------------------------

    def _mark_due(self, *parts: str) -> None:
        """Ask for a new draft at once. `parts` says what to read again first, such as "node"."""
        self._due.update(parts, ["selection"])
        self._urgent.set()
        self._wake.set()

    def _changed(self, watch: Watch[Any], old: Any, new: Any) -> None:  # noqa: ANN401 - the watch's objects
        """Mark the work that a changed object causes. Without any object, the watch itself has changed."""
        cluster, item = self.cluster, new or old
        if self._resolver.changed(watch, old, new) or watch is cluster.services:
            self._wake.set()
        if watch is cluster.services and old is None:
            self._urgent.set()  # its name resolves already, so its address must not wait
        # If a CIDR group comes or goes, the notes of the policies that refer to it change.
        if watch in cluster.policies or (watch is cluster.cidr_groups and not (old and new)):
            self._mark_due("policies")
        elif watch is cluster.local_pods:
            self._mark_due("node")
        elif watch is cluster.namespaces:
            self._mark_due("namespaces")
        elif item is None or (watch is cluster.nodes and item.name == cluster.node):
            self._mark_due()

    async def _follow_node(self) -> None:
        """Have the node surveyed when a link or the CNI cache changes, and every RESURVEY seconds."""
        clock, cache = asyncio.get_running_loop().time, self._settings.cni_cache
        known, due_at, setup_ends = 0, 0.0, 0.0
        link_event = asyncio.Event()

        def links_changed() -> None:
            link_event.set()
            self._mark_due("node")

        with veths.following(links_changed):
            while True:
                changed_at = _modified(cache)
                if changed_at != known or clock() >= due_at:
                    # The folder changes when a file is made, which is before it is written: look twice.
                    known, due_at = changed_at, clock() + (RESURVEY if changed_at == known else 0)
                    self._mark_due("node")
                # The runtime writes a pod's file after the plugin has made its link.
                if link_event.is_set():
                    link_event.clear()
                    setup_ends = clock() + SETUP_TIME
                if clock() < setup_ends or clock() >= due_at:
                    await asyncio.sleep(CACHE_POLL)
                else:
                    with suppress(TimeoutError):
                        await asyncio.wait_for(link_event.wait(), IDLE_CACHE_POLL)

    # -- the contribution -------------------------------------------------------------------------------

    async def contribution(self) -> Contribution | None:
        """Return what is known now. While a list is missing, the last contribution with the reason."""
        cluster = self.cluster
        errors = [f"keeping the last known state: {error}" for error in cluster.errors()]
        errors += self._outages.problems
        if cluster.synced and cluster.node not in cluster.nodes.objects:
            errors.append(
                f"the cluster has no node {cluster.node}: set kubernetes.node to the name of this node"
            )
            log.error("cannot find any pods", error=errors[-1])
        elif cluster.synced:
            await self._update_draft()
            # At the very first start, all pods would count as new, and the running ones would be cut off.
            if cluster.demand(self._resolver.watches()) or self._last is not None:
                self._last = self._with_peers()
                self._in_force = Assignment(self._last.endpoints, self._selecting)
                await snapshot.prepare(self._last.peers)
            # After an audit, `learn` needs the backends to tell which Service a connection went to.
            if self._wants_backends or any(statement.audit for statement in self._draft.policies):
                self._wants_backends = False
                cluster.demand([cluster.backends])
        if self._last is None:
            return None
        return replace(
            self._last, errors=(*(Problem(SOURCE, 0, 0, "", error) for error in errors), *self._last.errors)
        )

    async def _update_draft(self) -> None:
        due, self._due = self._due, set()
        # Before any await: a pod must not be newer than the policies, nor its address newer than the links.
        listed = self._pods_with_known_policies()
        if "namespaces" in due and not self._is_behind():
            namespaces = {name: self.cluster.labels(name, {}) for name in self.cluster.namespaces.objects}
        else:
            namespaces = None
            self._due |= due & {"namespaces"}
        try:
            if "policies" in due:
                await self._read_policies()
            if "node" in due:
                survey = await asyncio.to_thread(node.survey, self._settings.cni_cache)
                # With IPVS, the node has the addresses of all Services, which must not count as its own.
                services = await asyncio.to_thread(ipvs.service_addresses)
                self._survey = survey._replace(addresses=survey.addresses - services)
            if "selection" in due:
                self._select(self._local.place(listed, self._survey))
        except BaseException:
            self._due |= due  # The work is still due at the next attempt.
            raise
        if namespaces is not None:
            self._namespaces = namespaces

    def _is_behind(self) -> bool:
        """Tell whether policies or namespaces may be missing, as they are just after an outage."""
        return any(watch.is_behind for watch in self.cluster.selection_watches)

    def _pods_with_known_policies(self) -> list[Pod]:
        """Return the pods of this node, except those that have come while their policies may be unknown."""
        # After an outage, each watch comes back at its own time, and a new pod may have a new policy.
        pods = self.cluster.local_pods.objects.values()
        if self._admitted_uids is None or not self._is_behind():
            self._admitted_uids = {pod.uid for pod in pods}
        return [pod for pod in pods if pod.uid in self._admitted_uids]

    async def _read_policies(self) -> None:
        """Forget the deleted policies, and read those that are new or have changed."""
        texts = {
            text.reference.uid: text for watch in self.cluster.policies for text in watch.objects.values()
        }
        for policy in list(self._policies):
            uid = policy.latest.reference.uid
            if uid not in texts:
                self._policies.remove(policy.latest)
            elif texts[uid] == policy.latest:
                del texts[uid]
        for text in texts.values():
            await self._policies.put_aside(text)
        self._policies.check_references(self.cluster.cidr_groups.objects)

    def _select(self, placed: list[Placed]) -> None:
        """Make the endpoints, and choose their policies. A pod's are in force before it has an address."""
        pods = self._make_endpoints(placed)
        assignment = self._enforceable(Assignment(list(pods), self._policies.selecting(pods)), placed)
        selecting = self._selecting = list(assignment.policies)

        known_gaps = self._draft.gaps
        selected = {
            endpoint.key: entry for endpoint, entry in pods.items() if self._policies.selecting([endpoint])
        }
        managed = self._local.managed(self._survey, selected.values())
        self._outages.pods = selected.values()
        self._outages.node_addresses = self._survey.addresses - self._survey.local_dns
        self._draft = Contribution(
            tuple(endpoint for endpoint in assignment.pods if endpoint.prefixes),
            tuple(statement for policy in selecting for statement in policy.statements),
            interfaces=tuple(self._interfaces(managed)),
            restricts=self._policies.restrict(),
            gaps=tuple(
                f"the pod {key} is not restricted: {reason}"
                for key, entry in selected.items()
                if (reason := entry.bypass or node.ungoverned(entry, managed, self._survey))
            ),
            errors=tuple(
                replace(error, message=f"{error.message}; {policy.consequence}")
                for policy in selecting
                for error in policy.errors
            ),
        )
        for gap in self._draft.gaps:
            if gap not in known_gaps:
                log.warning("not enforcing", reason=gap)

    def _make_endpoints(self, placed: list[Placed]) -> dict[Endpoint, Placed]:
        """Return the pods by their endpoints, and note them in `_pods`."""
        known = {endpoint.key: endpoint for endpoint in self._draft.endpoints}
        pods, self._pods = {}, {}
        for entry in placed:
            # Policies can select by the labels of a namespace, so a pod waits until these are known.
            if entry.pod.namespace not in self.cluster.namespaces.objects:
                continue
            new = self._endpoint(entry)
            old = known.get(new.key, new)
            # An unchanged endpoint keeps its object, or its rules would be made anew.
            is_unchanged = (old.labels, old.prefixes, old.links) == (new.labels, new.prefixes, new.links)
            pods[old if is_unchanged else new] = entry
            self._pods[new.key] = entry.pod  # `_endpoint` looks here to give each later pod another name.
        return pods

    def _enforceable(self, wanted: Assignment, placed: list[Placed]) -> Assignment:
        """Ask for the peers of the wanted policies, and return what can be enforced with those at hand."""
        self._use_groups(wanted.policies, placed)
        unlisted = self._resolver.unlisted()
        waiting = self._first_lookups.waiting(wanted, self._in_force)
        if unlisted:
            waiting |= {policy for policy in wanted.policies if unlisted & self._groups_of([policy])[0]}
        if not waiting:
            return wanted
        interim = while_waiting(wanted, self._in_force, waiting)
        self._use_groups([*waiting, *interim.policies], placed)
        return interim

    def _groups_of(self, policies: Iterable[Policy]) -> tuple[set[Group], set[Group]]:
        """Return the groups whose members some policies need, and all that they name."""
        filled, named = groups_of(statement for policy in policies for statement in policy.statements)
        return filled.union(self._resolver.undecided(named)), named

    def _use_groups(self, policies: Iterable[Policy], placed: list[Placed]) -> None:
        """Tell the resolver which groups to fill, and the addresses of this node and of its pods."""
        filled, self._named = self._groups_of(policies)
        addresses = (
            address
            for entry in placed
            for address in entry.links.keys() - self._local.further[entry.pod.uid].keys()
        )
        self._resolver.use(filled, self._survey.addresses, addresses)

    def _endpoint(self, placed: Placed) -> Endpoint:
        pod, name = placed.pod, placed.pod.name
        # A name becomes part of the names of sets. And an ending pod may have the name of its successor.
        if len(name) > MAX_ENDPOINT_NAME or f"{pod.namespace}/{name}" in (HOST_KEY, *self._pods):
            name = f"{name[: MAX_ENDPOINT_NAME - 9]}_{pod.uid[:8]}"
        links = sorted({link.number for link in placed.links.values()})
        return snapshot.endpoint(
            pod.namespace, name, self.cluster.labels(pod.namespace, pod.labels), sorted(placed.links), links
        )

    def _interfaces(self, patterns: Iterable[str]) -> Iterator[ManagedInterface]:
        own = self.cluster.nodes.objects[self.cluster.node].addresses
        via = tuple(to_text(address) for address in own if address in self._survey.addresses)
        for name in patterns:
            yield ManagedInterface(name, hold=self._settings.unknown == "hold", between_ports=True, via=via)

    def _with_peers(self) -> Contribution:
        """Complete the draft with the members of its groups, the DNS servers and a snapshot."""
        unlisted = self._resolver.unlisted()
        self._resolver.find_dns(self._named - unlisted)
        servers = {address for service in self.cluster.dns_services() for address in service.addresses}
        servers.update(self._survey.local_dns, packed(self._settings.dns))
        peers = self._resolver.resolve(unlisted)
        whole = replace(self._draft_with_copies(), peers=peers, dns_servers=frozenset(servers))
        return replace(whole, snapshot=partial(snapshot.dump, whole, self._selecting, self._local))

    def _draft_with_copies(self) -> Contribution:
        """Return the draft with a copy of each statement, which is new only if it has to be compiled again.

        A statement's verdicts depend on which of its groups have the cluster's DNS, and on which ports. But
        the daemon compiles only new objects, and each one gives new rules to all pods that it selects.
        """
        known, self._copies = self._copies, {}
        for statement in self._draft.policies:
            _, named = groups_of([statement])
            key = statement, frozenset((group, group.dns_ports) for group in named if group.has_dns)
            self._copies[key] = known.get(key) or replace(statement)
        return replace(self._draft, policies=tuple(self._copies.values()))


def _modified(folder: Path | None) -> int:
    try:
        return folder.stat().st_mtime_ns if folder else 0
    except OSError:
        return 0
