"""What the rules of a policy mean in a cluster, where selectors, Services and named ports have addresses.

A statement has *grants*, which open the addresses in the answers for a name, and *accesses*, which allow or
deny peers without a lookup. `Peers.cluster` lists the groups that an access leaves out. The *members* of a
Service are its backends, which have names such as `db-0.db.shop.svc.cluster.local`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final

from pydantic import Field

from dnsproxy.errors import DocumentError, Problem
from dnsproxy.kubernetes.agent.objects import NAMESPACE_LABELS
from dnsproxy.kubernetes.agent.peers import NEVER, Groups
from dnsproxy.kubernetes.agent.port53 import open_port_53
from dnsproxy.kubernetes.agent.selectors import (
    API_SERVICE_TERMS,
    NAME,
    NAMESPACE,
    CidrGroups,
    ExposedPorts,
    NamedServices,
    Nodes,
    Part,
    Pods,
    PortName,
    Selection,
    Services,
    Terms,
    matches,
    terms_of,
)
from dnsproxy.kubernetes.agent.translated import follow_to_node
from dnsproxy.rules.annotation_keys import SET_ANNOTATION
from dnsproxy.rules.grants import Grant, only_tcp, with_web_checks
from dnsproxy.rules.groups import PRIVATE, Group
from dnsproxy.rules.pattern import Pattern, match_pattern
from dnsproxy.rules.peers import ENTITIES, NOBODY, Access, Peers, Rule
from dnsproxy.rules.ports import EVERY_PORT, PortRange, by_protocol, ranges_of
from dnsproxy.rules.private_addresses import LOCAL_NETWORKS
from dnsproxy.rules.statements import NAMESPACE_LABEL, Statement, Term
from dnsproxy.sources.documents.cilium import (
    CiliumNetworkPolicy,
    CiliumRule,
    EgressPeers,
    EgressRule,
    PortProtocol,
)
from dnsproxy.sources.documents.cilium_reader import CiliumReader
from dnsproxy.sources.documents.documents import EgressPolicy
from dnsproxy.sources.documents.fields import Selector
from dnsproxy.sources.documents.native_reader import native_statement
from dnsproxy.util import spans
from dnsproxy.util.spans import address_spans
from dnsproxy.util.yaml.yamldoc import CamelModel, Path, check
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.sources.documents.documents import Object

ANYWHERE: Final = tuple(map(ip_network, ("0.0.0.0/0", "::/0")))
FEW_SERVICES: Final = 32  # entries of one policy that have sets of their own; more share them by their ports

# Where network plugins take the addresses of pods from. With IPv6, that may be anywhere.
_POD_RANGES: Final = address_spans(
    (
        (ip_network(text), ())
        for text in (*map(str, PRIVATE), "100.64.0.0/10", "198.18.0.0/15", "240.0.0.0/4")
    ),
    4,
)
_NO_SETS: Final = "a policy in the cluster cannot write to a node's nftables sets"
# An API server that is no node, as in a managed cluster, is part of the world too.
_INSIDE: Final[tuple[Selection, ...]] = (Part.NETWORKS, Part.STRAYS, Nodes())
_CLUSTER: Final[tuple[Selection, ...]] = (*_INSIDE, Part.STRAY_PODS, Part.API_SERVER)
_ENTITIES: Final[dict[str, tuple[Selection, ...]]] = {
    "cluster": _CLUSTER,
    "cluster-mesh": _CLUSTER,
    "kube-apiserver": (Part.API_SERVER,),
    "remote-node": (Part.REMOTE_NODES,),
}


class _ServiceByName(CamelModel):
    service_name: str
    namespace: str = ""


class _ServiceByLabels(CamelModel):
    selector: Selector
    namespace: str = ""


class ServiceRule(CamelModel):
    """An entry of toServices."""

    by_name: _ServiceByName | None = Field(None, alias="k8sService")
    by_labels: _ServiceByLabels | None = Field(None, alias="k8sServiceSelector")


def read(
    source: Object, groups: Groups, domain: str, *, server_names: bool = False
) -> tuple[list[Statement], list[Problem]]:
    """Return the statements of a policy, and notes on what is not enforced. DocumentError for errors."""
    _refuse_sets(source)
    notes: list[Problem] = []
    if isinstance(source.model, CiliumNetworkPolicy):
        found = _ClusterReader(source, notes, groups, server_names=server_names).statements(source.model)
    else:
        assert isinstance(source.model, EgressPolicy)
        found = [native_statement(source, source.model)]
        notes += found[0].unmatched
        _complete_service_names(found[0], source.model.namespace, domain)
    guards, inside = _guards(groups), (groups.of(Part.NETWORKS), groups.of(Part.STRAYS))
    for statement in found:
        if statement.node:
            notes.append(
                replace(
                    statement.place, message="not enforced here: policies can select only pods, not nodes"
                )
            )
        if isinstance(source.model, CiliumNetworkPolicy):
            follow_to_node(statement, groups.of(Part.LOAD_BALANCERS))
        open_port_53(statement, groups)
        for place, (pattern, grant) in enumerate(statement.grants):
            if grant.sets:
                message = f"{_NO_SETS}: remove `set`"
                raise DocumentError([Problem(grant.rule.file, 0, 0, grant.rule.path, message)])
            # In a cluster, a name may open private addresses, but not those of pods and Services.
            # A local name gets no more than that, because a tenant can give it any address.
            written_cidrs = () if grant.cidrs is LOCAL_NETWORKS else grant.cidrs
            widened = replace(
                grant,
                cidrs=PRIVATE + written_cidrs,
                never=guards + inside,
                # A name may have a node's address only if the kernel checks that it leads on to a pod.
                guards=_closed_backends(groups),
                unless_translated=() if groups.opens_node_backends else (groups.of(Nodes()),),
            )
            statement.grants[place] = pattern, widened
    # An EgressPolicy has a single statement, and names Services by their DNS names.
    if not isinstance(source.model, CiliumNetworkPolicy):
        _close_services(found[0], groups, domain)
        _open_services(found[0], groups, domain)
        # Only now, so that Services stay unchecked: each has an address of its own, which clients often use.
        if source.model.metadata.check_names:
            found[0].grants = with_web_checks(found[0].grants)
    for statement in found:
        _close_exposed_ports(statement, groups)
    return [statement for statement in found if not statement.node], notes


def _refuse_sets(source: Object) -> None:
    """Raise DocumentError if a policy as a whole asks for sets, which belong to the node's operator."""
    policy, problem = source.model, source.document.problem
    if policy.metadata.sets:
        path = "metadata", "annotations", SET_ANNOTATION
        raise DocumentError([problem(path, f"{_NO_SETS}: remove this annotation")])
    if isinstance(policy, EgressPolicy) and policy.spec.mode == "sets":
        raise DocumentError([problem(("spec", "mode"), f"{_NO_SETS}: write audit or enforce")])
    if isinstance(policy, EgressPolicy) and policy.spec.sets:
        raise DocumentError([problem(("spec", "set"), f"{_NO_SETS}: remove `set`")])


def _guards(groups: Groups) -> tuple[Group, ...]:
    """Return where neither a name nor a Service may lead. Tenants can write the backends of Services."""
    return NEVER, groups.of(Nodes())


def _closed_backends(groups: Groups) -> tuple[Group, ...]:
    """Return where a connection must not end, although its Service is allowed."""
    return (NEVER,) if groups.opens_node_backends else _guards(groups)


def _close_services(statement: Statement, groups: Groups, domain: str) -> None:
    """Deny the Services in `deny` by their addresses too, since rules open those without a lookup."""
    suffix = f".svc.{domain}."
    services: list[tuple[str, Rule]] = []
    for pattern, rule in list(statement.denied_names):
        if pattern.text.endswith(suffix):
            services.append((pattern.text, rule))
            # An entry of the form SERVICE.NAMESPACE also covers the names of that Service's members.
            if not pattern.deep and pattern.text.removesuffix(suffix).count(".") == 1:
                statement.denied_names.append((match_pattern(f"**.{pattern.text}"), rule))
        elif pattern.everything or (pattern.deep and pattern.matches(names.from_text(f"a{suffix}"))):
            services.append((f"**{suffix}", rule))  # A pattern such as `**.local` covers all Services.
    # Each entry gets sets of its own, unless there are so many that they all have to share them.
    for bundle in [services] if len(services) > FEW_SERVICES else ([entry] for entry in services):
        patterns = tuple(text for text, _ in bundle)
        selections = NamedServices(patterns), NamedServices(patterns, backends=True, ports=EVERY_PORT)
        peers = Peers(groups=tuple(map(groups.of, selections)))
        statement.denials.append(Access(bundle[0][1], EVERY_PORT, peers))


def _close_exposed_ports(statement: Statement, groups: Groups) -> None:
    """Deny the node ports and load balancers of the denied Services too."""
    for access in list(statement.denials):
        exposed = []
        for group in access.peers.groups:
            selection = groups.selections[group]
            if isinstance(selection, Services) or (
                isinstance(selection, NamedServices) and not selection.backends
            ):
                exposed.append(groups.of(ExposedPorts(selection, access.ports)))
        if exposed:
            statement.denials.append(Access(access.rule, EVERY_PORT, Peers(groups=tuple(exposed))))


def _open_services(statement: Statement, groups: Groups, domain: str) -> None:
    """Open the Services in `allow` without a lookup, and allow the names of their members."""
    suffix = f".svc.{domain}."
    members, guards = [], _guards(groups)
    for bundle in _service_bundles(statement, suffix):
        entries = [statement.grants[position] for position in bundle]
        first, patterns = entries[0][1], tuple(pattern.text for pattern, _ in entries)
        addresses = groups.of(NamedServices(patterns))
        accesses = _service_accesses(entries, addresses, groups, domain)
        if first.check is None:
            statement.opened += accesses
        else:
            shown = _spellings(entries[0][0], domain)
            statement.checked += (
                replace(access, ports=only_tcp(access.ports), check=first.check, server_names=shown)
                for access in accesses
            )
        for position, (pattern, grant) in zip(bundle, entries, strict=True):
            # A lookup still opens what an ExternalName Service leads to outside the cluster. The addresses
            # inside are `inert`: they stay in the answer, but only the accesses above can open them.
            inert = *(group for group in grant.never if group not in guards), addresses
            never = *grant.never, addresses
            statement.grants[position] = pattern, replace(grant, cidrs=ANYWHERE, never=never, inert=inert)
            # An entry of the form SERVICE.NAMESPACE also covers the names of that Service's members.
            if not pattern.deep and pattern.text.removesuffix(suffix).count(".") == 1:
                members.append((match_pattern(f"**.{pattern.text}"), grant.rule))
    statement.dns_rules = [replace(dns, names=(*(dns.names or ()), *members)) for dns in statement.dns_rules]


def _service_bundles(statement: Statement, suffix: str) -> list[list[int]]:
    """Return the positions of the Services among the grants of a statement, in bundles."""
    positions = [
        position for position, (pattern, _) in enumerate(statement.grants) if pattern.text.endswith(suffix)
    ]

    # The entries of a bundle share their sets. Usually each entry is alone. If there are many, those with
    # equal ports are bundled, except where a check needs the names of one entry.
    bundles: dict[object, list[int]] = {}
    for position in positions:
        grant = statement.grants[position][1]
        shares_sets = len(positions) > FEW_SERVICES and grant.check is None
        bundles.setdefault(_port_ranges(grant) if shares_sets else position, []).append(position)
    return list(bundles.values())


def _service_accesses(
    entries: list[tuple[Pattern, Grant]], addresses: Group, groups: Groups, domain: str
) -> list[Access]:
    """Return the accesses to the `addresses` of a bundle of Services, and to their backends."""
    first, patterns = entries[0][1], tuple(pattern.text for pattern, _ in entries)
    ports, guards = _port_ranges(first), _guards(groups)
    api_server = f"kubernetes.default.svc.{domain}."
    backends = [NamedServices(patterns, backends=True, ports=ports)]
    # The API server's backends may be nodes. A group that has only this Service is not guarded.
    if any(pattern.matches(names.from_text(api_server)) for pattern, _ in entries):
        backends.append(NamedServices((api_server,), backends=True, ports=ports))
    behind = tuple(map(groups.of, dict.fromkeys(backends)))
    rule = replace(first.rule, text=addresses.text)
    accesses = [
        Access(rule, ports, Peers(groups=(addresses,), cluster=guards)),
        # These groups have each backend together with its port, so the rule needs none.
        Access(rule, EVERY_PORT, Peers(groups=behind, cluster=guards)),
    ]
    if groups.opens_node_backends:  # through the cluster IP, but never by the node's own address
        cluster_ips = groups.of(NamedServices(patterns, cluster_ips=True))
        accesses.append(Access(rule, ports, Peers(groups=(cluster_ips,), cluster=first.guards)))
    return accesses


def _spellings(service: Pattern, domain: str) -> tuple[Pattern, ...]:
    """Return the names under which a pod's search list finds a Service, and those of its members."""
    with_svc = service.text.removesuffix(f".{domain}.")
    with_namespace = with_svc.removesuffix(".svc")
    texts = [service.text, with_svc, with_namespace, with_namespace.rpartition(".")[0]]
    texts = [text for text in texts if text.strip("*.")]  # a star alone would match every name
    # Members count only below the first two spellings, which have the label `svc`.
    return tuple(map(match_pattern, (*texts, *(f"**.{text}" for text in texts[:2] if not service.deep))))


def _port_ranges(grant: Grant) -> tuple[PortRange, ...]:
    if grant.ports is None:
        return EVERY_PORT
    merged = by_protocol(ranges_of(grant.ports))
    return tuple(sorted(PortRange(protocol, *span) for protocol, ports in merged.items() for span in ports))


def without_service_lists(statement: Statement) -> Statement:
    """Return a statement that works without the members of Services, which 0.2.0 did not store.

    As in that release, a lookup opens the addresses of a Service, and no backend is left out.
    """

    def by_lookup(grant: Grant) -> Grant:
        return replace(
            grant,
            never=tuple(group for group in grant.never if group not in grant.inert),
            guards=(),
            unless_translated=(),
            inert=(),
        )

    def unguarded(access: Access) -> Access:
        is_guarded = NEVER in access.peers.cluster
        return replace(access, peers=replace(access.peers, cluster=())) if is_guarded else access

    grants = [(pattern, by_lookup(grant)) for pattern, grant in statement.grants]
    opened, checked = list(map(unguarded, statement.opened)), list(map(unguarded, statement.checked))
    return replace(statement, grants=grants, opened=opened, checked=checked)


def _complete_service_names(statement: Statement, namespace: str, domain: str) -> None:
    """Read `db` and `db.shop.svc` as the names that a pod's search list makes of them."""

    def complete(pattern: Pattern) -> Pattern:
        name = pattern.text.removesuffix(".")
        if name.endswith(".svc"):
            return match_pattern(f"{name}.{domain}")
        if name and "." not in pattern.written and not pattern.everything:
            return match_pattern(f"{name}.{namespace}.svc.{domain}")
        return pattern

    statement.grants = [(complete(pattern), grant) for pattern, grant in statement.grants]
    statement.denied_names = [(complete(pattern), rule) for pattern, rule in statement.denied_names]
    statement.dns_rules = [
        replace(dns, names=dns.names and tuple((complete(pattern), rule) for pattern, rule in dns.names))
        for dns in statement.dns_rules
    ]


@dataclass(frozen=True)
class _ClusterReader(CiliumReader):
    """Reads a Cilium policy whose peers have groups."""

    groups: Groups

    def statements(self, policy: CiliumNetworkPolicy) -> list[Statement]:
        for path, rule in policy.rules():
            self._note_empty_lists(path, rule)
        return super().statements(policy)

    def _note_empty_lists(self, path: Path, rule: CiliumRule) -> None:
        """Note the lists that Cilium ignores if they are empty. The base class notes peers and ports."""
        has_switch = rule.enable_default_deny is not None and rule.enable_default_deny.egress is not None
        if rule.egress == [] and not (rule.egress_deny or has_switch):
            message = "the list is empty, so it allows nothing, while Cilium ignores it"
            self.note((*path, "egress"), f"{message}: remove it, or write [{{}}] to deny everything")
        for place, egress in enumerate(rule.egress or ()):
            for number, entry in enumerate(egress.to_ports or ()):
                if entry.rules is not None and entry.rules.dns == []:
                    where = *path, "egress", place, "toPorts", number, "rules", "dns"
                    self.note(where, "the list is empty, so it allows no name, while Cilium allows all")

    def _note_opaque(self, path: Path, rule: EgressPeers, peers: Peers) -> None:
        if peers.opaque and rule.to_groups:
            message = "the agent does not know a cloud's groups, so this rule selects nothing: use toCIDRSet"
            self.unenforced((*path, "toGroups"), message)

    def peers(self, path: Path, rule: EgressPeers) -> Peers:
        """Return the peers of a rule, with a group for each of its selectors."""
        peers = super().peers(path, rule)
        if peers.anyone or peers == NOBODY or rule.to_groups or getattr(rule, "to_fqdns", None):
            return peers
        selections = dict.fromkeys(self._selections(path, rule))
        # A selector for a label such as `reserved:host` is another way to write that entity.
        labels = {
            term.key
            for selector in rule.to_endpoints or ()
            for term in terms_of(selector)
            if term.operator in ("In", "Exists")
        }
        entities = {*peers.entities, *(name for name in ENTITIES if f"reserved:{name}" in labels)}
        if Part.NETWORKS in selections:  # The entity `cluster` includes this node.
            entities.add("host")

        # As in Cilium, networks and `world` do not include the pods and the nodes. An EgressRule allows; any
        # other rule is from `egressDeny`.
        left_out: tuple[Group, ...] = ()
        if rule.to_cidr or rule.to_cidr_set or entities - {"host"}:
            left_out = tuple(map(self.groups.of, _INSIDE))
            # A block list is not worth a watch of all pods: at worst it denies one too many.
            if entities or (isinstance(rule, EgressRule) and (selections or _may_have_pods(peers))):
                left_out += (self.groups.of(Part.STRAY_PODS),)
        elif rule.to_services and isinstance(rule, EgressRule):
            left_out = _closed_backends(self.groups)
        return Peers(
            networks=peers.networks,
            entities=tuple(sorted(entities)),
            groups=tuple(map(self.groups.of, selections)),
            cluster=left_out,
        )

    def _selections(self, path: Path, rule: EgressPeers) -> Iterator[Selection]:
        """Yield a selection for each entity, pod selector, node selector, Service and CIDR group."""
        document = self.source.document
        for entity in rule.to_entities or ():
            yield from _ENTITIES.get(entity, ())  # the others are parts of Cilium itself
        for terms in map(terms_of, rule.to_endpoints or ()):
            reserved = [
                term.key[9:]  # without `reserved:`
                for term in terms
                if term.key.startswith("reserved:") and term.operator in ("In", "Exists")
            ]
            yield from _ENTITIES.get(reserved[0], ()) if reserved else (Pods(self._in_own_namespace(terms)),)
        for terms in map(terms_of, rule.to_nodes or ()):
            yield Nodes(tuple(term._replace(key=term.key.removeprefix("node:")) for term in terms))
        for place, _ in enumerate(rule.to_services or ()):
            for services in self._services(check(document.part(*path, "toServices", place), ServiceRule)):
                yield services
                if isinstance(rule, EgressRule) and (api_server := _api_server_among(services)):
                    yield api_server
        for place, entry in enumerate(rule.to_cidr_set or ()):
            without = tuple(entry.except_ or ())
            if entry.cidr_group_ref is not None:
                yield CidrGroups((Term(NAME, "In", (entry.cidr_group_ref,)),), without)
            elif entry.cidr is None:
                selector = check(document.part(*path, "toCIDRSet", place, "cidrGroupSelector"), Selector)
                yield CidrGroups(terms_of(selector), without)

    def _in_own_namespace(self, terms: Terms) -> Terms:
        """Keep a selector to the policy's namespace, unless it speaks of namespaces itself."""
        namespace = self.source.model.metadata.namespace
        if not namespace or any(
            term.key == NAMESPACE_LABEL or term.key.startswith(NAMESPACE_LABELS) for term in terms
        ):
            return terms
        return tuple(sorted((*terms, Term(NAMESPACE_LABEL, "In", (namespace,)))))

    def _services(self, rule: ServiceRule) -> Iterator[Services]:
        """Yield the Services of an entry. Without a namespace, all namespaces count, as in Cilium."""
        for entry in (rule.by_name, rule.by_labels):
            if entry is not None:
                terms = (
                    terms_of(entry.selector)
                    if isinstance(entry, _ServiceByLabels)
                    else (Term(NAME, "In", (entry.service_name,)),)
                )
                yield Services(
                    (*terms, Term(NAMESPACE, "In", (entry.namespace,))) if entry.namespace else terms
                )

    def named_port(self, path: Path, port: PortProtocol, peers: Peers) -> Peers:
        """Return the pods and Services among some peers, each narrowed to its port of this name."""
        selections = [self.groups.selections[group] for group in peers.groups]
        if peers.anyone or Part.NETWORKS in selections:  # These include all pods.
            selections = [Pods()]
        name = PortName(port.port.lower(), port.protocols)
        named = [
            replace(selection, port=name)
            for selection in selections
            if isinstance(selection, Pods | Services)
        ]
        if not named:
            self.unenforced((*path, "port"), "only pods and Services have named ports: write the number")
        # Of what the peers leave out, only the closed backends of Services still matter.
        guards = peers.cluster if NEVER in peers.cluster else ()
        return Peers(groups=tuple(map(self.groups.of, named)), cluster=guards)


def _may_have_pods(peers: Peers) -> bool:
    """Tell whether some networks overlap with the ranges that pods can have."""
    return bool(peers.addresses(6)) or spans.subtract(_POD_RANGES, peers.addresses(4)) != _POD_RANGES


def _api_server_among(services: Services) -> Services | None:
    """Return the part of some Services that is the API server's, whose backends may be nodes."""
    identity = {term.key: term.values for term in API_SERVICE_TERMS}
    if not matches(tuple(term for term in services.terms if term.key in identity), identity):
        return None
    return Services((*(term for term in services.terms if term.key not in identity), *API_SERVICE_TERMS))
