"""The options of `exec` -> the command's endpoint and its policies."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network
from typing import TYPE_CHECKING

from dnsproxy.errors import DocumentError, Problem, distinct
from dnsproxy.explain.why.judge import DENY_OPTION
from dnsproxy.linux import hosts_file
from dnsproxy.rules.endpoints import Endpoint, built_in_host
from dnsproxy.rules.entries import split_entry
from dnsproxy.rules.listed import Listed, entries_of, parts
from dnsproxy.rules.ports import PING
from dnsproxy.rules.statements import labels_of
from dnsproxy.sandbox.addresses import COMMAND
from dnsproxy.sources import folder, list_files
from dnsproxy.sources.documents import documents, unmatched
from dnsproxy.sources.documents.list_reader import read_table
from dnsproxy.sources.documents.lists import MAX_SIZE, ListFiles, Lists
from dnsproxy.sources.documents.readers import statements
from dnsproxy.sources.source import Contribution
from dnsproxy.util import files
from dnsproxy.util.yaml.yamldoc import Document, check
from dnsproxy.util.yaml.yamlparse import MAX_PROBLEMS
from dnsproxy.wire import addresses

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from dnsproxy.rules.peers import Rule
    from dnsproxy.rules.statements import Statement
    from dnsproxy.sandbox.options import Options

SOURCE = "exec"
MISSING = "# Does not exist, so --fail-on-refusal ignores it: "


def load(options: Options) -> tuple[Contribution, set[str]]:
    """Return what the options allow, and the names that did not exist when its policies were learned.

    The `errors` of the contribution are notes on what is not enforced. DocumentError if a policy is bad.
    """
    policies, notes, missing = _read(options.policies, server_names=options.server_names)
    endpoint = selected_by(policies)
    entries = [(*_place(options, "--allow", entry), entry) for entry in options.allow]
    lists = _GivenLists(options.allow_files)
    # This one is always there, so that no file can leave the command unrestricted by default.
    own = allowing("allow", endpoint, entries, lists)
    own += _denying(endpoint, options)
    # A command has no former policies to return to. So it runs in spite of a flaw, unless that opens more.
    if errors := [*_of_options(unmatched.lost_denials(own)), *unmatched.lost_denials(policies)]:
        raise DocumentError(errors)
    entries += lists.lines_with_hints()
    notes += lists.notes
    notes += _of_options(unmatched.errors(own))
    notes += _loopback_hints(entries, options.host_ports)
    notes += _ping_notes(entries)
    return Contribution((endpoint,), (*own, *policies), errors=tuple(notes)), missing


class _GivenLists(Lists):
    """The lists of --allow-file. Unlike those of a policy, they may have addresses and `*`."""

    may_allow_addresses = True

    def __init__(self, paths: Sequence[Path]) -> None:
        super().__init__()
        self.errors: list[Problem] = []
        self.by_name: dict[str, Listed] = {}  # The key `file` takes no absolute path, so each gets a name.
        for number, path in enumerate(paths, 1):
            try:
                table = read_table(str(path), files.read_input(path, MAX_SIZE), denies=False)
            except DocumentError as error:
                self.errors += error.problems
            else:
                self.by_name[f"list-{number}"] = Listed(table, str(path), subdomains=None)

    def open(self, name: str, entry: documents.Resolve | documents.Deny, rule: Rule) -> Listed:  # noqa: ARG002
        """Return a list that was read already."""
        return self.by_name[name]

    def catch_alls(self) -> Iterator[tuple[str, int, str]]:
        """Yield the patterns for every domain, which are no rows of a table."""
        for listed in self.by_name.values():
            yield from ((listed.path, *line) for line in listed.table.catch_alls)

    def lines_with_hints(self) -> Iterator[tuple[str, int, str]]:
        """Yield the entries that may be about the loopback, or about a ping."""
        yield from self.catch_alls()
        for listed in self.by_name.values():
            table = listed.table
            yield from ((listed.path, *line) for line in table.addresses)
            rows = {row for name in hosts_file.loopback_names() for row in table.names.find(name)}
            if PING in table.first_with_ports:
                rows.update(row for row in range(len(table)) if table.kind(row).ports == PING)
            for row in sorted(rows):
                text = f"{listed.written(2 * row)}:{table.kind(row).ports}".removesuffix(":")
                yield listed.path, table.lines[row], text


def allowing(
    name: str, endpoint: Endpoint, entries: Iterable[tuple[str, int, str]], lists: _GivenLists | None = None
) -> list[Statement]:
    """Return the policy that allows entries, each given with its origin and line. DocumentError if bad."""
    lists = lists or _GivenLists(())
    allowed: list[object] = [*_checked([*entries, *lists.catch_alls()], documents.Allow, lists.errors)]
    allowed += ({"file": name} for name in lists.by_name)
    return _policy(name, endpoint, "--allow", {"allow": allowed}, lists)


def _denying(endpoint: Endpoint, options: Options) -> list[Statement]:
    """Return the policy of the option --deny, if it is given."""
    if not options.deny:
        return []
    given = ((*_place(options, DENY_OPTION, entry), entry) for entry in options.deny)
    return _policy("deny", endpoint, DENY_OPTION, {"deny": _checked(given, documents.Deny)})


def _policy(
    name: str, endpoint: Endpoint, option: str, entries: Mapping[str, object], lists: Lists | None = None
) -> list[Statement]:
    document = {
        "apiVersion": "dnsproxy/v1",
        "kind": "EgressPolicy",
        "metadata": {"name": name, "namespace": endpoint.namespace},
        "spec": {"endpointSelector": {}, **entries},
    }
    return statements(documents.read(Document(option, document)), lists=lists)[0]


def _of_options(problems: Iterable[Problem]) -> list[Problem]:
    """Return problems without their paths in the policy that we have made of the options."""
    return [replace(problem, path="") for problem in problems]


def _loopback_hints(entries: Iterable[tuple[str, int, str]], host_ports: Sequence[int]) -> Iterator[Problem]:
    """Yield a hint for each entry that means the host's loopback, which no entry opens."""
    local_names = hosts_file.loopback_names()
    for origin, line, text in entries:
        subject, ports, is_address = split_entry(text)
        is_local = subject.lower() in local_names
        if is_address and "/" not in subject:
            is_local = hosts_file.is_loopback(addresses.from_text(subject.removesuffix(".")))
        port = ports.partition("/")[0]
        is_shared = int(port) in host_ports if port.isdecimal() else bool(host_ports)
        if is_local and not is_shared:
            option = f"--host-port {port if port.isdecimal() else 'PORT'}"
            message = f"this is the command's own loopback; to reach that of the host, use {option}"
            yield Problem(origin, line, 1, "", message)


def _ping_notes(entries: Iterable[tuple[str, int, str]]) -> Iterator[Problem]:
    """Yield a note for each entry that allows a ping, since the relay passes only TCP and UDP."""
    for origin, line, text in entries:
        _, ports, _ = split_entry(text)
        if ports == PING:
            yield Problem(origin, line, 1, "", "ping does not work under exec, so this opens nothing")


def read_policies(paths: Sequence[Path]) -> tuple[list[Statement], list[Problem]]:
    """Return the policies in files and folders, and notes on the parts that are not enforced."""
    return _read(paths)[:2]


def missing_names(text: str) -> set[str]:
    """Return the names that a learned policy lists as missing. They are comments, and allow nothing."""
    return {line.removeprefix(MISSING).strip() for line in text.splitlines() if line.startswith(MISSING)}


def _read(
    paths: Sequence[Path], *, server_names: bool = False
) -> tuple[list[Statement], list[Problem], set[str]]:
    for path in paths:
        if str(path) != "-" and not path.exists():
            raise DocumentError.of(path, "does not exist; `dnsproxy exec --learn FILE` writes a first policy")
    selection = folder.named(paths, "read")
    problems = list(selection.missing)
    objects = documents.read_all(selection.texts, problems, selection.notes)
    if problems:
        raise DocumentError([_with_hint(problem) for problem in problems])
    policies, notes = statements(objects, server_names=server_names, lists=Lists(ListFiles(list_files.read)))
    policies = [policy for policy in policies if not policy.only_sets]
    _refuse_other_clients(policies)
    policies = list(map(_for_command, policies))
    missing = {name for _, text in selection.texts for name in missing_names(text)}
    return policies, distinct([*selection.unread, *selection.notes, *notes]), missing


def _refuse_other_clients(policies: Iterable[Statement]) -> None:
    """Raise DocumentError unless some client gets all short files. Together they would allow more."""
    files = [(policy.place, policy.clients) for policy in policies if policy.clients]
    # If the files have a client in common, one of them lists it, since networks lie inside each other.
    candidates = {client for _, clients in files for client in clients.machines}
    has_host = True
    for place, clients in files:
        has_host = has_host and clients.has_host
        candidates = {client for client in candidates if clients.include_any([client])}
        if not (has_host or candidates):
            message = "has no client in common with the files before it: pass those of one client"
            raise DocumentError([replace(place, message=message)])


def _for_command(policy: Statement) -> Statement:
    """Return a policy without `clients` and sets: a sandbox has one client, and no sets of the user."""
    grants = [(names, replace(grant, sets=(), follow=False)) for names, grant in parts(policy.grants)]
    return replace(policy, clients=None, sets=(), grants=entries_of(grants))


def _with_hint(problem: Problem) -> Problem:
    """Point to --allow-file if a file of --policy is not a document at all."""
    if problem.code != "no-kind":
        return problem
    return replace(problem, message=f"{documents.NO_KIND}; for a plain list of names, use --allow-file")


def selected_by(policies: Sequence[Statement]) -> Endpoint:
    """Return the command's endpoint, with the namespace and the labels that the policies select."""
    namespace = next((policy.namespace for policy in policies if policy.namespace), "default")
    labels: dict[str, str] = {}
    for operator in "In", "Exists":
        for requirement in (requirement for policy in policies for requirement in policy.requirements):
            if requirement.operator == operator:
                labels.setdefault(requirement.key, (requirement.values or [""])[0])
    endpoint = Endpoint(namespace, "command", labels, tuple(map(ip_network, COMMAND)), source=SOURCE)
    message = "is for a node, or for another workload than the policies before it: pass those of one workload"
    others = [
        policy for policy in policies if not policy.selects(endpoint, labels_of(endpoint), built_in_host())
    ]
    if others:
        raise DocumentError([replace(policy.place, message=message) for policy in others])
    return endpoint


def _place(options: Options, option: str, entry: str) -> tuple[str, int]:
    """Return the file of options and the line that have an entry, or else its words on the command line."""
    return options.entry_places.get((option, entry), (_origin(option, entry), 0))


def _origin(option: str, entry: str) -> str:
    return option if "://" in entry else f"{option} {entry!r}"  # a URL may hold a token


def _checked(
    entries: Iterable[tuple[str, int, str]],
    model: type[documents.Allow | documents.Deny],
    further_errors: Sequence[Problem] = (),
) -> list[str]:
    """Check each entry alone, so that an error names the place where the user wrote it."""
    texts, problems = [], []
    for origin, line, text in entries:
        texts.append(text)
        try:
            check(Document(origin, text), model)
        except DocumentError as error:
            problems += [Problem(origin, line, 1, "", problem.message) for problem in error.problems]
            if len(problems) >= MAX_PROBLEMS:
                break
    if problems or further_errors:
        raise DocumentError([*problems, *further_errors])
    return texts
