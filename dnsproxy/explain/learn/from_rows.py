"""From the record of an endpoint to learned rules, for `dnsproxy learn` and for a review in the dashboard.

Both callers bring two values. The `RecordedTraffic` is what the endpoint has done, and the `Situation` is how
the daemon treats it now. Each row of the record then goes one of three ways:

    audited   An audit has seen it, so it can get an entry (learned.py).
    refused   It was seen only outside of the audit, so it is only reported.
    bare      It is a connection to which no name has led, under the user's own firewall rules. Their sets get
              only the addresses of names, so we propose a firewall rule instead (bare_addresses.py).

For example, an audited host under the user's rules has looked up deb.debian.org, and has connected to port 22
of 192.0.2.1. The name gets an entry. The address gets `ip daddr 192.0.2.1 tcp dport 22 accept` in a warning.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from dnsproxy.explain.learn import bare_addresses
from dnsproxy.explain.learn.changed_answers import ChangedAnswers
from dnsproxy.explain.learn.learned import LearnedRules, learn_rules
from dnsproxy.explain.learn.senders import SenderRemarks
from dnsproxy.firewall.rule_lines import UserSet
from dnsproxy.rules.grants import has_user_set
from dnsproxy.rules.private_addresses import name_may_open
from dnsproxy.sources.inputs import governs
from dnsproxy.sources.inside import inside_prefixes
from dnsproxy.wire.addresses import from_text

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
    from pathlib import Path

    from dnsproxy.config import Config
    from dnsproxy.explain.entries.versions import PolicyVersions
    from dnsproxy.explain.learn.learn import Observation
    from dnsproxy.explain.learn.rows import ChangedAnswerRow, RecordRow
    from dnsproxy.rules.endpoints import Endpoint


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedTraffic:
    """What the daemon has recorded of an endpoint."""

    rows: Sequence[RecordRow]
    changed_answers: Sequence[ChangedAnswerRow] = ()
    # The names that only a search list has made, each with the name that the program wanted.
    variants: Mapping[str, str] = field(default_factory=dict)
    # If `rows` are only those of one unit, these are all rows of the host. They tell who else uses a name.
    whole_record: Sequence[RecordRow] = ()
    used_names: Collection[bytes] = ()  # the wire names that its machines have got answers for
    caveat: str | None = None  # why some of its traffic is not recorded


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """How the daemon treats an endpoint now, and what is around it."""

    settings: Config
    endpoint: Endpoint
    is_audited: bool  # All that it does outside of its policies is recorded.
    is_timed: bool  # Its policies are enforced, so only the rows from a timed audit count.
    versions: PolicyVersions | None = None  # with what the caller has loaded already
    host_watch: bare_addresses.HostWatch = field(default_factory=bare_addresses.HostWatch)
    # These two are functions, because the command has to ask the daemon, and seldom needs the answers.
    running: Callable[[], Sequence[Endpoint]] = list  # all endpoints of the daemon
    failing_sets: Callable[[], Mapping[str, str]] = dict  # the sets that it cannot fill, with the reasons

    @property
    def has_own_rules(self) -> bool:
        """Whether our firewall leaves the endpoint to the user's own rules."""
        return not governs(self.settings.firewall, self.endpoint)


def learn_from_rows(
    record: RecordedTraffic,
    situation: Situation,
    *,
    wildcards: Sequence[str] = (),
    review_path: Path | None = None,
) -> LearnedRules:
    """Return `learn_rules` for a record, and warn of the problems that no entry of a policy can solve."""
    audited, refused, bare = _sort_rows(record.rows, situation)
    is_watched_host = situation.has_own_rules and situation.endpoint.is_host
    watch = situation.host_watch if is_watched_host else bare_addresses.HostWatch()
    learned = learn_rules(
        situation.settings,
        situation.endpoint,
        audited,
        refused,
        wildcards,
        record.variants,
        is_audited=situation.is_audited,
        answers=ChangedAnswers.from_rows(record.changed_answers),
        senders=SenderRemarks(record.whole_record or record.rows),
        is_timed=situation.is_timed,
        running=situation.running,
        review_path=review_path,
        versions=situation.versions,
        saw_connections=watch.is_on or bool(bare),
        used_names=record.used_names,
    )

    # The daemon itself creates the sets in its own table, so only those of the user can be missing.
    user_sets = [text for text in learned.sets if has_user_set([text])]
    unfilled = _about_failing_sets(user_sets, situation.failing_sets()) if user_sets else ()
    without_name = bare_addresses.warnings(bare, is_host=situation.endpoint.is_host)
    if unsettled := [*unfilled, *watch.gaps, *without_name]:
        learned = replace(learned, warnings=[*learned.warnings, *unsettled], complete=False)
    if private := _private_in_audit(record.rows, learned, situation.settings):
        warning = f"The audit kept these private addresses closed, and the new entries open them: {private}"
        learned = replace(learned, warnings=[*learned.warnings, warning])
    if record.caveat:
        return replace(learned, warnings=[*learned.warnings, record.caveat], complete=False)
    return learned


def _sort_rows(
    rows: Sequence[RecordRow], situation: Situation
) -> tuple[list[Observation], list[Observation], list[RecordRow]]:
    """Return what was audited, what was refused, and the bare connections."""
    audited, refused, bare = [], [], []
    has_own_rules = situation.has_own_rules
    for row in rows:
        # The operator may have deleted an entry of an earlier audit mode. It must not come back.
        is_wanted = row.in_timed_audit if situation.is_timed else row.is_from_audit
        # Under the user's own rules, we watch only the host's connections. Of other endpoints, we learn only
        # the connections that those rules have refused.
        is_from_own_rules = has_own_rules and (situation.endpoint.is_host or not is_wanted)
        if is_from_own_rules and bare_addresses.is_bare(row):  # No entry of a policy would open it.
            bare.append(row)
        elif is_wanted:
            audited.append(row.observation)
        else:
            refused.append(row.observation)
    return audited, refused, bare


def _about_failing_sets(needed: Sequence[str], failing: Mapping[str, str]) -> Iterator[str]:
    """Warn of each needed set that cannot be filled. An audit hides that, because it answers anyway."""
    for text in needed:
        user_set = UserSet.of(text)
        reasons = [failing.get(f"{user_set.table} {name}") for name in (user_set.name, user_set.twin)]
        if any(reasons):
            yield f"Warning: the learned names will fail until dnsproxy can fill the set {text}:"
            for reason in filter(None, reasons):
                yield from (f"  {line}" for line in reason.split("\n"))


def _private_in_audit(rows: Sequence[RecordRow], learned: LearnedRules, settings: Config) -> str:
    """List the private addresses that a timed audit has refused, and that get an entry."""
    subjects = {proposal.subject for proposal in learned.proposals}
    private, inside = tuple(settings.policy.private), inside_prefixes(settings)
    found = set()
    for row in rows:
        if row.is_lookup or not row.in_timed_audit or row.observation.denial:
            continue
        address = row.observation.address
        has_entry = any(text.removesuffix(".") in subjects for text in (address, *row.names))
        if has_entry and not name_may_open(from_text(address), private, inside=inside):
            found.add(address)
    return ", ".join(sorted(found))
