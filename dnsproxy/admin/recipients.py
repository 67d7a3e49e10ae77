"""Whom a request for a grant, an audit or a saved name means (explain/entries/recipients.py)."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dnsproxy.admin.http import ApiError, find_endpoint, resolve_reference
from dnsproxy.admin.state import Row
from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.entries import recipients
from dnsproxy.explain.entries.recipients import Recipient
from dnsproxy.rules.clients import as_text, from_text
from dnsproxy.rules.default_sets import default_sets
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.sources.clients.singling import is_one_machine

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.admin.state import State
    from dnsproxy.namemanager.elements import SetSpec
    from dnsproxy.rules.clients import Client


@dataclass
class RecipientRow(Row):
    """An endpoint, or only one `machine` that it has now, or all restricted machines that get a `file`."""

    endpoint_id: str
    machine: str | None
    file: str | None

    @classmethod
    def of(cls, recipient: Recipient) -> RecipientRow:
        """Return the row of a recipient."""
        endpoint, machine, file, _ = recipient
        machine_text = as_text(machine) if machine else None
        return cls(endpoint.key, machine_text, file.name if file else None)


async def find_recipient(state: State, text: str, *, may_be_file: bool = True) -> Recipient:
    """Return whom a name, a reference or an address means. ApiError for nobody, or if it cannot part."""
    name = resolve_reference(state, text)
    if state.endpoints().named(name) is None and (client := _as_client(name)):
        try:
            found = await _by_address(state, client)
        except DnsproxyError as error:
            raise ApiError(409, str(error)) from None
    else:
        found = recipients.by_name(state.endpoints(), state.plan.policy, name) if may_be_file else None
        # A reference stands for the clients that a page has shown. One machine must not become a whole file.
        if found and name != text and is_one_machine(found.endpoint):
            found = None
    return found or Recipient(find_endpoint(state, name))


async def can_part(state: State, text: str) -> bool:
    """Tell whether a command for an address would be accepted. For any other text, nothing has to part."""
    client = _as_client(text)
    if client is None or not isinstance(state.find_client(text), Endpoint):
        return True
    try:
        await _by_address(state, client)
    except (DnsproxyError, ApiError):
        return False
    return True


def _as_client(text: str) -> Client | None:
    try:
        return from_text(text)
    except ValueError:
        return None


async def _by_address(state: State, client: Client) -> Recipient | None:
    neighbours = {address: each.mac for address, each in (await asyncio.to_thread(state.neighbours)).items()}

    def find() -> Recipient | None:
        return recipients.by_address(
            state.endpoints(), client, neighbours, state.rulebook.machines.shared_macs
        )

    found = find()
    if found and found.machine and not state.plan.governs(found.endpoint):
        await state.surveyor.find_restricted_by_user()  # This reads the user's present rules.
        found = find()
    if found is None:
        # A MAC address may be known from earlier, which does not show whose its former IP address is now.
        endpoint = find_endpoint(state, as_text(client))
        if not is_one_machine(endpoint):
            raise recipients.cannot_part(client, endpoint, "it is not in the neighbour table now")
    elif found.machine and not state.plan.governs(found.endpoint) and needs_own_sets(state, found.endpoint):
        reason = "your rules read only the sets `ep.*` of all of them"
        raise recipients.cannot_part(client, found.endpoint, reason)
    return found


def needs_own_sets(state: State, endpoint: Endpoint) -> bool:
    """Tell whether in some IP version, the user's rules read an endpoint's `ep.*` but no default set."""
    defaults = set(state.plan.named_sets(default_sets(state.plan.policy, endpoint).names))
    by_default_sets = {spec.version for spec in _used_sets(state, endpoint) if spec in defaults}
    return any(spec.version not in by_default_sets for spec in sets_in_own_rules(state, endpoint))


def sets_in_own_rules(state: State, endpoint: Endpoint) -> list[SetSpec]:
    """Return those of an endpoint's sets `ep.*` that the user's rules were last found to use."""
    return [spec for spec in _used_sets(state, endpoint) if spec.name.startswith("ep.")]


def _used_sets(state: State, endpoint: Endpoint) -> Sequence[SetSpec]:
    judgement = state.survey.own_rules.endpoints.get(endpoint.key)
    return judgement.used_sets if judgement else ()
