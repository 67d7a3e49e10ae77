"""The results of inspection.py, and their words for the headline.

A *fault* is a finding about something that the rules certainly do wrong. It is only a warning if the endpoint
may avoid it by sending other packets.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from dnsproxy.errors import FAILURES, Finding
from dnsproxy.explain.status.findings import CLOSED, NO_DNS, OPEN, PORTS
from dnsproxy.util.words import counted

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.namemanager.elements import SetSpec
    from dnsproxy.rules.compiled import Port


class Answer(NamedTuple):
    """What the rules do with one connection. All fields are empty if it does not come their way."""

    passes: bool = False
    port: Port | None = None  # on which it passes
    refuser: str = ""  # the chain that refuses it, in words
    refusing_chains: tuple[str, ...] = ()  # all that refuse its first packet
    fix: str = ""
    doubt: str = ""  # why neither can be told, or nothing about the replies
    refused: str = "it"  # or, for example, "the replies to it"
    sets: Sequence[SetSpec] = ()  # those of the endpoint's sets in the kernel that have the address
    lookup: Finding | None = None  # what keeps the endpoint from asking the proxy


class Judgement(NamedTuple):
    """What the rules do with one endpoint. Without faults and without a doubt, they restrict it."""

    endpoint: str
    faults: Sequence[Finding] = ()
    doubt: str = ""  # why a part of that cannot be told
    is_web_open: bool = False  # an exception lets HTTPS pass to every address
    used_sets: Sequence[SetSpec] = ()  # those of its sets that some rule looks into
    only_version: int = 0  # It is restricted over this IP version, and the other one may be open.
    log_prefix: str = ""  # with which its table reports to our log group, so that nothing is recorded
    lacks_listener: bool = False  # It is another machine, and the proxy listens only on loopback.
    lacks_rules: bool = False  # It depends on named sets that no rule uses.

    @property
    def restricts(self) -> bool:
        """Whether the rules certainly limit the endpoint to its sets, and let it use them."""
        fails = any(fault.severity in FAILURES for fault in self.faults)
        return bool(self.used_sets) and not self.doubt and not fails


@dataclass(frozen=True)
class Report:
    """The judgements by the keys of their endpoints, and the faults that concern our own queries."""

    endpoints: dict[str, Judgement] = field(default_factory=dict)
    upstream: list[Finding] = field(default_factory=list)
    refuses_daemon: bool = False  # Our own HTTPS connections do not pass by their mark alone.
    # By the keys of endpoints, the sets that admit them to a denied address although no file says so.
    admitted_by: dict[str, set[str]] = field(default_factory=dict)

    @property
    def faults(self) -> list[Finding]:
        """All that is certainly wrong."""
        faults = list(self.upstream)
        for judgement in self.endpoints.values():
            faults += judgement.faults
        return faults

    @property
    def without_rules(self) -> set[str]:
        """The keys of the endpoints whose rules are gone."""
        return {key for key, judgement in self.endpoints.items() if judgement.lacks_rules}

    def summary(self) -> str:
        """Return the most important result as a sentence, or "" if there is none."""
        if self.upstream:
            return "your firewall rules block the queries of dnsproxy"
        if keys := self.subjects_of(OPEN):
            return f"your firewall rules let {_who(keys)} reach any address"
        if keys := self.subjects_of(NO_DNS):
            return f"your firewall rules block the DNS of {_who(keys)}"
        if keys := self.subjects_of(PORTS):
            return f"your firewall rules and the settings disagree about the ports of {_who(keys)}"
        if keys := self.subjects_of(CLOSED):
            return f"your firewall rules refuse allowed addresses to {_who(keys)}"
        judgements = self.endpoints.values()
        if keys := [each.endpoint for each in judgements if each.doubt]:
            return f"your firewall rules decide, and dnsproxy cannot tell what they do with {_who(keys)}"
        if not judgements:
            return ""
        sentence = f"your firewall rules restrict {_who(list(self.endpoints))}"
        for version in (4, 6):
            keys = [each.endpoint for each in judgements if each.only_version == version]
            if len(keys) == len(judgements):
                sentence += f" over IPv{version}"
            elif keys:
                sentence += f", {_who(keys)} only over IPv{version}"
        if any(each.is_web_open for each in judgements):
            sentence += ", except on port 443"
        return sentence

    def subjects_of(self, code: str) -> list[str]:
        """Return the endpoints or servers that have a fault which they cannot avoid."""
        return [fault.subject for fault in self.faults if fault.code == code and fault.severity in FAILURES]


def _who(keys: Sequence[str]) -> str:
    return keys[0] if len(keys) == 1 else counted(len(keys), "endpoint", "endpoints")
