"""The steps of `dnsproxy learn`: make the policy, try it on all that was seen, and warn of what is left."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Final

from dnsproxy.dyndns import documents
from dnsproxy.explain.entries import homes, left_out, saving, server_names
from dnsproxy.explain.entries.homes import Home
from dnsproxy.explain.entries.proposal import (
    GUESSED_PORT,
    Blocked,
    NoProposal,
    address_warnings,
    is_only_looked_up,
    propose,
)
from dnsproxy.explain.entries.versions import PolicyVersions
from dnsproxy.explain.learn import changing_ports, learn, lost_names, nts_needs, working_units
from dnsproxy.explain.learn.changed_answers import ChangedAnswers, server_warnings
from dnsproxy.explain.learn.guesses import PortGuesses
from dnsproxy.explain.learn.reviewed import Review
from dnsproxy.explain.learn.senders import SenderRemarks
from dnsproxy.linux import hosts_file
from dnsproxy.proxy.records.seen import AUDIT_ENTRIES, ENTRIES
from dnsproxy.rules.default_sets import DefaultSets, default_sets
from dnsproxy.rules.endpoints import HOST_KEY
from dnsproxy.rules.groups import PRIVATE
from dnsproxy.rules.own_sets import restricting_sets
from dnsproxy.sources import inputs
from dnsproxy.sources.clients.singling import is_one_machine
from dnsproxy.sources.inside import inside_prefixes
from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from dnsproxy.config import Config
    from dnsproxy.explain.entries.proposal import Proposal
    from dnsproxy.explain.learn.dyndns_needs import DynDnsNeeds
    from dnsproxy.explain.learn.learn import Need, Observation
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.selection import Selection

SHOWN: Final = 3  # names that are shown of those with the same reason
DENIED: Final = "already refused earlier; only what happened in audit mode is learned"
OUTSIDE_TIMED_AUDIT: Final = "seen only outside of the timed audit"
NOTHING_SEEN: Final = (
    "Nothing was recorded that needs an entry. If the client has more work to do, learn again after that."
)
ONLY_NAMES: Final = (
    "Without its own firewall, dnsproxy saw only names: no ports, and no connections to bare addresses.",
    "  If a program connects to an address without looking it up, accept that in your firewall rules.",
)
NO_NAMES: Final = (
    "Warning: a rule lets it look up every name, so none is recorded. Remove that rule for the audit."
)
EMPTY_RECORD: Final = "Warning: the audit has seen nothing, so this policy refuses everything."
_CHECK_MAC: Final = "If the device has been in use, compare `macs` of its Endpoint with `ip neighbour`."


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnedRules:
    """The rules that were learned for an endpoint. There is no `change` if it needs none."""

    change: saving.Change | None
    label: str  # the same entries for a container whose rules are in its label
    proposals: list[Proposal]  # those entries
    agreed: set[str]  # the patterns that were used
    possible: Counter[str]  # further patterns, each with the number of its names
    warnings: list[str]
    complete: bool  # everything that was seen would be allowed
    edits_policy: bool = False  # after a timed audit, the entries go into the policy that it has
    is_empty: bool = False  # nothing was recorded, and nothing is allowed
    review: Review | None = None
    sets: Sequence[str] = ()  # the sets that the endpoint's policies name after the change


@dataclass(frozen=True, slots=True)
class _ChosenEntries:
    """The new entries with their comments, and the steps from the record to them."""

    entries: list[tuple[Proposal, str]]
    proposals: list[Proposal]
    allowable: list[Observation]  # the record without all that a denial covers
    wanted: list[Need]  # the same, summed up for each name or address
    lines: learn.Lines
    denied: dict[str, str]  # the subjects that a denial covers, each with the reason
    doubted: dict[str, str]  # the other subjects that get no entry
    replaced_servers: list[str]  # the DNS servers that it has asked, and cannot keep once it is enforced
    of_daemon: DynDnsNeeds | None


def learn_rules(
    settings: Config,
    endpoint: Endpoint,
    audited: Sequence[Observation],
    refused: Sequence[Observation] = (),
    wildcards: Collection[str] = (),
    variants: Mapping[str, str] | None = None,
    *,
    is_audited: bool = False,
    answers: ChangedAnswers | None = None,
    senders: SenderRemarks | None = None,
    is_timed: bool = False,
    running: Callable[[], Sequence[Endpoint]] = list,
    review_path: Path | None = None,
    versions: PolicyVersions | None = None,
    saw_connections: bool = False,
    used_names: Collection[bytes] = (),
) -> LearnedRules:
    """Return rules that allow what passed in audit mode. What was `refused` is only reported.

    `variants` are names that only a search list has made, each with the name that the program wanted. An
    endpoint that `is_audited` gets rules even if it needs no entry, because only those end its audit.
    If the audit `is_timed`, the entries are saved so that no other `running` endpoint gets them. With a
    `review_path`, they are offered for that file, including those that the user has left out before. A
    caller that has loaded the files passes their `versions`. If the daemon
    `saw_connections` without our firewall, the caller reports them. Those of the `used_names` that the new
    rules would take away get entries too.
    """
    answers = answers or ChangedAnswers()
    audited = [*audited, *answers.stripped]
    is_silent = not audited
    truncation = list(_about_truncation([*audited, *refused], AUDIT_ENTRIES if audited else ENTRIES))
    variants = variants or {}
    searched = [seen for seen in audited if seen.subjects[0] in variants]
    audited = [seen for seen in audited if seen.subjects[0] not in variants]
    refused = [seen for seen in refused if seen.subjects[0] not in variants]

    versions = versions or PolicyVersions(settings)
    steps = _Steps(versions, endpoint, running, is_timed=is_timed, review_path=review_path)
    chosen = steps.choose_entries(audited, searched, variants, wildcards, answers, senders)
    change, review = steps.change_of_file(chosen, is_audited=is_audited)
    policy = steps.policy_after(change)
    if kept := list(lost_names.entries(used_names, steps.policy, policy, endpoint)):
        proposals = [*chosen.proposals, *(proposal for proposal, _ in kept)]
        chosen = replace(chosen, entries=[*chosen.entries, *kept], proposals=proposals)
        change, review = steps.change_of_file(chosen, is_audited=is_audited)
        policy = steps.policy_after(change)
    warnings, is_complete = steps.warnings(chosen, policy, audited, refused, saw_connections=saw_connections)

    deciding = policy.selection(endpoint).deciding
    allows_something = any(each.grants or each.opened or each.checked for each in deciding)
    # The policies of a pod are in its cluster, and may allow all that it needs.
    is_empty = is_silent and not (allows_something or is_timed or steps.home is Home.CLUSTER)
    if is_silent:
        warnings += [EMPTY_RECORD, NOTHING_SEEN] if is_empty else [NOTHING_SEEN]
        if is_empty and endpoint.macs:
            warnings.append(_CHECK_MAC)
        warnings += working_units.warnings(endpoint, steps.table)
    has_label = steps.home is Home.LABEL and (chosen.entries or is_audited)
    return LearnedRules(
        edits_policy=steps.edits_policy,
        label=homes.as_label(endpoint, chosen.proposals) if has_label else "",
        proposals=chosen.proposals,
        agreed={subject.removesuffix(".") for subject, _ in chosen.lines},
        possible=learn.possible_wildcards(chosen.lines),
        warnings=warnings + truncation,
        complete=is_complete and not truncation,
        is_empty=is_empty,
        change=change,
        review=review,
        sets=restricting_sets(policy, endpoint),
    )


class _Steps:
    """The steps of `learn_rules`. They read the present rules of the endpoint, and change no attribute."""

    def __init__(
        self,
        versions: PolicyVersions,
        endpoint: Endpoint,
        running: Callable[[], Sequence[Endpoint]],
        *,
        is_timed: bool,
        review_path: Path | None,
    ) -> None:
        settings = versions.settings
        self.settings, self.endpoint, self.versions = settings, endpoint, versions
        self.is_timed, self.review_path, self.running = is_timed, review_path, running
        self.home = homes.home_of(endpoint)
        self.edits_policy = is_timed and self.home is Home.FILE
        self.texts = versions.on_disk if self.edits_policy else versions.texts_for(endpoint)
        self.table, self.policy = versions.load(self.texts)
        self.governed = inputs.governs(settings.firewall, endpoint)
        # A policy or a set that another running endpoint shares must not get the new entries.
        self.with_running = self.policy
        if self.edits_policy or any(statement.sets for statement in self.policy.selecting(endpoint)):
            self.with_running = versions.policy(self.texts, running())
        self.sets = default_sets(self.with_running, endpoint)
        self.omitted = left_out.places(self.texts, self.policy, endpoint)
        self.needs = partial(
            learn.needs,
            ports_known=self.governed,
            permitted=(*settings.policy.private, *(PRIVATE if self.home is Home.CLUSTER else ())),
            prefixes=inside_prefixes(settings),
        )

    def choose_entries(
        self,
        audited: Sequence[Observation],
        searched: Sequence[Observation],
        variants: Mapping[str, str],
        wildcards: Collection[str],
        answers: ChangedAnswers,
        senders: SenderRemarks | None,
    ) -> _ChosenEntries:
        """Return the entries that the endpoint lacks for what passed in audit mode."""
        settings, endpoint, policy = self.settings, self.endpoint, self.policy
        allowable, denied = learn.without_denied(audited, policy, endpoint)
        wanted = self.needs(allowable)
        lines, doubted = learn.lines_for(wanted, policy, endpoint, wildcards)
        if (endpoint.deny or settings.policy.deny) == "refused":
            lines |= _variant_lines(searched, variants, doubted, policy, endpoint)
        replaced = answers.add_zone_servers(lines, policy, endpoint, settings.policy.private)
        entries = learn.entries(
            lines,
            site_networks=True,
            remark=(senders or SenderRemarks()).about,
            in_hosts=_hosts_names(endpoint),
            guesses=PortGuesses(allowable).about,
        )
        if of_daemon := self._needs_of_daemon():
            entries += of_daemon.missing(policy, endpoint, [proposal for proposal, _ in entries])
        # The user's own sets hold no ports. And an empty record has to stay empty, since it gets a warning.
        if self.governed and wanted:
            entries += nts_needs.entries(policy, self.table, endpoint, wanted)
        if self.review_path is None:
            # Only a review offers the entries again that the user has left out before.
            entries = [entry for entry in entries if entry[0].subject not in self.omitted]
        else:
            entries = [(self._with_usual_port(proposal), reason) for proposal, reason in entries]
        proposals = [proposal for proposal, _ in entries]
        return _ChosenEntries(
            entries, proposals, allowable, wanted, lines, denied, doubted, replaced, of_daemon
        )

    def _needs_of_daemon(self) -> DynDnsNeeds | None:
        """Return what DynDNS and the hooks need, if the user's rules judge them as a part of the host."""
        if not self.endpoint.is_host or self.governed:
            return None
        # These bring aiohttp and pyroute2, which would double the time of the command for other endpoints.
        from dnsproxy.explain.learn.dyndns_needs import DynDnsNeeds  # noqa: PLC0415
        from dnsproxy.explain.own_rules.inspection import passes_daemon  # noqa: PLC0415

        needs = DynDnsNeeds.of(self.settings, documents.load(self.texts.items()).domains)
        has_needs = bool(needs.entries or needs.unnamed)
        return needs if has_needs and not passes_daemon(self.settings) else None

    def _with_usual_port(self, entry: Proposal) -> Proposal:
        """Guess a port if none was seen, as a single rule does. Without one, `cidrs` would open nothing."""
        if not entry.cidrs or entry.ports != ():
            return entry
        checked = server_names.checks_by_port(self.policy, self.endpoint)
        guess = propose(
            Blocked(name=entry.subject, port_is_unknown=True, private=entry.cidrs, checked=checked)
        )
        return entry if isinstance(guess, NoProposal) else guess

    def change_of_file(
        self, chosen: _ChosenEntries, *, is_audited: bool
    ) -> tuple[saving.Change | None, Review | None]:
        """Return the change that saves the entries, and the review that offers them if one is asked for."""
        endpoint, texts, entries, sets = self.endpoint, self.texts, chosen.entries, self.sets.names
        if (path := self.review_path) is not None:
            review = self._review(chosen, path)
            return review.change(range(len(entries))), review
        folder = self.settings.policy.directory
        if entries and self.edits_policy:
            return saving.change_for(entries, texts, self.with_running, endpoint, folder), None
        path = homes.place(folder, endpoint)
        # Even a policy without entries is written once, because it ends the audit.
        if entries or (is_audited and str(path) not in texts):
            text = homes.as_learned_policy(endpoint, entries, path, sets=sets)
            return saving.Change(path, texts.get(str(path)), text), None
        return None, None

    def _review(self, chosen: _ChosenEntries, path: Path) -> Review:
        """Return the entries for a person to choose from. Those that `learn` would not write come last."""
        numerous = learn.numerous_entries(chosen.wanted, chosen.doubted)
        entries = [*chosen.entries, *numerous]
        numerous_subjects = {proposal.subject for proposal, _ in numerous}
        # A device can get any name to lead to a private address, so a mere lookup must not open one.
        guessed = {proposal.subject for proposal in chosen.proposals if proposal.remark == GUESSED_PORT}
        return Review(
            endpoint=self.endpoint,
            entries=entries,
            sets=self.sets.names,
            path=path,
            before=self.texts.get(str(path)),
            unticked={*self.omitted, *guessed, *numerous_subjects},
            numerous=numerous_subjects,
            allowed_at={
                proposal.subject: left_out.allowing_place(proposal.subject, self.policy, self.endpoint)
                for proposal, _ in entries
            },
            is_timed=self.is_timed,
        )

    def policy_after(self, change: saving.Change | None) -> Policy:
        """Return the rules that a change leads to. Raises if it must not be made."""
        if change is None:
            return self.policy
        policy = self.versions.policy({**self.texts, str(change.path): change.after})
        if self.edits_policy:
            saving.check_change(change, self.with_running, policy, self.endpoint)
        elif self.home is Home.FILE and change.before is not None:
            saving.require_selected(change, policy, self.endpoint)
        return policy

    def warnings(
        self,
        chosen: _ChosenEntries,
        policy: Policy,
        audited: Sequence[Observation],
        refused: Sequence[Observation],
        *,
        saw_connections: bool,
    ) -> tuple[list[str], bool]:
        """Try the new `policy` on the record. Return the warnings, and whether it allows all of it."""
        endpoint, sets, governed = self.endpoint, self.sets, self.governed
        reasons = chosen.doubted | learn.without_denied(refused, policy, endpoint)[1] | chosen.denied
        unmet = [
            need
            for need in self.needs([*audited, *refused])
            if need.subject in chosen.denied or not learn.allows(policy, endpoint, need)
        ]
        usual_reason = OUTSIDE_TIMED_AUDIT if self.is_timed else DENIED
        describe = partial(_refused_part, policy, endpoint)

        found = list(_still_refused(unmet, describe, reasons, self.omitted, usual_reason))
        found += server_warnings(chosen.replaced_servers)
        found += address_warnings(chosen.proposals, server_names.checks_by_port(policy, endpoint))
        found += _about_own_rules(policy, endpoint, sets, governed=governed, saw_connections=saw_connections)
        if chosen.of_daemon:
            found += chosen.of_daemon.warnings(policy, endpoint)
        if self.review_path is None:
            brought_back = left_out.brought_back(self.texts, self.policy, policy, endpoint)
            found += (f"Warning: {text}." for text in brought_back)
        cut_off = self._newly_restricted(policy)
        found += self._about_other_policies(cut_off)
        found += lost_names.warnings(
            self.policy, policy, endpoint, {each.subject for each in chosen.proposals}
        )
        changing = list(changing_ports.find(chosen.allowable, chosen.wanted, policy, endpoint))
        found += _port_warnings(changing, endpoint, "the review" if self.review_path else "--apply")
        portless = {f"{proposal.subject}." for proposal in chosen.proposals if proposal.ports == ()}
        unconnected = list(_about_unconnected(need for need in chosen.wanted if need.subject in portless))
        found += unconnected
        selection = policy.selection(endpoint)
        if selection.audited:
            found += _about_audit(selection, governed=governed)

        # The user's sets may lack names if it is unclear which sets to fill, or if the policy answers
        # every name, because allowed lookups are not recorded.
        may_miss_sets = not governed and (bool(sets.obstacle) or policy.may_ask_everything(endpoint))
        may_fail = unmet or chosen.replaced_servers or changing or unconnected or cut_off
        return found, not (may_fail or may_miss_sets)

    def _newly_restricted(self, policy: Policy) -> list[str]:
        """Return the other endpoints among its clients that the new `policy` is the first to restrict."""
        if is_one_machine(self.endpoint) and not self.endpoint.selector_values:
            return []
        others = (each for each in self.running() if each.key != self.endpoint.key)
        if not self.endpoint.selector_values:
            # It has no other clients than the machines that are singled out.
            others = (each for each in others if each.origin == self.endpoint.key)
        free = (each for each in others if not self.policy.selection(each).is_enforced)
        return sorted(each.key for each in free if policy.selection(each).is_enforced)

    def _about_other_policies(self, cut_off: Sequence[str]) -> Iterator[str]:
        """Yield who else gets the new policy."""
        endpoint = self.endpoint
        # Only the daemon knows which MAC addresses are in a network.
        candidates = self.running() if endpoint.selector_values else self.table.endpoints
        others = [key for key in homes.alike(endpoint, candidates) if key != endpoint.key]
        if cut_off:
            yield f"Warning: this policy also restricts {', '.join(cut_off)}, and has none of their names."
            yield "  They are among its clients, but have records of their own. Learn their names first."
        elif others and endpoint.selector_values and not self.edits_policy:
            yield f"These endpoints are among its clients, and get the same policy: {', '.join(others)}"
        elif others and not (self.edits_policy or self.review_path):
            yield f"Endpoints with the same labels get the same policy: {', '.join(others)}"


def _variant_lines(
    searched: Sequence[Observation],
    variants: Mapping[str, str],
    doubted: Collection[str],
    policy: Policy,
    endpoint: Endpoint,
) -> learn.Lines:
    """Return the lines for the names of a search list, where a denied name is answered with REFUSED."""
    lines: learn.Lines = {}
    # After REFUSED, most resolvers would not go on to the name that the program wants.
    for need in learn.needs(learn.without_denied(searched, policy, endpoint)[0]):
        is_of_use = variants[need.subject] not in doubted and not learn.doubts([need])
        if is_of_use and not learn.allows(policy, endpoint, need):
            lines[need.subject, need.ports] = [need]
    return lines


def _about_truncation(record: Sequence[Observation], limit: int) -> Iterator[str]:
    connections = sum(seen.port is not None for seen in record)
    if max(connections, len(record) - connections) >= limit:
        yield f"Only the last {limit:,} names and connections are remembered: earlier ones may be missing."


def _about_audit(selection: Selection, *, governed: bool) -> Iterator[str]:
    """Yield what is refused to an endpoint that stays in audit mode."""
    if selection.refuses_names or selection.connections.despite_audit:
        yield "Only the entries of deny are enforced yet: its other policies are in audit mode."
    else:
        subject = "Nothing" if governed else "No name"
        yield f"{subject} is refused yet: all its policies, or policy.enforcement, are in audit mode."
    if not governed:
        yield "  Your own firewall rules may still refuse its connections."


def _about_own_rules(
    policy: Policy, endpoint: Endpoint, sets: DefaultSets, *, governed: bool, saw_connections: bool
) -> Iterator[str]:
    """Yield what the user's own firewall rules get from the learned names, and what they have to add."""
    if sets.names or (sets.obstacle and not governed):
        yield f"For the learned names, {sets.remark()}."
    if not governed:
        if not saw_connections:
            yield from ONLY_NAMES
        if policy.may_ask_everything(endpoint):
            yield NO_NAMES


def _about_unconnected(needs: Iterable[Need]) -> Iterator[str]:
    """Warn of hosts that get no port. A connection that conntrack counts as the peer's is not recorded."""
    hosts = sorted(need.subject for need in needs if need.times and not is_only_looked_up(need.subject))
    if hosts:
        listed = ", ".join(host.removesuffix(".") for host in hosts[:SHOWN])
        more = f" and {len(hosts) - SHOWN} more" if len(hosts) > SHOWN else ""
        yield f"Warning: no outgoing connection was seen, so no port is allowed, for {listed}{more}."
        yield "  If either side may connect, as with Syncthing, add the port to the entry."


def _hosts_names(endpoint: Endpoint) -> set[str]:
    if endpoint.is_local or endpoint.key == HOST_KEY:
        return set(map(names.to_text, hosts_file.read_table().addresses))
    return set()


def _port_warnings(
    changing: Iterable[changing_ports.ChangingPorts], endpoint: Endpoint, step: str
) -> Iterator[str]:
    """Yield each warning with its entry, written for the place where the endpoint's rules are."""
    home = homes.home_of(endpoint)
    for warning, proposal in changing:
        yield f"Warning: {warning}"
        if home is Home.FILE:
            command = proposal.as_saving_command(endpoint.key)
            yield f"  To allow all its ports, run this after {step}: {command}"
        else:
            entry = proposal.as_label_entry() if home is Home.LABEL else proposal.as_entry()
            yield f"  To allow all its ports, add this entry: {entry}"


def _refused_part(policy: Policy, endpoint: Endpoint, need: Need) -> str:
    """Return the name or address of a need. If the policy allows that name, add the ports that it lacks."""
    subject = need.subject.removesuffix(".") or "."
    if not (need.is_name and learn.allows(policy, endpoint, need._replace(ports=()))):
        return subject
    closed = [
        port for port in need.ports or () if not learn.allows(policy, endpoint, need._replace(ports=(port,)))
    ]
    if len(closed) > SHOWN:
        return f"{subject} on {len(closed)} ports"
    if not closed:
        return subject
    return f"{subject} on {' and '.join(map(_port_in_words, closed))}"


def _port_in_words(port: str) -> str:
    """Return a port of a need. A protocol without ports is recorded as in `0/47`."""
    number, _, protocol = port.partition("/")
    return f"protocol {protocol}" if number == "0" else port


def _still_refused(
    needs: Iterable[Need],
    describe: Callable[[Need], str],
    reasons: Mapping[str, str],
    omitted: Mapping[str, str],
    usual_reason: str,
) -> Iterator[str]:
    """Yield lines about everything that was seen and would be refused now."""
    by_reason = defaultdict(list)
    for need in needs:
        subject = need.subject.removesuffix(".") or "."
        fallback = f"left out in {omitted[subject]}" if subject in omitted else usual_reason
        if need.subject in reasons:
            by_reason[reasons[need.subject]].append(subject)
        else:
            by_reason[fallback].append(describe(need))
    if by_reason:
        yield "Of everything that was seen, this would be refused now:"
    for reason, subjects in sorted(by_reason.items(), key=lambda group: -len(group[1])):
        more = f" and {len(subjects) - SHOWN} more" if len(subjects) > SHOWN else ""
        yield f"  {', '.join(subjects[:SHOWN])}{more}: {reason}"
