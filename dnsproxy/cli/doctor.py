"""`dnsproxy doctor`: find the reasons why the proxy does not work here."""

from __future__ import annotations

import os
from functools import partial
from typing import TYPE_CHECKING

import click

from dnsproxy.cli import options
from dnsproxy.cli.output import paint, show_value, table_row
from dnsproxy.util.folding import folded, message_and_fix
from dnsproxy.util.text import printable

if TYPE_CHECKING:
    from pathlib import Path

    from dnsproxy.errors import Severity

RESULTS: dict[Severity, str] = {"critical": "fail", "error": "fail", "warning": "warn", "note": "ok"}
LABELS = {"ok": "ok", "warn": "warn", "fail": "FAIL"}
COLOURS = {"warn": "yellow", "fail": "red"}


@click.command()
@click.option("--netns", metavar="NAME", help="Also check the client in this namespace of `ip netns`.")
@click.option("--pid", metavar="PID", type=int, help="Also check the client with this process ID.")
@options.socket
@options.config
@options.output
def doctor(netns: str | None, pid: int | None, socket: Path | None, config: Path, output: str) -> int:
    """Check the installation for problems.

    \b
      dnsproxy doctor
      dnsproxy doctor --netns ci
      dnsproxy doctor --pid $(docker inspect -f '{{.State.Pid}}' ci)

    Checks the settings, permissions, ports, kernel, rules, clients and upstream servers. It asks each server,
    itself and through the daemon, and changes nothing. Exits with 1 if a check fails.
    """
    from dnsproxy.cli import client
    from dnsproxy.install.doctor import checks, probes

    if netns is not None and pid is not None:
        raise click.UsageError("--netns and --pid cannot be used together")
    case = checks.Case(config, partial(client.connect, socket, config), probes.client(netns, pid))
    # A user with a settings file wants to know about the daemon, so the table omits the check of `exec`.
    # The other formats keep that row, because scripts may rely on it.
    case.tries_exec = output != "table" or not os.path.exists(config)  # noqa: PTH110 - false without rights too
    rows = []
    for check, finding in checks.examine(case):
        result = RESULTS[finding.severity]
        hint = "" if finding.fix in finding.message else finding.fix  # Some messages end with their fix.
        # A row has the keys of a finding in `status`, and also doctor's own.
        rows.append({"check": check, **vars(finding), "result": result, "hint": hint})
        if output == "table":
            _line(check, result, *message_and_fix(finding))
    if output != "table":
        show_value(rows, output)
    return int(any(row["result"] == "fail" for row in rows))


def _line(check: str, result: str, message: str, hint: str) -> None:
    line = table_row(f"{LABELS[result]:4}   {check:9}   {message}", indent=19)
    print(paint(line, COLOURS.get(result, "")), flush=True)
    if not hint:
        return
    for step in folded(hint):
        print(f"{'':19}{printable(step)}".rstrip(), flush=True)  # A wrapped command could not be pasted.
