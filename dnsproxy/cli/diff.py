"""`dnsproxy diff`: what a new policy directory would change, before it is applied."""

from __future__ import annotations

import gc
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from dnsproxy.cli import options
from dnsproxy.cli.output import moment, paint, show_value, wrapped
from dnsproxy.errors import DocumentError
from dnsproxy.util.text import printable

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.cli.output import Row
    from dnsproxy.config import Config
    from dnsproxy.errors import Problem

EXIT_CODES: Final = {"no-loss": 0, "loss": 7, "unknown": 8}
SHOWN: Final = 20  # changes of one kind for each endpoint
_COLOURS: Final = {"lost": "red", "unknown": "yellow", "allowed": "green"}
_SUMMARIES: Final = {
    "loss": "This change would take away something that was used, or an endpoint's policy.",
    "unknown": "No loss is on record, but the records cannot rule one out.",
    "no-loss": "Nothing that is on record would be lost.",
}


@click.command()
@click.argument("directory", type=click.Path(exists=True, file_okay=False, path_type=Path))
@options.socket
@options.config
@options.output
def diff(directory: Path, socket: Path | None, config: Path, output: str) -> int:
    """Show what a new policy directory would change.

    \b
      dnsproxy diff new-policies           what would break, and what would open?
      dnsproxy diff new-policies -o json   all changes, for a pipeline

    Judges the traffic that the daemon remembers as if DIRECTORY had replaced policy.directory, and changes
    nothing.

    Exits with 7 if an endpoint would lose something that it has used, or its policy. Otherwise, exits with 8
    if the records cannot rule out a loss.
    """
    from dnsproxy.cli import client

    gc.disable()  # The collector would find nothing, in a third of the time that a large policy takes.
    click.get_current_context().call_on_close(gc.enable)
    report = client.connect(socket, config).send("/v1/policy/diff", _texts(directory, config))
    result = _result(report)
    if output == "table":
        _show(report)
        print(wrapped(_SUMMARIES[result]))
    else:
        show_value({"result": result, **report}, output)
    return EXIT_CODES[result]


def _texts(directory: Path, config: Path) -> Row:
    """Return the files and lists that a reload would read; DocumentError if it would not apply them all."""
    from dnsproxy.sources import inputs, units
    from dnsproxy.sources.files import load_documents

    settings = inputs.settings(config)
    section = settings.policy.model_copy(update={"directory": directory})
    if section.saved is not None and section.saved == settings.policy.directory:
        section = section.model_copy(update={"saved": directory})
    loaded = load_documents(settings.model_copy(update={"policy": section}))
    errors = units.unusable(settings, loaded.endpoints)
    if loaded.left_out:  # The daemon judges the edit, but it does not get these files.
        errors += _dropped(settings, directory, loaded.left_out)
    if errors:
        raise DocumentError(errors)
    assert loaded.inputs is not None, "they were read from files"
    files: dict[str, str] = {}
    lists: dict[str, str] = {}
    for name, parsed in loaded.inputs.files.items():
        if parsed.content.endpoints or parsed.content.statements:
            files[name] = parsed.text
            lists |= parsed.content.lists
    return {"files": files, "lists": lists}


def _dropped(settings: Config, directory: Path, left_out: Iterable[Problem]) -> list[Problem]:
    """Return the reasons for leaving out files of a directory that would replace policies in force."""
    from dnsproxy.daemon.last_rules import last_in_force
    from dnsproxy.sources.mistakes import dropped

    in_force, errors = last_in_force(settings), []
    for problem in left_out:
        path = Path(problem.file)
        if path.is_relative_to(directory):
            path = settings.policy.directory / path.relative_to(directory)
        as_saved = replace(problem, file=str(path))
        errors += [replace(error, file=problem.file) for error in dropped(in_force, [as_saved])]
    return errors


def _result(report: Row) -> str:
    if any(row["lost"] or row["loses-policy"] for row in report["endpoints"]):
        return "loss"
    if report["unknown"] or any(row["unknown"] for row in report["endpoints"]):
        return "unknown"
    return "no-loss"


def _show(report: Row) -> None:
    for row in report["endpoints"]:
        stays = row["endpoint-id"] == row["new-endpoint-id"] and row["before"] == row["after"]
        if stays and not any(row[key] for key in ("loses-policy", *_COLOURS)):
            continue
        print(paint(wrapped(printable(_heading(row))), "red" if row["loses-policy"] else ""))
        for kind in _COLOURS:
            _show_changes(kind, row[kind])
        print()
    if report["unknown"]:
        print("Endpoints that may appear later, such as containers:")
        _show_changes("unknown", report["unknown"])
        print()
    oldest = min(filter(None, (row["history-since"] for row in report["endpoints"])), default=None)
    print(f"The oldest remembered use was {moment(oldest)}." if oldest else "There is no history yet.")


def _heading(row: Row) -> str:
    old, new = row["endpoint-id"], row["new-endpoint-id"]
    history = f"history since {moment(row['history-since'])}" if row["history-since"] else "no history"
    if old is None:
        return f"{new} would get new clients, which would be {row['after']} ({history})"
    subject = old if new in (old, None) else f"Clients that move from {old} to {new}"
    if new is None:
        subject = f"Clients that leave {old}"
    if row["loses-policy"]:
        return f"{subject} would be left without a restricting policy, and become {row['after']} ({history})"
    verb = "stay" if row["before"] == row["after"] else "become"
    return f"{subject} would {verb} {row['after']} ({history})"


def _show_changes(kind: str, changes: list[Row]) -> None:
    label = paint(f"{kind:8}", _COLOURS[kind])
    for change in changes[:SHOWN]:
        facts = [" ".join([change["target"] or "any traffic", *change["ports"]])]
        if change["last-seen"]:
            facts.append(f"last seen {moment(change['last-seen'])}")
        if change["entry"]:
            facts.append(f"entry at {change['entry']['at']}")
        print(f"  {label} {printable(', '.join(facts))}")
        print(wrapped(" " * 11 + printable(change["reason"]), indent=11))
    if len(changes) > SHOWN:
        print(f"  {label} {len(changes) - SHOWN:,} more, which `-o json` lists")
