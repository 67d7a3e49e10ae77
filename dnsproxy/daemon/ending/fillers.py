"""A *filler* is a restricted endpoint whose addresses go into sets, for the user's own rules to admit."""

from __future__ import annotations

from ipaddress import ip_network
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.rules.own_sets import expects_restriction, lacks_sets_mode, restricting_sets
from dnsproxy.wire.addresses import inside

if TYPE_CHECKING:
    from dnsproxy.namemanager.elements import SetSpec
    from dnsproxy.namemanager.plan import Place, Plan

SetId = tuple[str, str, str]  # family, table and name


class Filler(NamedTuple):
    """What has to be known of a filler after it has changed or gone. All of it can be stored as JSON."""

    key: str
    sets: tuple[SetId, ...]  # its sets `ep.*`, and those that its restricting policies name
    is_enforced: bool  # It is not in audit mode, and its sets are for more than logins.
    is_host: bool
    networks: tuple[str, ...]
    macs: tuple[str, ...]  # in hexadecimal

    def has_machine(self, address: bytes, mac: bytes) -> bool:
        """Tell whether another machine than this host is one of its clients."""
        return mac.hex() in self.macs or inside(address, tuple(map(ip_network, self.networks)))


def filler_of(plan: Plan, place: Place) -> Filler | None:
    """Describe an endpoint under the present rules, or return None if it is no filler."""
    endpoint, policy = place.view.endpoint, plan.policy
    selection = policy.selection(endpoint)
    if plan.governs(endpoint) or not selection.restricted:
        return None
    # If every name resolves and only single entries have a set, those sets may be there for routing.
    has_set_for_all_names = any(statement.sets for statement in selection.deciding)
    if not has_set_for_all_names and any(map(lacks_sets_mode, selection.deciding)):
        return None

    specs = *place.sets.values(), *plan.named_sets(restricting_sets(policy, endpoint))
    return Filler(
        key=place.key,
        sets=tuple(map(set_id, specs)),
        is_enforced=expects_restriction(policy, endpoint) or selection.has_timed_audit,
        is_host=endpoint.is_host,
        networks=tuple(map(str, endpoint.prefixes)),
        macs=tuple(mac.hex() for mac in endpoint.macs),
    )


def set_id(spec: SetSpec) -> SetId:
    """Return the three names by which rules know a set."""
    return spec.family, spec.table, spec.name
