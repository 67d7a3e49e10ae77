"""What an installation would gain from the latest `defaults`, in words for `doctor` and `why`."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from dnsproxy import defaults

if TYPE_CHECKING:
    from dnsproxy.config import Config
    from dnsproxy.defaults import Recommendation

LINE: Final = f'defaults: "{defaults.LATEST}"'
GAINS: Final = {
    "firewall.transparent": "queries pass a NetworkPolicy that allows only the cluster's DNS",
    "kubernetes.node_backends": "a Service's name opens no backend on a node",
    "kubernetes.port_53": "a rule for port 53 without names lets a pod reach that server",
    "policy.server_names": "ports with Cilium's serverNames are open for those names",
    "policy.follow_cnames": "a client may look up the CNAME targets of an allowed name",
    "cache.renew": "an address stays open while its name still has it",
    "zombies.grace": "an address stays open for two hours after its last use",
    "firewall.hold_dns_at_boot": "no lookup is discarded during a boot",
}
HOSTS_GAIN: Final = "an allowed name opens its addresses from /etc/hosts"
AUDIT_GAIN: Final = "audit mode changes no answer"  # This has no setting of its own.


def gains(settings: Config) -> list[str]:
    """Return what the latest defaults would change. They leave the settings that the user has written."""
    found = []
    for setting, recommendation in _not_followed(settings).items():
        if not _is_written(settings, recommendation):
            found.append(GAINS[setting])
    if settings.firewall.governs and not settings.has_defaults("0.4.0"):
        found.append(AUDIT_GAIN)
    holds_containers = settings.docker is not None and settings.docker.unknown == "hold"
    is_closed = settings.firewall.closed_at_boot or settings.has_defaults("0.4.0")
    if holds_containers and not is_closed:
        found.append("containers wait for the daemon at boot")
    if not settings.has_defaults("0.5.0"):
        if settings.firewall.inside or settings.firewall.host:
            found.append("the daemon is ready before the network comes up")
        if settings.firewall.inside:
            found.append("foreign names cannot open the IPv6 addresses of your own network")
        if settings.firewall.host or settings.firewall.units:
            found.append(HOSTS_GAIN)
        if settings.firewall.units:
            found.append("a user's IDs in /etc/subuid follow the user's policy")
        if settings.kubernetes is None:
            found.append("a missing address or an error in a policy does not stop a start")
        else:
            found.append("pods reach the DNS servers and the node addresses that Cilium would allow")
    return found


def place_of_line(settings: Config) -> str:
    """Return where the user writes `LINE`."""
    if settings.kubernetes is not None:
        return "under `agent` in the chart's values"
    return "in the settings"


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
        section, key, value, _ = recommendation
        if getattr(getattr(settings, section), key) != value:
            differing[f"{section}.{key}"] = recommendation
        else:
            differing.pop(f"{section}.{key}", None)  # An earlier version has recommended another value.
    if not (settings.firewall.inside or settings.firewall.host):
        differing.pop("firewall.hold_dns_at_boot", None)  # It would have no effect.
    return differing


def _is_written(settings: Config, recommendation: Recommendation) -> bool:
    written = settings.with_defaults(None)  # Otherwise, the values of older defaults would count as written.
    return recommendation.key in getattr(written, recommendation.section).model_fields_set
