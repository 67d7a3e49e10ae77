"""For `dnsproxy doctor`: whether this host can reach its time servers, also while its clock is wrong.

DNS over TLS needs the right time, and a machine without a battery for its clock needs DNS to get the time.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dns.inet import is_address

from dnsproxy.explain.entries.proposal import allow_command
from dnsproxy.explain.learn import nts_needs
from dnsproxy.install.doctor.results import warning
from dnsproxy.linux import chrony, systemd
from dnsproxy.sources.inputs import governs

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from dnsproxy.config import Config, UpstreamSection
    from dnsproxy.errors import Finding
    from dnsproxy.rules.endpoints import EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.wire.addresses import ServerAddress

_NTP_FILES: Final = (
    "etc/chrony.conf", "etc/chrony/chrony.conf", "etc/chrony/conf.d/*.conf", "etc/chrony.d/*.conf",
    "etc/chrony/sources.d/*.sources", "etc/ntp.conf", "etc/ntpsec/ntp.conf", "etc/openntpd/ntpd.conf",
)  # fmt: skip
_TIMESYNCD_FILES: Final = (
    "usr/lib/systemd/timesyncd.conf", "etc/systemd/timesyncd.conf",
    "usr/lib/systemd/timesyncd.conf.d/*.conf", "etc/systemd/timesyncd.conf.d/*.conf",
)  # fmt: skip
_NTP_SERVER: Final = re.compile(r"^[ \t]*(?:pool|servers?)[ \t]+(?:-[46][ \t]+)?(\S+)", re.MULTILINE)
# The first of these that names a server counts. The last is the comment that shows the built-in servers.
_TIMESYNCD_KEYS: Final = "NTP", "FallbackNTP", "#FallbackNTP"
_POOL: Final = "pool.ntp.org"


def problems(upstream: UpstreamSection, root: Path) -> Iterator[Finding]:
    """Yield a warning if all time servers are looked up over TLS alone."""
    routes = {}
    for name in _time_servers(root):
        servers = _servers_for(name, upstream)
        if is_address(name) or not servers or not all(server.certificate for server in servers):
            return  # One time server is enough.
        domain = _POOL if name.endswith(f".{_POOL}") else name
        routes[domain] = [server.address for server in servers]
    if routes:
        entries = ", ".join(f"{domain}: {json.dumps(addresses)}" for domain, addresses in routes.items())
        problem = (
            "this host looks up its time servers over TLS, which fails while the clock is far off, as it can "
            "be after a power cut; the clock would then never be set"
        )
        fix = f"look them up without TLS, by adding this under `upstream`: routes: {{{entries}}}"
        yield warning(problem, fix)


def blocked_keys(settings: Config, policy: Policy, table: EndpointTable) -> Iterator[Finding]:
    """Yield a warning if an enforced policy keeps chrony from renewing its keys for NTS."""
    unit, sources = chrony.nts_sources()
    endpoint = table.of_unit(unit) or table.host
    is_enforced = policy.restricts(endpoint) and not policy.selection(endpoint).audited
    if not (is_enforced and governs(settings.firewall, endpoint)):
        return
    if entries := list(nts_needs.missing(policy, endpoint, sources)):
        problem = (
            f"the policy of {endpoint.key} does not let chrony renew its keys for NTS, so within weeks the "
            f"clock will get no time from {', '.join(entry.subject for entry in entries)}"
        )
        texts = [entry.as_option() or entry.as_entry() for entry in entries]
        yield warning(problem, allow_command(texts, "-e", endpoint.key, "--save"))


def _time_servers(root: Path) -> list[str]:
    names: list[str] = _NTP_SERVER.findall(_text_of(root, _NTP_FILES))
    # The file of a time daemon that was removed may still be there.
    runs_timesyncd = systemd.show("systemd-timesyncd.service", ["ActiveState"]) == {"ActiveState": ["active"]}
    if runs_timesyncd or not names:
        names = _of_timesyncd(_text_of(root, _TIMESYNCD_FILES))
    return [name.lower().removesuffix(".") for name in names]


def _of_timesyncd(text: str) -> list[str]:
    for key in _TIMESYNCD_KEYS:
        if names := " ".join(re.findall(rf"^[ \t]*{key}[ \t]*=(.*)", text, re.MULTILINE)).split():
            return names
    return []


def _text_of(root: Path, patterns: Sequence[str]) -> str:
    texts = []
    for pattern in patterns:
        for path in sorted(root.glob(pattern)):
            with suppress(OSError):
                texts.append(path.read_text(errors="replace"))
    return "\n".join(texts)


def _servers_for(name: str, upstream: UpstreamSection) -> Sequence[ServerAddress]:
    routes = {domain.lower().removesuffix("."): servers for domain, servers in upstream.routes.items()}
    while name and name not in routes:
        name = name.partition(".")[2]
    return routes.get(name, upstream.servers)
