"""`dnsproxy check`: read all files that `run` would read, and report their faults."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from dnsproxy.cli import inputs, options, output
from dnsproxy.errors import DocumentError, distinct

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from dnsproxy.cli.inputs import Texts
    from dnsproxy.config import Config
    from dnsproxy.errors import Problem
    from dnsproxy.rules.endpoints import EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.util.yamldoc import Document


@click.command()
@click.argument("paths", metavar="[PATH]...", nargs=-1, type=click.Path(path_type=Path))
@options.config
def check(paths: tuple[Path, ...], config: Path) -> None:
    """Check the settings and all policies.

    PATHs are policy files or whole trees to check instead of the configured ones; - is standard input.

    \b
      dnsproxy check                        everything that `run` would read
      dnsproxy check --config new.yaml      other settings
      dnsproxy check policies.d new.yaml    these policy documents only
      helm template . | dnsproxy check -    rendered manifests

    Exit 0: no fault, 3: faults. They are printed on standard error as FILE:LINE:COLUMN: PATH: MESSAGE. A note
    names an entry of a document that is not enforced here, or that has another effect than it seems.
    """
    from dnsproxy.firewall import capacity
    from dnsproxy.install import service
    from dnsproxy.observe import names
    from dnsproxy.rules.documents import ALL_KINDS
    from dnsproxy.sources import folder
    from dnsproxy.util.yamldoc import flat, parse

    settings = None if paths else inputs.settings(config)
    faults, notes = checked_settings(settings) if settings else ([], [])
    try:
        selection = (
            folder.configured(settings.policy, optional=settings.has_sources)
            if settings
            else folder.named(paths, "check")
        )
        texts = selection.texts
        faults += selection.missing
        notes += selection.unread + selection.notes
        notes += _checked_domains(texts, faults)
        faults += service.problems(config, settings, texts) if settings else ()
        table, policy = inputs.load(texts, settings)
        faults += capacity.problems(
            policy, table.endpoints, firewall=not settings or settings.firewall.governs
        )
    except DocumentError as error:
        faults += error.problems
    if faults:
        raise DocumentError(list(dict.fromkeys(faults)))
    documents = [document for file, text in texts for document in parse(text, file)]
    objects = [each for document in documents for each in flat(document) if each.value["kind"] in ALL_KINDS]
    if paths and not objects:
        nothing = DocumentError.of(", ".join(map(str, paths)), "holds no policy, Endpoint or Domain")
        raise DocumentError([*nothing.problems, *notes, *policy.notes])
    notes += names.notes(policy, private=bool(settings and settings.policy.private))
    if settings and settings.firewall.inside:
        notes += _forgotten(settings, objects, table, policy)
    if settings and settings.firewall.governs:
        notes += _detours(settings, table, policy)
    _report(len(documents), objects, table, [*notes, *policy.notes])


def _checked_domains(texts: Texts, faults: list[Problem]) -> list[Problem]:
    """Return the notes about DynDNS documents, and add their faults."""
    from dnsproxy.dyndns import documents

    found = documents.load(texts)
    faults += found.faults
    return list(found.notes)


def checked_settings(settings: Config) -> tuple[list[Problem], list[Problem]]:
    """Check the servers and files that the settings name; return faults, and notes on ignored servers."""
    faults: list[Problem] = []
    notes = list(settings.notes)
    steps: list[Callable[[Config], Iterable[Problem] | None]] = [
        _check_loops, _check_zone, _check_resolv_conf, _check_users,
    ]  # fmt: skip
    for (section, key), (right, step) in PRIVATE.items():
        path = getattr(getattr(settings, section), key)
        if path is None or not _of_another_user(path, right):
            steps.append(step)
        elif message := _why_unchecked(path):
            notes.append(settings.problem((section, key), message))
    for check_one in steps:
        try:
            notes += check_one(settings) or ()
        except DocumentError as error:
            faults += error.problems
    return faults, notes


def _of_another_user(path: Path, right: int) -> bool:
    """Tell whether this user lacks a right that the owner of a path, or of the folder above it, has."""
    place = next(each for each in (path, *path.parents) if os.path.exists(each))  # noqa: PTH110 - raises nothing
    return os.geteuid() not in (0, place.stat().st_uid) and not os.access(place, right, effective_ids=True)


def _why_unchecked(path: Path) -> str | None:
    """Return the note about a path to which this user lacks the right, or None if it needs none."""
    from dnsproxy.config import StateSection

    try:
        path.stat()
    except FileNotFoundError:
        if path == StateSection.model_fields["directory"].default:
            return None  # root or systemd creates it when the daemon first starts
        return f"{path} does not exist, and user {os.geteuid()} cannot create it; the daemon's user has to"
    except PermissionError:
        return f"{path} is in a folder of another user; only root, or the user of the daemon, can check it"
    except OSError as error:
        return f"{path} cannot be checked: {error.strerror}"
    return f"{path} belongs to another user; only root, or the user of the daemon, can check it"


def _check_loops(settings: Config) -> None:
    from dnsproxy.config import check_loops

    check_loops(settings, inputs.local_addresses(settings))


def _check_zone(settings: Config) -> None:
    if settings.upstream.zone is not None:
        from dnsproxy.demo import zone
        from dnsproxy.util import files

        zone.read(files.read_text(settings.upstream.zone), str(settings.upstream.zone))


def _check_resolv_conf(settings: Config) -> list[Problem]:
    from dnsproxy.daemon.resolvconf import default_servers

    return default_servers(settings, inputs.local_addresses(settings)).notes


def _check_users(settings: Config) -> None:
    from dnsproxy.daemon.resolvconf import resolver_users

    resolver_users(settings)


def _detours(settings: Config, table: EndpointTable, policy: Policy) -> Iterator[Problem]:
    from dnsproxy.daemon.resolvconf import all_servers
    from dnsproxy.linux import host
    from dnsproxy.observe import detours
    from dnsproxy.rules.snapshot import InForce

    local = host.read()
    force = InForce(policy, table.with_host_addresses(local))
    return detours.notes(settings, force, all_servers(settings, local))


def _check_events(settings: Config) -> None:
    from dnsproxy.config import STDOUT
    from dnsproxy.util import files

    if settings.events.file not in (None, STDOUT):
        files.check_writable(settings.events.file)


def _check_state(settings: Config) -> None:
    folder = settings.state.directory
    if folder is not None:
        place = next(each for each in (folder, *folder.parents) if each.exists())
        if not place.is_dir() or not os.access(place, os.W_OK | os.X_OK, effective_ids=True):
            message = f"{folder} cannot be made, or not be written to, by user {os.geteuid()}"
            raise DocumentError([settings.problem(("state", "directory"), message)])


def _check_preload(settings: Config) -> None:
    if settings.state.preload is not None:
        from dnsproxy.state import preload

        preload.read(settings.state.preload)


def _check_token(settings: Config) -> None:
    if settings.admin.token_file is not None:
        from dnsproxy.admin.server import read_token

        read_token(settings.admin.token_file)


# Paths of the daemon, each with the right that it needs and its check. Another user cannot check them.
PRIVATE: Final = {
    ("events", "file"): (os.W_OK, _check_events),
    ("state", "directory"): (os.W_OK, _check_state),
    ("state", "preload"): (os.R_OK, _check_preload),
    ("admin", "token_file"): (os.R_OK, _check_token),
}


def _forgotten(
    settings: Config, documents: Iterable[Document], table: EndpointTable, policy: Policy
) -> Iterator[Problem]:
    """Yield a note if some machines have no endpoint, and for each client that can change to a free one."""
    prefixes = {prefix: each for each in table.endpoints for prefix in each.prefixes}
    if sum(not prefix.prefixlen for prefix in prefixes) < 2:  # one for IPv4, one for IPv6
        message = (
            "clients without an Endpoint connect nowhere. To let them pass, add an Endpoint with "
            '`addresses: [0.0.0.0/0, "::/0"]`, and no policy for it'
        )
        yield settings.problem(("firewall", "inside"), message)
    free = {prefix: each.key for prefix, each in prefixes.items() if not policy.restricts(each)}
    held = {each.key: each for each in table.endpoints if policy.restricts(each) and not each.macs}
    for document in documents:
        metadata = document.value["metadata"]
        key = f"{metadata.get('namespace', 'default')}/{metadata['name']}"
        if document.value["kind"] != "Endpoint" or key not in held:
            continue
        around = (
            own.supernet(new_prefix=bits) for own in held[key].prefixes for bits in range(own.prefixlen)
        )
        if owner := next((free[network] for network in around if network in free), None):
            message = f"with another address, this client is {owner}, which has no policy: add its `macs`"
            yield document.problem(("spec", "addresses"), message)


def _report(
    documents: int, objects: Sequence[Document], table: EndpointTable, notes: Iterable[Problem]
) -> None:
    for note in output.in_order(distinct(notes)):
        message = f"{note.path}: {note.message}" if note.path else note.message
        print(output.wrapped(str(replace(note, path="note", message=message)), indent=2))
    policies = sum(str(each.value["kind"]).endswith("Policy") for each in objects)
    counted = (
        output.counted(documents, "document", "documents"),
        output.counted(len(table.endpoints), "endpoint", "endpoints"),
        output.counted(policies, "policy", "policies"),
    )
    print(f"{', '.join(counted)}: ok")
