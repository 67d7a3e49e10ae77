"""The chains that note when an endpoint last opened a connection to a learned address.

    the endpoint's chain ── a learned set has the address ──> the endpoint's noting chain ──> accept, or check

A note is an element of a shared set: the endpoint's tag and the address. Each new connection restarts its
timeout, so the time that is left tells when the last one began. docs/design/firewall.md has the reasons.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.chains import ACCEPT, TAG, Chain, Limit, Lookup, Match, Update, Verdict, tag
from dnsproxy.firewall.maps import USED

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.firewall.chains import Rule

# The limit on an endpoint's notes for further addresses. Its cache is full before it reaches either number.
NEW_NOTES_RATE: Final = 20
NEW_NOTES_BURST: Final = 50_000

# Their names begin like those of an endpoint's other parts, so they are loaded before its chain.
THEN_ACCEPT: Final = Verdict("goto", "dnsproxy/part.use.{}")
THEN_CHECK: Final = Verdict("jump", "dnsproxy/part.check.{}")

_NOT_NEW: Final = Match("ct state", "invalid,established,related,untracked")
_IP: Final = {4: "ip", 6: "ip6"}


def chains(
    rules: Iterable[Rule], endpoint: str, versions: frozenset[int], check: Verdict, *, is_local: bool = False
) -> dict[str, Chain]:
    """Return the noting chains that the rules of an endpoint lead to, for these IP versions.

    For a unit or a user (`is_local`), each UDP packet counts. Its flow may be older than the endpoint, and
    then lacks the label by which a reading of conntrack would find it.
    """
    skipped = (_NOT_NEW, Match("meta l4proto", "udp", differs=True)) if is_local else (_NOT_NEW,)
    endings = {rule[-1] for rule in rules}
    # After a `goto`, a packet that the check refuses returns to the endpoint's chain.
    verdicts = {THEN_ACCEPT: ACCEPT, THEN_CHECK: Verdict("goto", check.chain)}
    return {
        entry.chain.format(endpoint): Chain(_noting_rules(versions, skipped, verdict), endpoint)
        for entry, verdict in verdicts.items()
        if entry in endings
    }


@lru_cache
def _noting_rules(versions: frozenset[int], skipped: Rule, verdict: Verdict) -> tuple[Rule, ...]:
    """Return rules that give every packet the same verdict, whether it can be noted or not."""
    rules: list[Rule] = [(*skipped, verdict)]
    for version in sorted(versions):
        family = Match("meta nfproto", f"ipv{version}")
        # Behind DNAT these two differ, and either may be the learned one.
        original = TAG, f"ct original {_IP[version]} daddr"
        final = TAG, f"{_IP[version]} daddr"
        # The limit is only for new notes. An existing note is always renewed.
        has_no_note = Lookup(original, USED[version], differs=True)
        rules.append((family, has_no_note, Limit(NEW_NOTES_RATE, NEW_NOTES_BURST, over=True), verdict))
        rules.append((family, Update(USED[version], original), Update(USED[version], final)))
    return *rules, (verdict,)


def note_keys(endpoint_key: str, addresses: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return the key of the note for each packed address of an endpoint, given by its `namespace/name`."""
    prefix = b"".join(tag(endpoint_key.replace("/", ".", 1)))
    return {address: prefix + address for address in addresses}
