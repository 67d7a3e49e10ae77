"""DNS servers that this host runs for guests, such as libvirt's dnsmasq.

Such a server is a program of the host, so the host's policy judges the names of its guests. An entry in that
policy would help the guest, but would also open the name for the whole host.
"""

from __future__ import annotations

import asyncio
import json
import pwd
import socket
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from dnsproxy.explain.why.causes import Explained, Explanation
from dnsproxy.explain.why.evidence import ADVICE, GRANT, POLICY, SAVE, Evidence
from dnsproxy.explain.why.refusals import plain
from dnsproxy.linux import interfaces, sockets
from dnsproxy.wire.addresses import DNS_PORT, to_text

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.explain.daemon import Daemon
    from dnsproxy.proxy.records.senders import Sender

GUEST_BRIDGES: Final = ("virbr*", "lxcbr*", "lxdbr*", "incusbr*", "mpqemubr*")
_RESOLVED: Final = "systemd-resolved.service"
_FOR_HOST_ONLY: Final = (_RESOLVED, "nscd.service", "unscd.service", "tailscaled.service")
PAST_RESOLVED: Final = "let it forward to another server than systemd-resolved"


def explain(state: Daemon, name: bytes, explanation: Explanation, evidence: list[Evidence]) -> Explained:
    """Correct the explanation of a name that is denied to the host, if a guest may have asked for it."""
    sender = state.exchange.senders.forwarders.get(name)
    if sender is None or not (served := _served_addresses(state)):
        return explanation, evidence
    if sender.unit in _FOR_HOST_ONLY:
        # These resolvers serve the host, so the explanation stands. But a guests' server may forward to one.
        has_guests = any(interfaces.matches(link, GUEST_BRIDGES) for _, link in socket.if_nameindex())
        if sender.unit == _RESOLVED and has_guests:
            hint = (
                f"systemd-resolved has asked, perhaps for a guest of the DNS server at {served}. To "
                f"exempt that server, add its user to firewall.resolver_users, and {PAST_RESOLVED}"
            )
            return explanation, [Evidence("guests", hint), *evidence]
        return explanation, evidence
    answer = (
        f"{plain(name)} is denied to the DNS server of {sender}: it asks for others, such as virtual "
        "machines, but the host's policy applies to its queries"
    )
    if sender.user in ("root", "0"):  # Exempting root would exempt every program that runs as root.
        advice = "# run that server as a user of its own, and add that user to firewall.resolver_users"
    else:
        user = int(sender.user) if sender.user.isdecimal() else sender.user
        users = json.dumps([*state.settings.firewall.resolver_users, user])
        advice = (
            f"resolver_users: {users}   # under `firewall` in the settings; after a restart of dnsproxy, no "
            "query of that user is filtered"
        )
    # Drop the commands that would open the name for the whole host.
    facts = [line for line in evidence if line.kind not in (GRANT, SAVE, POLICY)]
    return Explanation(answer, advice), [
        Evidence("host", "if this host needs the name itself:"),
        Evidence(ADVICE, explanation.advice),
        *facts,
    ]


async def exempt_senders(resolver_users: Iterable[str | int], senders: Iterable[Sender]) -> list[Evidence]:
    """Return a line for each sender of a refused connection whose lookups bypass the proxy."""
    sending_users = {sender.user for sender in senders}
    lines = []
    for user in resolver_users:
        if sending_users and sending_users & await asyncio.to_thread(_name_and_id, user):
            text = (
                f"the user {user} is in firewall.resolver_users, so its lookups bypass the proxy and open no "
                "address: run that program as another user than the DNS server"
            )
            lines.append(Evidence("exempt", text))
    return lines


def _name_and_id(user: str | int) -> set[str]:
    try:
        entry = pwd.getpwuid(user) if isinstance(user, int) else pwd.getpwnam(user)
    except (KeyError, ValueError):
        return {str(user)}
    return {entry.pw_name, str(entry.pw_uid)}


def _served_addresses(state: Daemon) -> str:
    """List the addresses at which other machines can ask another DNS server of this host."""
    ours = {address for address, port in state.settings.listen if port == DNS_PORT}
    others = set(map(to_text, sockets.bound_to(DNS_PORT))) - ours
    return ", ".join(sorted(address for address in others if not ip_address(address).is_loopback))
