"""What an installation would gain from the latest `defaults`, in words for the commands and the log."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from dnsproxy import defaults
from dnsproxy.defaults import GAINS, Behaviour

if TYPE_CHECKING:
    from dnsproxy.config import Config
    from dnsproxy.defaults import Recommendation
    from dnsproxy.errors import Problem

LINE: Final = f'defaults: "{defaults.LATEST}"'


def gains(settings: Config) -> list[str]:
    """Return what the latest defaults would change. They leave the settings that the user has written."""
    found = []
    for setting, recommendation in _not_followed(settings).items():
        if not _is_written(settings, recommendation):
            found.append(GAINS[setting])
    matters = _relevance(settings)
    missing = [behaviour for behaviour in Behaviour if not settings.has(behaviour)]
    return found + [behaviour.gain for behaviour in missing if matters.get(behaviour, True)]


def _relevance(settings: Config) -> dict[Behaviour, bool]:
    """Return whether each behaviour would change this installation. Unlisted behaviours matter everywhere."""
    firewall = settings.firewall
    is_agent = settings.kubernetes is not None
    holds_containers = settings.docker is not None and settings.docker.unknown == "hold"
    may_have_own_rules = not is_agent and not (firewall.host and firewall.has_clients)
    return {
        Behaviour.AUDIT_ONLY_OBSERVES: firewall.governs,
        Behaviour.SERVERS_BY_NAME: firewall.governs,
        Behaviour.CONTAINERS_WAIT_AT_BOOT: holds_containers and not firewall.closed_at_boot,
        Behaviour.FIRST_POLICY_LOOKUPS: firewall.governs,
        Behaviour.SHORT_CONNECTIONS: not settings.cache.renew,
        Behaviour.EARLY_START: bool(firewall.inside) or firewall.host,
        Behaviour.DYNDNS_ERROR_PAGES: not is_agent,
        Behaviour.DYNDNS_CHECKS_DNS: not is_agent,
        Behaviour.DYNDNS_STABLE_IPV6: not is_agent,
        Behaviour.LATE_RESOLVER_USERS: bool(firewall.resolver_users),
        Behaviour.LAST_SERVERS: not is_agent,
        Behaviour.OWN_RULES_ERRORS: may_have_own_rules,
        Behaviour.OWN_RULES_REPORTS: may_have_own_rules,
        Behaviour.OPEN_RULES_FAIL: may_have_own_rules,
        Behaviour.WHOLE_USE_ERRORS: may_have_own_rules,
        Behaviour.DENIED_STARS: not is_agent,
        Behaviour.TOLERANT_LISTS: not is_agent,
        Behaviour.CUT_LISTS: not is_agent,
        Behaviour.SET_MARKS: not is_agent,
        Behaviour.INSIDE_PREFIXES: bool(firewall.inside) or not firewall.has_clients,
        Behaviour.HOSTS_FILE: firewall.host or firewall.units,
        Behaviour.SUBORDINATE_IDS: firewall.units,
        Behaviour.PODS_AS_IN_CILIUM: is_agent,
        Behaviour.DNS_BACKEND_PORTS: is_agent,
        Behaviour.RARER_RENEWALS: settings.cache.renew,
        Behaviour.WAITING_START: not is_agent,
    }


def place_of_line(settings: Config) -> str:
    """Return where the user writes `LINE`."""
    if settings.kubernetes is not None:
        return "under `agent` in the chart's values"
    return "in the settings"


def notes_on_missing_line(settings: Config) -> list[Problem]:
    """Return a note if the settings have no `defaults`. The chart reports that for a node agent."""
    if settings.defaults is not None or settings.kubernetes is not None:
        return []
    message = (
        f"without `defaults`, dnsproxy behaves like version 0.2.0. In a new file, add the line `{LINE}`. "
        'For an existing installation, first read "Older defaults" in docs/compatibility.md'
    )
    return [settings.problem((), message)]


def advice(settings: Config, setting: str) -> str:
    """Return the line that gives a setting such as `cache.renew` its recommended value; "" if it has it."""
    recommendation = _not_followed(settings).get(setting)
    if recommendation is None:
        return ""
    line, place = LINE, place_of_line(settings)
    if _is_written(settings, recommendation):  # That would win over `defaults`.
        line = f"{recommendation.key}: {json.dumps(recommendation.value)}"
        place = f"under `{recommendation.section}` in the settings"
    return f"{line}   # {place}; after a restart of dnsproxy, {GAINS[setting]}"


def _not_followed(settings: Config) -> dict[str, Recommendation]:
    """Return the latest recommendations from which the settings differ, by the name of the setting."""
    latest = defaults.recommendations(defaults.LATEST, kubernetes=settings.kubernetes is not None)
    differing = {}
    for recommendation in latest:
        section, key, value, *_ = recommendation
        present = getattr(settings, section)
        if getattr(present, key) != value and recommendation.suits(present):
            differing[f"{section}.{key}"] = recommendation
        else:
            differing.pop(f"{section}.{key}", None)  # An earlier version has recommended another value.
    if not (settings.firewall.inside or settings.firewall.host):
        differing.pop("firewall.hold_dns_at_boot", None)  # It would have no effect.
    return differing


def _is_written(settings: Config, recommendation: Recommendation) -> bool:
    written = settings.with_defaults(None)  # Otherwise, the values of older defaults would count as written.
    return recommendation.key in getattr(written, recommendation.section).model_fields_set
