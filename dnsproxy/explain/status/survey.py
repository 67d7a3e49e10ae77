"""The evidence for findings that has to be read from the kernel or from files.

It is read when somebody asks for the state, so an idle daemon reads nothing.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.daemon import Survey
from dnsproxy.explain.own_rules import questions
from dnsproxy.explain.status import failover
from dnsproxy.explain.status.enforcement import Mode, enforcement
from dnsproxy.explain.status.outsiders import find_outsiders
from dnsproxy.explain.status.unrouted import find_unrouted
from dnsproxy.explain.why import surroundings
from dnsproxy.rules.grants import has_user_set
from dnsproxy.rules.own_sets import clients_fill_user_sets
from dnsproxy.util.beat import beat

if TYPE_CHECKING:
    from dnsproxy.errors import Finding
    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.namemanager.elements import SetSpec

_OBSTACLES_PERIOD: Final = 5.0  # seconds; the dashboard asks more often, and other firewalls can be large
_OUTSIDERS_PERIOD: Final = 5.0  # seconds
_RULES_SHARE: Final = 0.02  # of the time; a large ruleset that keeps changing is read less often
_RULES_MAX_AGE: Final = 300.0  # seconds; a new route can change what the same rules do


class Surveyor:
    """Renews `Daemon.survey`, as a whole or in the parts that a reader needs."""

    def __init__(self, state: Daemon) -> None:
        self._state = state
        self._refreshing = asyncio.Lock()
        self._rules_due_at = 0.0

    async def refresh(self, max_age: float = 0.0) -> None:
        """Replace the survey, unless it is younger than `max_age` seconds."""
        state = self._state
        if state.clock() - state.survey.taken_at >= max_age:
            state.survey = await _take_survey(state, state.survey)

    async def refresh_enforcement(self, *, with_rules: bool = True) -> None:
        """Renew only the parts that decide whether the proxy is enforcing."""
        state = self._state
        if state.manager.governor.firewall is None:  # Then it never is.
            return
        async with self._refreshing:  # A result for former endpoints must not replace a newer one.
            with suppress(DnsproxyError, OSError):  # While the kernel does not answer, the last result stays.
                found = await _report_outsiders(state)
                state.survey = replace(state.survey, outsiders=found)
                if with_rules:
                    await self._refresh_own_rules()

    async def watch_enforcement(self) -> None:
        """Keep these parts true for readers that cannot wait. A device comes and goes without any sign."""
        while True:
            await beat(_OUTSIDERS_PERIOD)
            await self.refresh_enforcement(with_rules=self._state.clock() >= self._rules_due_at)

    async def find_restricted_by_user(self) -> set[str]:
        """Return the keys of the endpoints that the user's rules restrict. A large ruleset is read rarely."""
        state = self._state
        if state.surroundings.has_kernel and state.clock() >= self._rules_due_at:
            async with self._refreshing:
                with suppress(DnsproxyError, OSError):  # The last result stays.
                    await self._refresh_own_rules()
        return {key for key, judgement in state.survey.own_rules.endpoints.items() if judgement.restricts}

    async def _refresh_own_rules(self) -> None:
        """Judge the user's rules again, unless neither they nor the policies have changed lately."""
        from dnsproxy.nftables.connection import current_generation  # noqa: PLC0415 - it loads pyroute2

        state = self._state
        inputs = current_generation(), state.plan.force, state.clock() // _RULES_MAX_AGE
        if inputs == state.survey.judged_inputs:
            return
        began = state.clock()
        report = await questions.about_everything(state)
        state.survey = replace(state.survey, own_rules=report, judged_inputs=inputs)
        self._rules_due_at = began + (state.clock() - began) / _RULES_SHARE


async def _take_survey(state: Daemon, former: Survey) -> Survey:
    """Read all evidence now."""
    survey = Survey(state.clock(), outsiders=former.outsiders, obstacles_at=former.obstacles_at)
    with suppress(DnsproxyError, OSError):  # The state is shown also while the kernel does not answer.
        if enforcement(state).mode is Mode.SETS_ONLY:
            survey.rules = await state.sets.count_rules()
        if survey.rules:
            survey.unused_sets = await _find_unused_sets(state)
        survey.own_rules = await questions.about_everything(state)
        survey.bypass = await questions.about_resolver(state)
        survey.lacks_folder = state.settings.docker is not None and not state.folder().exists()
        survey.runs_vrrp = failover.runs_vrrp()
        survey.outsiders = await _report_outsiders(state)
        if not state.settings.firewall.inside:
            survey.unrouted = await find_unrouted(state)
        is_due = survey.taken_at - former.obstacles_at > _OBSTACLES_PERIOD
        if is_due or former.obstacles or former.saved_copies:
            copies = surroundings.saved_table()
            survey.saved_copies = await asyncio.to_thread(lambda: list(copies))
            survey.obstacles, survey.obstacles_at = await _find_obstacles(state), survey.taken_at
    return survey


async def _report_outsiders(state: Daemon) -> dict[str, Finding]:
    return {key: outsider.finding() for key, outsider in (await find_outsiders(state)).items()}


async def _find_unused_sets(state: Daemon) -> list[tuple[str, ...]]:
    """Return the `spec.set` of each restricting policy whose addresses no firewall rule reads."""
    plan = state.plan
    endpoint_sets: dict[tuple[str, ...], list[SetSpec]] = {}  # Rules may read these instead.
    for place in plan.places.values():
        selection = plan.policy.selection(place.view.endpoint)
        if selection.audited:
            continue
        for statement in selection.deciding:
            if statement.default_deny and has_user_set(statement.sets):
                endpoint_sets.setdefault(statement.sets, []).extend(place.sets.values())
    unused = []
    for names, specs in endpoint_sets.items():
        if not await state.sets.count_rules([*plan.named_sets(names), *specs]):
            unused.append(names)
    return unused


async def _find_obstacles(state: Daemon) -> list[Finding]:
    if state.manager.governor.firewall is None:
        return []
    settings = state.settings
    bridges = [interface.name for interface in state.plan.force.interfaces] if settings.docker else []
    table, inside = settings.sets.table, settings.firewall.inside
    has_user_sets = bool(inside) and clients_fill_user_sets(state.plan.policy, state.endpoints().endpoints)

    def read() -> list[Finding]:
        found = list(surroundings.of_forwarding(table, inside, has_user_sets=has_user_sets))
        for bridge in bridges:
            found += surroundings.forwarding_off(4, bridge)
        return [obstacle.finding() for obstacle in dict.fromkeys(found) if obstacle.certain]

    return await asyncio.to_thread(read)
