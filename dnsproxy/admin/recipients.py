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
from dnsproxy.rules.singling import is_one_machine

if TYPE_CHECKING:
    from dnsproxy.admin.state import State
    from dnsproxy.namemanager.elements import SetSpec
    from dnsproxy.rules.clients import Client
    from dnsproxy.rules.endpoints import Endpoint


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
        return cls(endpoint.key, as_text(machine) if machine else None, file.name if file else None)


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
    if found and found.machine and not state.plan.governs(found.endpoint):
        endpoint = found.endpoint
        if sets_in_own_rules(state, endpoint) and not default_sets(state.plan.policy, endpoint).names:
            raise recipients.cannot_part(
                client, endpoint, "your rules read only the sets `ep.*` of all of them"
            )
    return found


def sets_in_own_rules(state: State, endpoint: Endpoint) -> list[SetSpec]:
    """Return those of an endpoint's sets `ep.*` that the user's rules were last found to use."""
    judgement = state.survey.own_rules.endpoints.get(endpoint.key)
    return [spec for spec in judgement.used_sets if spec.name.startswith("ep.")] if judgement else []
