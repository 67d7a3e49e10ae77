"""The setting `defaults`: the values that each release recommends, and the behaviour that it brings.

The default of a released setting never changes, so that an upgrade opens and closes nothing. A release puts
its better values here instead, and an installation chooses them with `defaults: "VERSION"`. A version
includes the values of all versions before it. The entry of a version must not change after its release.
"""

from __future__ import annotations

import re
from enum import Enum
from typing import TYPE_CHECKING, Final, NamedTuple

from pydantic import BaseModel

from dnsproxy import __version__

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


class Recommendation(NamedTuple):
    """The value that a release recommends for one setting."""

    section: str
    key: str
    value: object
    kubernetes_only: bool = False
    unless: tuple[str, str] | None = None  # another key of the section, and the value that rules this out

    def suits(self, section: Mapping[str, object] | BaseModel) -> bool:
        """Tell whether the value is recommended beside the other settings of its section."""
        return self.unless is None or self.unless not in dict(section).items()


BY_VERSION: Final[dict[str, tuple[Recommendation, ...]]] = {
    "0.2.0": (),  # the defaults of the settings themselves
    "0.3.0": (
        # Network plugins need this. Elsewhere NAT suits more firewalls and kernels, and is faster.
        Recommendation("firewall", "transparent", value=True, kubernetes_only=True),
        Recommendation("kubernetes", "node_backends", "deny", kubernetes_only=True),
        Recommendation("kubernetes", "port_53", "policy", kubernetes_only=True),
        Recommendation("policy", "server_names", "check"),
    ),
    "0.4.0": (
        Recommendation("policy", "follow_cnames", value=True),
        Recommendation("cache", "renew", value=True),
        Recommendation("zombies", "grace", 7200.0),  # chrony polls at least every 1,024 seconds
        Recommendation("firewall", "hold_dns_at_boot", 60.0),
    ),
    "0.5.0": (
        Recommendation("firewall", "hold_dns_at_boot", 0.0),  # The daemon is ready before the network.
    ),
    "0.6.0": (),
    "0.7.0": (),
    "0.8.0": (),
    "0.9.0": (),
    "0.10.0": (
        # Stub resolvers wait five seconds. With `release`, the user has chosen an early answer instead.
        Recommendation("sets", "hold", 4.0, unless=("on_timeout", "release")),
    ),
    "0.11.0": (),
    "0.12.0": (),
}
LATEST: Final = list(BY_VERSION)[-1]
# What the latest recommended value of each setting brings.
GAINS: Final = {
    "firewall.transparent": "queries pass a NetworkPolicy that allows only the cluster's DNS",
    "kubernetes.node_backends": "a Service's name opens no backend on a node",
    "kubernetes.port_53": "a rule for port 53 without names lets a pod reach that server",
    "policy.server_names": "ports with Cilium's serverNames are open for those names",
    "policy.follow_cnames": "a client may look up the CNAME targets of an allowed name",
    "cache.renew": "an address stays open while its name still has it",
    "zombies.grace": "an address stays open for two hours after its last use",
    "firewall.hold_dns_at_boot": "no lookup is discarded during a boot",
    "sets.hold": "no lookup fails while another program loads a large set",
}

_VERSION = re.compile(r"[0-9]{1,9}\.[0-9]{1,9}\.[0-9]{1,9}")


class Behaviour(Enum):
    """What `defaults` selects without a setting: the first version that has it, and what the user gains.

    Code asks `Config.has`. `doctor` and the manual list these rows.
    """

    AUDIT_ONLY_OBSERVES = "0.4.0", "audit mode changes no answer"
    SERVERS_BY_NAME = "0.4.0", "a policy can allow a DNS server by its name"
    CONTAINERS_WAIT_AT_BOOT = "0.4.0", "containers wait for the daemon at boot"
    FIRST_POLICY_LOOKUPS = "0.4.0", "an endpoint's first policy keeps its connections to allowed names"
    LEARN_NETWORKS = "0.4.0", "a learned policy allows the network around a private address"
    SHORT_CONNECTIONS = "0.4.0", "a short connection counts as a use of its address"

    EARLY_START = "0.5.0", "the daemon is ready before the network comes up"
    SET_MARKS = "0.5.0", "outdated addresses that your saved rules bring back leave your sets"
    INSIDE_PREFIXES = "0.5.0", "foreign names cannot open the IPv6 addresses of your own network"
    HOSTS_FILE = "0.5.0", "an allowed name opens its addresses from /etc/hosts"
    SUBORDINATE_IDS = "0.5.0", "a user's IDs in /etc/subuid follow the user's policy"
    FOLLOW_DNAMES = "0.5.0", "a DNAME counts as an alias"
    PODS_AS_IN_CILIUM = "0.5.0", "pods reach the DNS servers and the node addresses that Cilium would allow"
    RARER_RENEWALS = "0.5.0", "idle names are looked up less often"
    WAITING_START = "0.5.0", "a missing address or an error in a policy does not stop a start"

    DYNDNS_ERROR_PAGES = "0.6.0", "a DynDNS record recovers from an error page of its provider"
    LATE_RESOLVER_USERS = "0.6.0", "a missing user in firewall.resolver_users does not stop a start"
    DNS_BACKEND_PORTS = "0.6.0", "a rule for the port on which the cluster's DNS pods listen covers queries"
    LAST_SERVERS = "0.6.0", "DNS keeps working if resolv.conf is pointed at the proxy"

    OWN_RULES_ERRORS = "0.7.0", "doctor fails if your own firewall rules do not do what the policies expect"
    DENIED_STARS = "0.7.0", "with `subdomains`, `*.NAME` in a list under `deny` also denies NAME itself"
    OWN_RULES_REPORTS = "0.7.0", "`why` and `learn` see connections under your own firewall rules"

    OPEN_RULES_FAIL = "0.8.0", "status fails while your own rules are gone, or leave an endpoint open"
    DYNDNS_CHECKS_DNS = "0.8.0", "a DynDNS record that is wrong in DNS is reported, and repaired once"
    DYNDNS_STABLE_IPV6 = "0.8.0", "DynDNS publishes this host's stable IPv6 address"
    TOLERANT_LISTS = "0.8.0", "a list may have a few invalid lines, and more lines of AdGuard and dnsmasq"
    CUT_LISTS = "0.8.0", "a list that has lost most of its names waits for `dnsproxy reload`"
    WHOLE_USE_ERRORS = "0.8.0", "doctor fails if your own rules refuse the DNS or the replies of an endpoint"

    EARLY_REPEATS = "0.9.0", "a lost query is repeated early, at the same server"
    SHORT_FAILURES = "0.9.0", "a failed lookup is cached for five seconds at most"
    NO_LOOPBACK_OFFERS = "0.9.0", "`why` offers no entry for a loopback or link-local address"

    def __init__(self, version: str, gain: str) -> None:
        self.version = version
        self.gain = gain

    def is_in(self, chosen: str | None) -> bool:
        """Tell whether the `chosen` value of `defaults` selects this behaviour."""
        return includes(chosen, self.version)


def checked_version(value: object) -> str:
    """Return the value of the setting `defaults`; ValueError if it is not a version in the table."""
    if not isinstance(value, str) or not _VERSION.fullmatch(value):
        raise ValueError(f'invalid version {value!r}: expected three numbers in quotes, such as "{LATEST}"')
    if value in BY_VERSION:
        return value
    if _numbers(value) > _numbers(__version__):
        raise ValueError(
            f'version {value} is newer than this dnsproxy ({__version__}): upgrade it, or write "{LATEST}"'
        )
    known = ", ".join(f'"{version}"' for version in BY_VERSION)
    raise ValueError(f"unknown version {value}: expected one of {known}")


def includes(chosen: str | None, version: str) -> bool:
    """Tell whether the `chosen` value of `defaults` includes the defaults of `version`."""
    return chosen is not None and _numbers(chosen) >= _numbers(version)


def recommendations(chosen: str | None, *, kubernetes: bool) -> Iterator[Recommendation]:
    """Yield what the `chosen` version recommends, oldest first. `kubernetes` is true for a node agent."""
    for version, added in BY_VERSION.items():
        if not includes(chosen, version):
            break
        for recommendation in added:
            if kubernetes or not recommendation.kubernetes_only:
                yield recommendation


def filled_in(settings: dict[str, object]) -> dict[str, object]:
    """Return unchecked settings with the values of their `defaults` for the keys that they leave out."""
    chosen = settings.get("defaults")
    if not isinstance(chosen, str) or chosen not in BY_VERSION:
        return settings  # If the value is invalid, the check of the settings reports it.
    recommended: dict[str, dict[str, object]] = {}
    for each in recommendations(chosen, kubernetes=settings.get("kubernetes") is not None):
        written = settings.get(each.section, {})
        if isinstance(written, dict | BaseModel) and each.suits(written):
            recommended.setdefault(each.section, {})[each.key] = each.value
    filled = dict(settings)
    for section, values in recommended.items():
        written = settings.get(section, {})
        if isinstance(written, BaseModel):  # A program has passed the section as an object.
            unset = {key: value for key, value in values.items() if key not in written.model_fields_set}
            filled[section] = written.model_copy(update=unset)
        elif isinstance(written, dict):
            filled[section] = values | written
    return filled


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in version.split(".")[:3])
