"""The sentences that people are told of a record, as notices.

A notice has a topic and a key. It becomes an event only if the key differs from the last one of its topic,
so an outage is one event, and not one for each check. The last keys are stored: a restart repeats nothing.
A notice without a topic is always announced. One with a topic but no key, such as `Notice("hold")`, announces
nothing and clears the topic, so that the same problem is announced again if it returns.

The topic "trouble" has the reason of the last warning that the hook has heard, until that problem has ended.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from dnsproxy.dyndns.outcomes import Code, printable
from dnsproxy.dyndns.plan import LOST_AFTER, NOCHG_MOST, RULES, Kind
from dnsproxy.dyndns.status import advice, mismatch_message
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from dnsproxy.dyndns.domain import Domain
    from dnsproxy.dyndns.outcomes import Reply, Unavailable
    from dnsproxy.dyndns.plan import RecordState, Target, UpdateHold


FLAPS: Final = (
    "the address changes back and forth, so it is updated at most once an hour. If this host has two "
    "internet connections, select one under sources, such as interface:ppp0"
)


# The reasons of events that the hook hears. Its warnings are followed by DynDnsRecovered or an update.
HOOKED: Final = {
    "DynDnsUpdateCompleted", "DynDnsUpdateHalted", "DynDnsUpdateBlocked", "SecretMissing", "IpAddressLost",
    "DynDnsRecovered",
}  # fmt: skip
# The hook also hears this topic, but not the DnsMismatch that only quotes a reply of the provider.
MISMATCH: Final = "mismatch"


class Notice(NamedTuple):
    """A possible event; see above for `topic` and `key`."""

    topic: str
    key: str = ""
    reason: str = ""
    type: Literal["Normal", "Warning"] = "Normal"
    message: str = ""


def of_enabled(*, enabled: bool) -> Notice:
    """Return the notice that the record is disabled."""
    message = "enabled is false: no updates are sent, and the provider keeps the last address"
    return Notice("disabled", "" if enabled else "yes", "DynDnsUpdateDisabled", "Normal", message)


def of_password(problem: str) -> Notice:
    """Return the notice that the password is missing; without a problem, that it is there."""
    key = "missing" if problem else ""
    return Notice("secret", key, "SecretMissing", "Warning", problem)


def of_search(why: Unavailable | None) -> Notice:
    """Return the notice about a family without an address."""
    if why is None:
        return Notice("address")
    return Notice("address", why.why.value, why.why.value, "Warning", why.reason)


def of_loss(why: Unavailable | None, since: float | None, now: float) -> Notice:
    """Return the notice that an address is missing for half a day."""
    if why is None or since is None or now - since < LOST_AFTER:
        return Notice("lost")
    return Notice(
        "lost", "yes", "IpAddressLost", "Warning", f"no address detected for 12 hours: {why.reason}"
    )


def of_target(accepted: Target | None, target: Target) -> Notice:
    """Return the notice that the wanted addresses are not the accepted ones."""
    if accepted is None or accepted.addresses == target.addresses:
        return Notice("change")
    both = f"{', '.join(accepted.addresses)} -> {', '.join(target.addresses)}"
    return Notice("change", both, "IpAddressChanged", "Normal", both)


def of_flapping(*, flapping: bool) -> Notice:
    """Return the notice that the address changes back and forth."""
    return Notice("flapping", "yes" if flapping else "", "IpAddressFlapping", "Warning", FLAPS)


def of_no_update(target: Target) -> Notice:
    """Return the notice that the provider has the wanted addresses already."""
    text = f"updating skipped, {', '.join(target.addresses)} is up-to-date"
    return Notice("skip", text, "DynDnsUpdateSkipped", "Normal", text)


def of_mismatch(state: RecordState, domain: Domain) -> Notice:
    """Return the notice that DNS does not have the accepted addresses."""
    # The other addresses are no part of the key, because a CDN has new ones in each answer.
    key = ", ".join(family.ours for family in state.dns.families if family.has_lasted)
    if not key:
        return Notice(MISMATCH)
    return Notice(MISMATCH, key, "DnsMismatch", "Warning", mismatch_message(state, domain))


def of_recovery(told: Mapping[str, str], target: Target, *, seen_in_dns: bool = False) -> Iterator[Notice]:
    """Yield the notice that the record is right again without an update, if the hook heard of a trouble."""
    if "trouble" in told:
        yield Notice("trouble")
        result = "is up-to-date again"
        if told["trouble"] == "DnsMismatch" and not seen_in_dns:  # The check is off, or gets no answers.
            result = "is no longer reported as wrong in DNS, but no lookup has confirmed it"
        yield Notice("", "", "DynDnsRecovered", "Normal", f"{', '.join(target.addresses)} {result}")


def of_resume(why: str) -> Iterator[Notice]:
    """Yield the notices that a hold has ended."""
    yield Notice("hold")
    yield Notice("", "", "DynDnsUpdateResumed", "Normal", why)


def of_reply(
    state: RecordState, target: Target, reply: Reply, domain: Domain | None = None
) -> Iterator[Notice]:
    """Yield the notices about a reply; `state` is the one after it."""
    if RULES[reply.code].kind is Kind.SUCCESS:
        yield from _of_success(state, target, reply)
    elif state.hold is not None:
        yield of_hold(state.hold, state.text, domain)


def of_unsent(code: Code, problem: str) -> Notice:
    """Return the notice that an attempt has ended before its request left."""
    return Notice(
        "hold", f"unsent {code.value}", "DynDnsUpdateFailed", "Warning", f"{problem}; retrying shortly"
    )


def of_hold(hold: UpdateHold, text: str, domain: Domain | None = None) -> Notice:
    """Return the notice that nothing is sent for a while, or until a person acts."""
    code, sentence = hold.code.value, advice(hold.code, text, domain)
    if hold.until is None and hold.code is Code.BADAUTH:  # Resuming would send the same password again.
        halted = f"{sentence}; updates are stopped until the Domain or its password has changed"
        return Notice("hold", code, "DynDnsUpdateHalted", "Warning", halted)
    if hold.until is None:
        halted = (
            f"{sentence}; updates are stopped until you change the Domain or its password, or resume the "
            "record"
        )
        return Notice("hold", code, "DynDnsUpdateHalted", "Warning", halted)
    minutes = (hold.until - hold.since) / 60
    # These holds last an hour or more, and get a reason that the hook hears.
    blocked = RULES[hold.code].kind is Kind.BLOCKED or hold.code is Code.ERROR_PAGE
    reason = "DynDnsUpdateBlocked" if blocked else "DynDnsUpdateFailed"
    delayed = f"{sentence}; retrying in {minutes:.0f} minutes, then at longer intervals"
    return Notice("hold", code, reason, "Warning", delayed)


def _of_success(state: RecordState, target: Target, reply: Reply) -> Iterator[Notice]:
    """Clear the topics that an accepted update ends, announce it, and warn of anything odd in the reply."""
    yield Notice("hold")
    if not state.dns.mismatches:  # Otherwise, DynDnsRecovered follows when DNS is right.
        yield Notice("trouble")
    yield Notice(MISMATCH)
    told = f"{', '.join(target.addresses)} ({reply.code.value})"
    yield Notice("", "", "DynDnsUpdateCompleted", "Normal", told)
    if reply.stored and not set(reply.stored) & set(target.packed):
        stored = printable(", ".join(map(to_text, reply.stored)))
        others = f"sent {', '.join(target.addresses)}, but the provider reports that it stored {stored}"
        yield Notice("", "", "DnsMismatch", "Warning", others)
    often = reply.code is Code.NOCHG and len(state.nochg) >= NOCHG_MOST
    warning = (
        "the provider returned nochg three times within a day: check whether another program also updates "
        "this record"
    )
    yield Notice("nochg", "often" if often else "", "DynDnsUpdateDelayed", "Warning", warning)
