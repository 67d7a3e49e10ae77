"""From the rows of the admin API to learned rules, for `dnsproxy learn` and for a review in the dashboard."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeAlias

from dnsproxy.explain.learn import bare_addresses
from dnsproxy.explain.learn.changed_answers import ChangedAnswers
from dnsproxy.explain.learn.learn import Observation
from dnsproxy.explain.learn.learned import LearnedRules, learn_rules
from dnsproxy.explain.learn.senders import SenderRemarks
from dnsproxy.firewall.rule_lines import UserSet
from dnsproxy.rules.grants import has_user_set
from dnsproxy.rules.private_addresses import name_may_open
from dnsproxy.sources.inputs import governs
from dnsproxy.sources.inside import inside_prefixes
from dnsproxy.wire.addresses import from_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from pathlib import Path

    from dnsproxy.config import Config
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.parsing import ParsedFile

Row: TypeAlias = "Mapping[str, Any]"


def is_from_audit(row: Row) -> bool:
    """Tell whether `learn` takes a row. One from a timed audit may have been refused then, or since."""
    return row["verdict"] == "audited" or "in-audit" in row


def learn_from_rows(
    settings: Config,
    endpoint: Endpoint,
    rows: Sequence[Row],
    changed_answers: Sequence[Row],
    variants: Mapping[str, str],
    *,
    is_audited: bool,
    is_timed: bool,
    caveat: str | None,
    running: Callable[[], Sequence[Endpoint]],
    wildcards: Sequence[str] = (),
    whole_record: Sequence[Row] = (),
    review_path: Path | None = None,
    parsed: Mapping[str, ParsedFile] | None = None,
    watch: bare_addresses.HostWatch | None = None,
    failing_sets: Callable[[], Mapping[str, str]] = dict,
) -> LearnedRules:
    """Return `learn_rules` for the rows of `/v1/seen`, which may be only a part of the `whole_record`.

    `failing_sets` returns the sets that the daemon cannot fill, each with the reason.
    """
    audited, refused, bare = [], [], []
    has_own_rules = not governs(settings.firewall, endpoint)
    if watch is None or not (has_own_rules and endpoint.is_host):
        watch = bare_addresses.HostWatch()
    for row in rows:
        # The operator may have deleted an entry of an earlier audit mode. It must not come back.
        is_wanted = "in-audit" in row if is_timed else is_from_audit(row)
        # Under the user's own rules, we watch only the host's connections. Of other endpoints, we learn only
        # the connections that those rules have refused.
        is_from_own_rules = has_own_rules and (endpoint.is_host or not is_wanted)
        if is_from_own_rules and bare_addresses.is_bare(row):  # No entry of a policy would open it.
            bare.append(row)
        elif is_wanted:
            audited.append(Observation.from_row(row))
        else:
            refused.append(Observation.from_row(row))
    learned = learn_rules(
        settings,
        endpoint,
        audited,
        refused,
        wildcards,
        variants,
        is_audited=is_audited,
        answers=ChangedAnswers.from_rows(changed_answers),
        senders=SenderRemarks(whole_record or rows),
        is_timed=is_timed,
        running=running,
        review_path=review_path,
        parsed=parsed,
        saw_connections=watch.is_on or bool(bare),
    )

    # Warn of the problems that no entry of a policy can solve.
    # The daemon itself creates the sets in its own table, so only those of the user can be missing.
    user_sets = [text for text in learned.sets if has_user_set([text])]
    unfilled = _about_failing_sets(user_sets, failing_sets()) if user_sets else ()
    if unsettled := [*unfilled, *watch.gaps, *bare_addresses.warnings(bare)]:
        learned = replace(learned, warnings=[*learned.warnings, *unsettled], complete=False)
    if private := _private_in_audit(rows, learned, settings):
        warning = f"The audit kept these private addresses closed, and the new entries open them: {private}"
        learned = replace(learned, warnings=[*learned.warnings, warning])
    if caveat:
        return replace(learned, warnings=[*learned.warnings, caveat], complete=False)
    return learned


def _about_failing_sets(needed: Sequence[str], failing: Mapping[str, str]) -> Iterator[str]:
    """Warn of each needed set that cannot be filled. An audit hides that, because it answers anyway."""
    for text in needed:
        user_set = UserSet.of(text)
        reasons = [failing.get(f"{user_set.table} {name}") for name in (user_set.name, user_set.twin)]
        if any(reasons):
            yield f"Warning: the learned names will fail until dnsproxy can fill the set {text}:"
            yield from (f"  {reason}" for reason in reasons if reason)


def _private_in_audit(rows: Sequence[Row], learned: LearnedRules, settings: Config) -> str:
    """List the private addresses that a timed audit has refused, and that get an entry."""
    subjects = {proposal.subject for proposal in learned.proposals}
    private, inside = tuple(settings.policy.private), inside_prefixes(settings)
    found = set()
    for row in rows:
        if "in-audit" not in row or "denied-by" in row or row["type"] != "connection":
            continue
        has_entry = any(text.removesuffix(".") in subjects for text in (row["address"], *row["names"]))
        if has_entry and not name_may_open(from_text(row["address"]), private, inside=inside):
            found.add(row["address"])
    return ", ".join(sorted(found))
