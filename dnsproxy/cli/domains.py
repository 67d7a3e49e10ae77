"""`dnsproxy domains` and `dyndns`: the DynDNS records."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dnsproxy.cli import options
from dnsproxy.cli.output import moment, queue_log, show, show_value, text
from dnsproxy.errors import DnsproxyError
from dnsproxy.sources import inputs

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from dnsproxy.cli.client import Admin
    from dnsproxy.cli.output import Columns, Row

_FINDING = "finding the public address"
_PHASES_IN_WORDS = {
    "in-sync": "up to date",
    "dns-mismatch": "wrong in DNS",
    "waiting-for-secret": "waiting for the password",
    "waiting-for-address": "waiting for the public address",
}


def _of(section: str, key: str) -> Callable[[Row], object]:
    return lambda row: row[section].get(key)


def _is_finding_address(status: Row) -> bool:
    """Tell whether the first search for the public address is still under way."""
    return status.get("phase") == "pending" and status.get("mode") == "Dynamic" and not status.get("message")


def _address(row: Row) -> object:
    status = row["status"]
    if status.get("ipAddress"):
        return status["ipAddress"]
    return _FINDING if _is_finding_address(status) else None


def _phase(status: Row) -> object:
    """Return the phase of a record, in plain words where its name does not explain it."""
    if _is_finding_address(status):
        return _FINDING
    if status.get("phase") == "spaced" and status.get("nextRun"):
        return f"next update {moment(status['nextRun'])}"
    return _PHASES_IN_WORDS.get(status.get("phase", ""), status.get("phase"))


LIST: Columns = {  # the printer columns of the original
    "Fqdn": _of("spec", "fqdn"),
    "IP Address": _address,
    "Mode": _of("status", "mode"),
    "Successful": _of("status", "lastResult"),
    "Last Run": _of("status", "lastLoop"),
    "Enabled": _of("spec", "enabled"),
}
WIDE: Columns = {
    **LIST,
    "IPv6": _of("status", "ipv6"),
    "Phase": lambda row: _phase(row["status"]),
    "Last Change": _of("status", "lastChange"),
    "Next Run": _of("status", "nextRun"),
    "Message": _of("status", "message"),
}


@click.group(cls=options.Group)
def domains() -> None:
    """Show the daemon's DynDNS records, or force an update."""


@domains.command("list")
@click.option(
    "--output",
    "-o",
    type=click.Choice(["table", "wide", "json", "yaml"]),
    default="table",
    show_default=True,
    help="The output format.",
)
@options.asks_daemon
def domains_list(admin: Admin, output: str) -> None:
    """List the records."""
    columns = WIDE if output == "wide" else LIST
    rows = admin.get("/v1/domains")
    show(rows, columns, "table" if output == "wide" else output)
    if output != "table":  # The other formats have the cause of a failure.
        return
    for row in rows:
        if row["spec"].get("enabled") and row["status"].get("lastResult") is False:
            command = f"dnsproxy domains show {text(row['spec']['fqdn'])}"
            print(f"note: for the cause, run `{command}`", file=sys.stderr)


@domains.command("show")
@click.argument("fqdn")
@options.output
@options.asks_daemon
def domains_show(admin: Admin, fqdn: str, output: str) -> None:
    """Show one record with its status and its last events.

    JSON and YAML have all its fields.
    """
    found = admin.get("/v1/domains", fqdn)
    if output != "table":
        show_value(found, output)
        return
    lines = _summary(found["spec"]["fqdn"], found["status"])
    width = max(map(len, lines))
    print(*(f"{key.ljust(width)}  {text(value)}" for key, value in lines.items()), sep="\n")
    for event in found["events"]:
        is_repeated = event["message"] == found["status"].get("message")
        message = "see the state above" if is_repeated else text(event["message"])
        print(f"{event['at']}  {event['type']}  {event['reason']}: {message}")


def _summary(fqdn: str, status: Row) -> dict[str, object]:
    lines: dict[str, object] = {
        "record": fqdn,
        "address": _joined(status, ("ipAddress", "ipv6"), ", "),
        "state": _joined({**status, "phase": _phase(status)}, ("phase", "message"), ": "),
        "last update": moment(status.get("lastSuccess")) or "never",
        "last check": moment(status.get("lastLoop")) or "never",
    }
    if status.get("lastLookup"):
        lines["last lookup"] = moment(status["lastLookup"])
        lines["in DNS"] = _lookup_result(status)
    if status.get("heldUntil"):
        lines["hold ends"] = moment(status["heldUntil"])
    if status.get("phase") == "halted" and status.get("heldReason") == "badauth":
        lines["next step"] = (
            f"follow the steps above, or run `dnsproxy domains resume {fqdn}` to send the same password again"
        )
    elif status.get("phase") == "halted":
        lines["next step"] = f"fix the cause, and run `dnsproxy domains resume {fqdn}`"
    else:
        lines["next check"] = moment(status.get("nextRun"))
    return lines


def _lookup_result(status: Row) -> str:
    parts = []
    if status.get("dnsAddresses") is not None:
        parts.append(", ".join(status["dnsAddresses"]) or "no address")
    if status.get("lookupProblem"):
        parts.append(status["lookupProblem"])
    return "; ".join(parts)


def _joined(status: Row, keys: tuple[str, ...], separator: str) -> str:
    """Join the different values that these keys have."""
    return separator.join(dict.fromkeys(status[key] for key in keys if status.get(key)))


@domains.command("force")
@click.argument("fqdn")
@options.asks_daemon
def domains_force(admin: Admin, fqdn: str) -> None:
    """Force an update of a record, at most once an hour."""
    admin.post("/v1/domains", fqdn, "force")
    print(f"{fqdn}: an update will be sent, at least five minutes after the last one")


@domains.command("resume")
@click.argument("fqdn")
@options.asks_daemon
def domains_resume(admin: Admin, fqdn: str) -> None:
    """Resume the updates of a halted record.

    Fix the cause first; `dnsproxy domains show` prints it.
    """
    admin.post("/v1/domains", fqdn, "resume")
    print(f"{fqdn}: updates resumed")


@click.command()
@click.argument(
    "paths", metavar="[FILE|DIRECTORY]...", nargs=-1, type=click.Path(exists=True, path_type=Path)
)
@click.option("--once", is_flag=True, help="Check each record once, print the result, and exit.")
@click.option("--fqdn", metavar="NAME", help="With --once: update this host name, without a Domain document.")
@click.option("--username", metavar="NAME", help="With --fqdn: the user name, if it is not the host name.")
@click.option(
    "--password-file",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="With --fqdn: the file with its DynDNS password, instead of the variable DYNDNS_PASSWORD.",
)
@click.option("--dry-run", is_flag=True, help="With --once: only print what would be sent.")
@options.config
def dyndns(
    config: Path,
    fqdn: str | None,
    password_file: Path | None,
    *,
    once: bool,
    dry_run: bool,
    username: str | None = None,
    paths: Sequence[Path] = (),
) -> int:
    """Run only the DynDNS updater, without the proxy.

    \b
      dnsproxy dyndns
      dnsproxy dyndns --once --fqdn www.example.de --password-file FILE
      dnsproxy dyndns --once --dry-run
      dnsproxy dyndns --once domain.yaml

    It updates the records of all Domain documents. `dnsproxy run` does that too, so you need only one of the
    two. With --once, it exits with 0 if every enabled record is up to date. It also takes files and
    directories with Domains and their Secrets, and then needs neither settings nor root.
    """
    if not once and (fqdn or password_file or dry_run or paths):
        raise click.UsageError("files, --fqdn, --password-file and --dry-run require --once")
    if fqdn and paths:
        raise click.UsageError("--fqdn cannot be used with files: pass one or the other")
    if username is not None and not fqdn:
        raise click.UsageError("--username requires --once and --fqdn")
    if fqdn and password_file is None and "DYNDNS_PASSWORD" not in os.environ:
        raise DnsproxyError("no password: pass --password-file, or set DYNDNS_PASSWORD")
    if once:
        from dnsproxy.config import read
        from dnsproxy.daemon import dyndns_once as single

        # The installed settings may be for root's eyes only, so files use them only on request.
        source = click.get_current_context().get_parameter_source("config")
        is_default = source is click.core.ParameterSource.DEFAULT
        is_unavailable = not os.access(config, os.R_OK) if is_default else not config.exists()
        needs_no_settings = is_default if paths else fqdn and is_unavailable
        settings = read("", str(config)) if needs_no_settings else inputs.settings(config)
        return single.run(settings, fqdn, password_file, dry_run=dry_run, username=username, paths=paths)
    from dnsproxy.daemon import dyndns as alone

    queue_log()
    return alone.run(inputs.settings(config))
