"""Checks the servers and files that the settings name, for `dnsproxy check` and `dnsproxy doctor`."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import DocumentError, Problem
from dnsproxy.install.doctor import hooks
from dnsproxy.sources import inputs

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path

    from dnsproxy.config import Config
    from dnsproxy.rules.endpoints import EndpointTable
    from dnsproxy.rules.policy import Policy


class CheckedFiles(NamedTuple):
    """Files that could be loaded, with all their errors and notes."""

    texts: inputs.Texts
    endpoints: EndpointTable
    policy: Policy
    faults: list[Problem]
    notes: list[Problem]


def checked_files(file: Path, settings: Config | None, paths: Sequence[Path] = ()) -> CheckedFiles:
    """Check the settings of a file and their policies, or else `paths`. DocumentError if they do not load."""
    from dnsproxy.daemon.site import read_site
    from dnsproxy.dyndns import documents
    from dnsproxy.install import service
    from dnsproxy.rules.statements import lists_of
    from dnsproxy.sources import files, flaws, folder, host_addresses, mistakes, name_checks, units

    faults, notes = checked_settings(settings) if settings else ([], [])
    try:
        if settings:
            selection = folder.configured(settings.policy, optional=settings.has_sources)
            faults += service.problems(file, settings, selection.texts)
        else:
            selection = folder.named(paths, "check")
        records = documents.load(selection.texts)
        faults += *selection.missing, *records.faults
        notes += *selection.unread, *selection.notes, *records.notes
        table, policy = inputs.load(selection.texts, settings)
    except DocumentError as error:
        raise DocumentError(list(dict.fromkeys([*faults, *error.problems]))) from None
    unread, skipped = tuple(selection.unread), tuple(selection.notes)
    loaded = files.Loaded(table, policy, records, notes=(), unread=unread, skipped=skipped)
    site = read_site(settings) if settings else None
    faults += (flaw.problem for flaw in flaws.of(site, loaded))
    faults += units.unknown_users(table)
    if settings and site:
        faults += unit_faults(settings, table)
        faults += name_checks.uncheckable(settings, table.host, policy)
        notes += host_addresses.notes(settings, policy.statements, site.host_addresses)
        if mistakes.may_depend_on_former(loaded):
            from dnsproxy.daemon import last_rules  # This import is slow, and most checks do without it.

            faults += mistakes.mistakes_of_edit(site, last_rules.last_in_force(settings), loaded)
        if lists := lists_of(policy.statements):
            faults += service.problems(file, settings, [(path, "") for path in sorted(lists)])
    return CheckedFiles(selection.texts, table, policy, list(dict.fromkeys(faults)), notes)


def checked_settings(settings: Config) -> tuple[list[Problem], list[Problem]]:
    """Check the servers and files that the settings name; return faults, and notes on ignored servers."""
    from dnsproxy.config import port_clashes

    faults: list[Problem] = []
    # A clash is no error here, because `dnsproxy dyndns` and a socket unit do not use `listen`.
    notes = [*settings.notes, *port_clashes(settings, settings.listen)]
    steps: list[Callable[[Config], Iterable[Problem] | None]] = [
        _check_loops, _check_zone, _check_resolv_conf, _check_users, _check_units, hooks.notes,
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


def _check_units(settings: Config) -> None:
    from dnsproxy.linux import cgroups

    if settings.firewall.units and (reason := cgroups.unsupported()):
        raise DocumentError([settings.problem(("firewall", "units"), reason)])


def unit_faults(settings: Config, endpoints: EndpointTable) -> list[Problem]:
    """Return an error for each endpoint whose units or users cannot be restricted here."""
    from dnsproxy.install import service
    from dnsproxy.sources import units

    faults = units.unusable(settings, endpoints)
    with_units = [endpoint for endpoint in endpoints.local if endpoint.units]
    if with_units and not faults and (reason := service.too_old_for_units()):
        return [Problem(each.file, 0, 0, "", f"cannot restrict {each.key}: {reason}") for each in with_units]
    return faults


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
        return f"{path} does not exist, and user {os.geteuid()} cannot create it; the daemon will need to"
    except PermissionError:
        return f"{path} is in a directory of another user; only root, or the user of the daemon, can check it"
    except OSError as error:
        return f"cannot check {path}: {error.strerror}"
    return f"{path} belongs to another user; only root, or the user of the daemon, can check it"


def _check_loops(settings: Config) -> None:
    from dnsproxy.config import check_loops

    check_loops(settings, inputs.local_addresses(settings))


def _check_zone(settings: Config) -> None:
    if settings.upstream.zone is not None:
        from dnsproxy.proxy.transport import zone
        from dnsproxy.util import files

        zone.read(files.read_text(settings.upstream.zone), str(settings.upstream.zone))


def _check_resolv_conf(settings: Config) -> list[Problem]:
    from dnsproxy.daemon.resolvconf import default_servers

    return default_servers(settings, inputs.local_addresses(settings)).notes


def _check_users(settings: Config) -> None:
    from dnsproxy.daemon.resolvconf import look_up_resolver_users

    _, unknown = look_up_resolver_users(settings)
    if unknown:
        raise DocumentError(unknown)


def _check_events(settings: Config) -> None:
    from dnsproxy.config import STDOUT
    from dnsproxy.util import files

    if settings.events.file not in (None, STDOUT):
        files.check_writable(settings.events.file)


def _check_state(settings: Config) -> None:
    from dnsproxy.util import files

    folder = settings.state.directory
    if folder is not None:
        place = next(each for each in (folder, *folder.parents) if each.exists())
        if not place.is_dir() or not os.access(place, os.W_OK | os.X_OK, effective_ids=True):
            message = f"user {os.geteuid()} cannot create or write to {folder}"
            if files.is_read_only(place):
                message += ", because its file system is read-only"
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
