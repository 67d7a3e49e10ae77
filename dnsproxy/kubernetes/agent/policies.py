"""The policies of the cluster, each read on its own: an error in one harms no other.

A policy with an error keeps its last good version. Without one, it closes the pods that it would restrict.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.errors import DocumentError, Problem
from dnsproxy.kubernetes.agent import label_values, reader
from dnsproxy.kubernetes.agent.peers import NEVER
from dnsproxy.kubernetes.agent.selectors import ExposedPorts, Part
from dnsproxy.rules.annotation_keys import MODE_ANNOTATION
from dnsproxy.rules.endpoints import Endpoint, built_in_host
from dnsproxy.rules.peers import ANYONE, Access, Rule
from dnsproxy.rules.ports import EVERY_PORT, MAX_RANGE, PortRange
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.rules.statements import NAMESPACE_LABEL, Statement, labels_of
from dnsproxy.sources.documents import documents, spelling
from dnsproxy.sources.documents.cilium import CiliumNetworkPolicy
from dnsproxy.sources.documents.fields import Selector
from dnsproxy.util.yaml.yamldoc import Document, check

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.kubernetes.agent.objects import PolicyText
    from dnsproxy.kubernetes.agent.peers import Groups
    from dnsproxy.kubernetes.api.client import Json
    from dnsproxy.rules.groups import Group

SOURCE: Final = "kubernetes"
MAX_SIZE: Final = 4 << 10  # bytes of JSON that are read on the event loop; larger policies get a thread
MAX_PAIRS: Final = 1_000  # of a selector and a port; each takes rules in the chain of every selected pod
MAX_PORTS: Final = 2_048  # that the rules of a policy open for names; each takes an element for each address
MAX_PROBLEMS: Final = 10  # errors or notes that are kept of one policy

_HOST: Final = built_in_host()

log = structlog.get_logger("dnsproxy")


@dataclass(frozen=True, slots=True, eq=False)
class Policy:
    """The `latest` version of a policy with its errors or notes, and the statements of the one `in_force`."""

    latest: PolicyText
    in_force: PolicyText
    statements: tuple[Statement, ...]
    errors: tuple[Problem, ...] = ()
    notes: tuple[Problem, ...] = ()

    def selects(self, pod: Endpoint) -> bool:
        """Tell whether one of its statements applies to a pod."""
        return bool(self.statements_for(pod))

    def statements_for(self, pod: Endpoint) -> list[Statement]:
        """Return those of its statements that apply to a pod."""
        labels = labels_of(pod)
        return [statement for statement in self.statements if statement.selects(pod, labels, _HOST)]

    @property
    def consequence(self) -> str:
        """What its errors lead to."""
        if self.in_force is not self.latest:
            return f"generation {self.in_force.generation} stays in effect"
        if not self.statements:
            return "it restricts no pod"
        if any(statement.denials for statement in self.statements):
            return "it denies everything to the pods that it selects"
        return "it allows nothing to the pods that it selects"


class Policies:
    """All policies, by namespace ("" for those of the whole cluster) and UID."""

    def __init__(self, groups: Groups, domain: str, *, server_names: bool = False) -> None:
        self._server_names = server_names
        self._groups = groups
        self._domain = domain
        self._policies: dict[str, dict[str, Policy]] = {}

    def __iter__(self) -> Iterator[Policy]:
        return (policy for policies in self._policies.values() for policy in policies.values())

    def put(self, text: PolicyText) -> Policy:
        """Read a new policy, or a new version."""
        known = self._policies.get(text.reference.namespace, {}).get(text.reference.uid)
        if known is not None and known.latest == text:
            return known
        return self._enter(self.read(text))

    async def put_aside(self, text: PolicyText) -> None:
        """Read a policy as `put` does, but without holding up the event loop."""
        if len(text.text) > MAX_SIZE:
            self._enter(await asyncio.to_thread(self.read, text))
        else:
            self.put(text)
            await asyncio.sleep(0)

    def _enter(self, policy: Policy) -> Policy:
        """Store a policy. If it has errors, the statements of its last good version stay in force."""
        text = policy.latest
        policies = self._policies.setdefault(text.reference.namespace, {})
        former = policies.get(text.reference.uid)
        # If the former version is in force in spite of its errors, there has never been a good one.
        if policy.errors and former is not None and not (former.errors and former.in_force is former.latest):
            policy = replace(former, latest=text, errors=policy.errors)
        policies[text.reference.uid] = policy
        return policy

    def remove(self, text: PolicyText) -> None:
        """Forget a policy."""
        namespace = text.reference.namespace
        del self._policies[namespace][text.reference.uid]
        if not self._policies[namespace]:
            del self._policies[namespace]

    def selecting(self, pods: Iterable[Endpoint]) -> list[Policy]:
        """Return the policies that select one of some pods, in an order that stays."""
        chosen: set[Policy] = set()
        for pod in pods:
            labels = labels_of(pod)
            for namespace in ("", pod.namespace):
                for policy in self._policies.get(namespace, {}).values():
                    if policy not in chosen and any(
                        statement.selects(pod, labels, _HOST) for statement in policy.statements
                    ):
                        chosen.add(policy)
        return sorted(chosen, key=lambda policy: policy.latest.reference)

    def restrict(self) -> bool:
        """Tell whether a policy anywhere in the cluster may refuse something."""
        return any(statement.refuses for policy in self for statement in policy.statements)

    def is_implied(self, group: Group) -> bool:
        """Tell whether a group only covers further ways to a Service, which no author has written."""
        selection = self._groups.selections.get(group)
        return isinstance(selection, ExposedPorts) or selection is Part.LOAD_BALANCERS

    def read(self, text: PolicyText, manifest: Document | None = None) -> Policy:
        """Return a policy without keeping it. With its `manifest`, it has all problems and their lines."""
        title, value = title_of(text), json.loads(text.text)
        document = Document(title, value) if manifest is None else replace(manifest, value=value)
        most = MAX_PROBLEMS if manifest is None else None
        try:
            found, notes = self._statements(document)
        except DocumentError as error:
            return Policy(
                text, text, tuple(_closing_statements(document)), errors=tuple(error.problems[:most])
            )
        except Exception as error:  # a fault of ours must not stop the policies of others either
            log.exception("cannot read a policy", policy=title)
            problem = document.problem((), f"cannot be read: {error!r}")
            return Policy(text, text, tuple(_closing_statements(document)), errors=(problem,))
        return Policy(
            text,
            text,
            tuple(replace(statement, source=SOURCE) for statement in found),
            notes=tuple(sorted(notes, key=is_about_ingress)[:most]),  # Notes about ingress are cut first.
        )

    def _statements(self, document: Document) -> tuple[list[Statement], list[Problem]]:
        for rule in _rules(document.value):
            _normalise_rule(rule)
        (source,) = documents.read(document)
        _limit(document, _ports_for_names(source.model), MAX_PORTS, "ports for names")
        try:
            found, notes = reader.read(source, self._groups, self._domain, server_names=self._server_names)
        except ValueError as error:  # the full name of a Service is too long
            raise DocumentError.of(document.file, str(error)) from None
        accesses = {
            (ports, peer)
            for statement in found
            for access in statement.opened + statement.checked + statement.denials
            # "Every port" has a range for each protocol, but counts as one.
            for ports in (access.ports[:1] if access.every_port else access.ports)
            for peer in access.peers.groups
            if not self.is_implied(peer)
        }
        _limit(document, len(accesses), MAX_PAIRS, "pairs of a selector and a port")
        return found, [*spelling.of_document(source), *label_values.notes(document), *notes]


def title_of(text: PolicyText) -> str:
    """Return the kind and the name of a policy, such as `EgressPolicy shop/web`."""
    about = text.reference
    return f"{about.kind} {about.namespace}/{about.name}" if about.namespace else f"{about.kind} {about.name}"


def is_about_ingress(note: Problem) -> bool:
    """Tell whether a note only says that ingress is left to the network plugin."""
    return note.path.endswith((".ingress", ".ingressDeny"))


def _ports_for_names(model: object) -> int:
    """Count single ports before they are written out, which could take gigabytes."""
    lists: set[tuple[PortRange, ...]] = set()
    if isinstance(model, documents.EgressPolicy):
        lists = {
            tuple(chain(*entry.ports)) for entry in model.spec.allow or () if entry.names and entry.ports
        }
    elif isinstance(model, CiliumNetworkPolicy):
        rules = (rule for _, spec in model.rules() for rule in spec.egress or () if rule.to_fqdns)
        lists = {entry.ranges() for rule in rules for entry in rule.to_ports or ()}
    # A longer range than MAX_RANGE is never opened for names.
    return sum(last - first + 1 for ranges in lists for _, first, last in ranges if last - first < MAX_RANGE)


def _limit(document: Document, count: int, most: int, unit: str) -> None:
    if count > most:
        raise DocumentError.of(
            document.file, f"has {count:,} {unit}, but the limit is {most:,}: make it smaller"
        )


def _mappings(values: object) -> list[Json]:
    """Return the mappings in a list. The policy is not validated yet, so any value can have any type."""
    return [value for value in values if isinstance(value, dict)] if isinstance(values, list) else []


def _rules(document: Json) -> list[Json]:
    return _mappings([document.get("spec")]) + _mappings(document.get("specs"))


def _normalise_rule(rule: Json) -> None:
    """Empty the ingress rules, whose errors do not matter here, and turn the DNS ports' names into 53."""
    for key in ("ingress", "ingressDeny"):
        if rule.get(key):
            rule[key] = [{}]
    for egress in _mappings(rule.get("egress")) + _mappings(rule.get("egressDeny")):
        for entry in _mappings(egress.get("toPorts")):
            for port in _mappings(entry.get("ports")):
                if port.get("port") in ("dns", "dns-tcp"):
                    port["port"] = "53"


def _closing_statements(document: Document) -> Iterator[Statement]:
    """Yield statements that allow nothing to the pods which a policy with errors would restrict."""
    metadata, native = document.value["metadata"], document.value["kind"] == "EgressPolicy"
    namespace = metadata.get("namespace")
    for rule in _rules(document.value):
        switch = rule.get("enableDefaultDeny")
        default_deny = switch.get("egress") if isinstance(switch, dict) else None
        if default_deny is None:
            # A rule without any direction has a misspelt or misplaced one.
            default_deny = (
                native or "egress" in rule or rule.keys().isdisjoint(("ingress", "ingressDeny", "egressDeny"))
            )
        if "nodeSelector" in rule or not (default_deny or rule.get("egressDeny")):
            continue
        selector = Selector()  # It selects all pods, of the policy's namespace if it has one.
        with suppress(Exception):  # the selector may be the very part that could not be read
            selector = check(Document("", rule.get("endpointSelector")), Selector)
        # A policy with a namespace closes pods in that one, whichever namespace its selector names.
        terms = tuple(
            term for term in selector.requirements() if not (namespace and term.key.endswith(NAMESPACE_LABEL))
        )
        audit = "audit" in (rule.get("mode"), metadata["annotations"].get(MODE_ANNOTATION))
        statement = Statement(document.problem((), ""), namespace, False, terms, audit=audit, source=SOURCE)
        statement.query_limits = QueryLimits.of_annotations(metadata["annotations"])
        key = "deny" if native else "egressDeny"
        if rule.get(key):  # nobody knows what it denies, and other policies may allow that
            cause = Rule(
                document.file, key, "everything, until its errors are fixed", document.file, 0, False
            )
            statement.denials.append(Access(cause, EVERY_PORT, ANYONE))
        yield statement


def groups_of(statements: Iterable[Statement]) -> tuple[set[Group], set[Group]]:
    """Return the groups whose members some statements need, and all that they name.

    Of the peers of a DNS rule it matters only whether the cluster's DNS is among them.
    """
    filled: set[Group] = set()
    named: set[Group] = set()
    for statement in statements:
        for access in statement.opened + statement.checked + statement.denials:
            filled.update(access.peers.groups, access.peers.cluster)
        for _, grant in statement.grants:
            filled.update(grant.never)
        for dns in statement.dns_rules:
            named.update(dns.peers.groups)
    filled.discard(NEVER)
    return filled, filled | named
