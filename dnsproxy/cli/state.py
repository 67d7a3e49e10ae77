"""`dnsproxy reload`, `endpoints`, `sets`."""

from __future__ import annotations

import re
import sys
from contextlib import suppress
from ipaddress import ip_address
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import click

from dnsproxy.cli import options
from dnsproxy.cli.output import cell, show, show_value, wrapped
from dnsproxy.cli.uses import USE_COLUMNS, entry_text, print_unused
from dnsproxy.util.words import counted

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.cli.client import Admin
    from dnsproxy.cli.output import Columns, Row


def _addresses(row: Row) -> object:
    single = [each.removesuffix("/32").removesuffix("/128") for each in row["addresses"]]
    local = [*row.get("units", ()), *(f"user {name}" for name in row.get("users", ()))]
    return single or local or ("this host" if "reserved:host" in row["labels"] else None)


def opened(rule: Row) -> str:
    """Return the ports and sets that a rule opens, such as `443/tcp,443/udp`, or what it denies."""
    if rule["kind"] == "deny":
        return f"nothing: denies {','.join(rule['ports'] or ()) or 'it'}"
    if rule["kind"] == "resolve":
        return "nothing"
    if rule["ports"] == [] and rule["sets"]:  # With `mode: sets`, the user's own rules decide what opens.
        return f"nothing: only fills the sets {','.join(rule['sets'])}"
    ports = "every port" if rule["ports"] is None else ",".join(rule["ports"]) or "no port"
    sets = f"; sets {','.join(rule['sets'])}" if rule["sets"] else ""
    return ports + sets + (f"; also in {','.join(rule['cidrs'])}" if rule["cidrs"] else "")


UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
ENDPOINT_COLUMNS: Columns = {
    "Endpoint": "endpoint-id",
    "Restricted": "restricted",
    "Audited": lambda row: row["timed-audit"] or row["audited"],
    "Names": "names",
    "IPs": "ips",
    "Zombies": "zombies",
    "Addresses": _addresses,
}
DETAILS: Columns = {
    "endpoint-id": "endpoint-id",
    "addresses": _addresses,
    "labels": lambda row: [f"{key}={value}" if value else key for key, value in row["labels"].items()],
    "files": lambda row: row.get("files"),
    "restricted": "restricted",
    "audited": lambda row: row["timed-audit"] or row["audited"],
    **{key: key for key in ("deny", "names", "ips", "zombies", "evicted", "sets")},
}
SET_COLUMNS: Columns = {
    "Set": "set",
    "Wanted": "wanted",
    "Applied": "applied",
    "Missing": "missing",
    "Extra": "extra",
    "Problem": lambda row: row["failing"] or _only_shown(row),
}
VERIFIED_COLUMNS: Columns = {
    "Set": "set",
    "Kernel": "kernel",
    "Applied": "applied",
    "Missing": "missing",
    "Extra": "extra",
    "Problem": lambda row: row["error"] or _examples(row["examples"]) or _only_shown(row),
}
RULE_COLUMNS: Columns = {
    "Kind": "kind",
    "Names": entry_text,
    "Opens": opened,
    "At": "at",
}


def differs(row: Row) -> bool:
    """Tell whether a set is not as it should be."""
    return bool(row["missing"] or row["extra"] or row.get("failing") or row.get("error"))


def _only_shown(row: Row) -> str | None:
    return None if row["enforced"] else "only shown: no such set exists"


def _examples(examples: Iterable[Row]) -> str:
    return "; ".join(f"{each['problem']} {each['element']}" for each in examples)


class Duration(click.ParamType[float]):
    """A time such as 90s, 10m, 8h or 7d, in seconds."""

    name = "time"

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return the seconds."""
        number, unit = value[:-1], UNITS.get(value[-1:])
        if unit is None or not number.isascii() or not number.isdigit() or not int(number):
            self.fail(f"invalid duration {value!r}: expected one such as 90s, 10m or 8h", param, ctx)
        return float(int(number) * unit)


# -- reload


@click.command()
@options.asks_daemon
def reload(admin: Admin) -> None:
    """Reload the settings and policies.

    Waits until they are in effect. If one of them has an error, it keeps the previous configuration and exits
    with 3. It exits with 1 if the kernel rejects the new rules, or lacks a set that the edit adds. An error
    in a DynDNS document does not fail the proxy's reload; `dnsproxy check` finds it.
    """
    reloaded = admin.post("/v1/reload")
    if settings := reloaded.get("needs-restart"):
        print(
            f"reloaded: the policies are in effect, but these settings need a restart: {', '.join(settings)}"
        )
    else:
        print("reloaded: the settings and policies are in effect")
    for note in reloaded.get("notes", ()):
        print(f"note: {note}")


# -- endpoints


@click.group(cls=options.Group)
def endpoints() -> None:
    """Show, add and remove endpoints."""


@endpoints.command("list")
@options.output
@options.asks_daemon
def endpoints_list(admin: Admin, output: str) -> None:
    """List the endpoints."""
    rows = admin.get("/v1/endpoints")
    show(rows, ENDPOINT_COLUMNS, output)
    if output == "table":
        for row in rows:
            _print_caveat(row)


def _print_caveat(row: Row) -> None:
    if caveat := row.get("caveat"):
        print(wrapped(f"note: {caveat}", indent=6), file=sys.stderr)


_is_mac = re.compile(r"[0-9A-Fa-f]{2}([:-][0-9A-Fa-f]{2}){5}").fullmatch


@endpoints.command("add")
@click.argument("name", metavar="[NAMESPACE/]NAME")
@click.argument("addresses", metavar="ADDRESS...", nargs=-1, required=True)
@click.option(
    "--label",
    "labels",
    metavar="KEY=VALUE",
    multiple=True,
    help="Set a label, by which policies select the endpoint.",
)
@click.option(
    "--for",
    "lasting",
    metavar="TIME",
    type=Duration(),
    help="Remove it after this time, such as 90s, 10m, 8h or 7d.",
)
@options.asks_daemon
def endpoints_add(
    admin: Admin, name: str, addresses: tuple[str, ...], labels: tuple[str, ...], lasting: float | None
) -> None:
    """Add or replace an endpoint without a file.

    \b
      dnsproxy endpoints add build-7 10.0.0.7 --label app=ci --for 1h
      dnsproxy endpoints add tv 52:54:00:12:34:56 --label app=tv

    An ADDRESS is an IP address, a network, or a MAC address for a machine with any IP address.
    The policies that select its labels apply from its first packet. It survives a restart.
    If no policy mentions any of its labels, the command fails, and changes nothing.
    """
    namespace, _, own = name.rpartition("/")
    macs = [each for each in addresses if _is_mac(each)]
    others = [each for each in addresses if not _is_mac(each)]
    row = admin.put(
        "/v1/endpoints", namespace or "default", own,
        addresses=",".join(others) or None, macs=",".join(macs) or None, labels=",".join(labels) or None,
        seconds=lasting,
    )  # fmt: skip
    print(f"{row['endpoint-id']} added, {_what_applies(row)}")


def _what_applies(endpoint: Row) -> str:
    """Return whether an endpoint is restricted, and why."""
    is_restricted = endpoint["restricted"] and not endpoint["audited"]
    if not endpoint["has-policy"]:
        # Only `policy.enforcement: always` restricts an endpoint that has no policy.
        outcome = "denied everything" if is_restricted else "not restricted"
        return f"{outcome}: no policy selects it"
    if is_restricted:
        return "restricted by its policies"
    if endpoint["audited"]:
        return "not restricted: it is in audit mode"
    return "not restricted: its policies do not limit it to a list"


@endpoints.command("remove")
@click.argument("endpoint", metavar="ENDPOINT", shell_complete=options.running_endpoints)
@options.asks_daemon
def endpoints_remove(admin: Admin, endpoint: str) -> None:
    """Remove an endpoint that was added."""
    print(f"{admin.delete('/v1/endpoints', *_parts(admin, endpoint))['removed']} removed")


@endpoints.command("show")
@click.argument("endpoint", metavar="ENDPOINT", shell_complete=options.running_endpoints)
@click.option(
    "--unused",
    metavar="TIME",
    type=Duration(),
    help="List the entries that no endpoint has used for this time, such as 30d.",
)
@options.output
@options.asks_daemon
def endpoints_show(admin: Admin, endpoint: str, output: str, unused: float | None = None) -> None:
    """Show one endpoint with its rules, their last use, and its sets.

    \b
      dnsproxy endpoints show default/ci-runner
      dnsproxy endpoints show ci-runner
      dnsproxy endpoints show 10.1.0.5
      dnsproxy endpoints show ci-runner --unused 30d
    """
    if _is_address(endpoint):
        (row,) = admin.get("/v1/endpoints", endpoint=endpoint)
        endpoint = row["endpoint-id"]
    if unused is not None:
        found = _for_output(admin, output, *_parts(admin, endpoint), "unused", seconds=int(unused))
        if output == "table":
            print_unused(found)
        else:
            show_value(found, output)
        return
    found = _for_output(admin, output, *_parts(admin, endpoint))
    if output != "table":
        show_value(found, output)
        return
    for key, column in DETAILS.items():
        print(wrapped(f"{key.ljust(11)}   {cell(found, column).replace(',', ', ')}", indent=14))
    _print_caveat(found)
    print()
    entry_of = itemgetter("policy", "path", "text")
    uses = {entry_of(use): use for use in found["uses"]}
    rules = [{**uses.get(entry_of(rule), {}), **rule} for rule in _joined(found["rules"])]
    show(rules, {**RULE_COLUMNS, **USE_COLUMNS}, output)


def _is_address(text: str) -> bool:
    """Tell whether a text is an IP or a MAC address. The name of an endpoint has no colon."""
    with suppress(ValueError):
        return bool(ip_address(text))
    return ":" in text and "/" not in text


def _for_output(admin: Admin, output: str, *parts: str, **query: object) -> Any:  # noqa: ANN401 - JSON
    """Ask about an endpoint. A table has one row for a list, and the other outputs have all its lines."""
    if output == "table":
        return admin.get("/v1/endpoints", *parts, lists="summary", **query)
    return admin.get("/v1/endpoints", *parts, **query)


def _joined(rules: Iterable[Row]) -> Iterator[Row]:
    """Join the two rules that one `allow` of a policy is: names may be asked for, and connected to."""
    lines: dict[tuple[str, ...], list[Row]] = {}
    for rule in rules:
        lines.setdefault(tuple(rule[key] for key in ("policy", "path", "text", "at")), []).append(rule)
    for same in lines.values():
        both = {"resolve", "connect"} <= {rule["kind"] for rule in same}
        yield from ({**rule, "kind": "allow"} for rule in same if both and rule["kind"] == "connect")
        yield from (rule for rule in same if not both or rule["kind"] == "deny")


def _parts(admin: Admin, endpoint: str) -> list[str]:
    """Return namespace and name; where only a name is given, that of the one endpoint which has it."""
    from dnsproxy.rules.units import services_meant_by

    if "/" in endpoint:
        return endpoint.split("/", 1)
    rows = admin.get("/v1/endpoints")
    keys: list[str] = [row["endpoint-id"] for row in rows]
    found = [key for key in keys if key.partition("/")[2] == endpoint]
    if not found:
        services = services_meant_by(endpoint)
        found = [
            row["endpoint-id"]
            for row in rows
            if endpoint in row.get("users", ()) or services.intersection(row.get("units", ()))
        ]
    if len(found) == 1:
        return found[0].split("/", 1)
    problem = f"ambiguous endpoint {endpoint!r}" if found else f"unknown endpoint {endpoint!r}"
    raise click.BadParameter(f"{problem}; choose one of {', '.join(found or keys)}", param_hint="ENDPOINT")


# -- sets


@click.group(cls=options.Group)
def sets() -> None:
    """Show, compare and repair the nftables sets."""


@sets.command("list")
@options.endpoint
@options.output
@options.asks_daemon
def sets_list(admin: Admin, endpoint: str | None, output: str) -> None:
    """List the sets, with their wanted and confirmed elements."""
    show(admin.get("/v1/sets", endpoint=endpoint), SET_COLUMNS, output, bad=differs)


@sets.command()
@options.endpoint
@options.output
@options.asks_daemon
def verify(admin: Admin, endpoint: str | None, output: str) -> int:
    """Compare the kernel's sets with what they should contain.

    Changes nothing. Exits with 1 if they differ.
    """
    rows = admin.get("/v1/sets/verify", endpoint=endpoint)
    show(rows, VERIFIED_COLUMNS, output, bad=differs)
    return int(any(map(differs, rows)))


@sets.command()
@options.asks_daemon
def resync(admin: Admin) -> None:
    """Repair the kernel's sets now, and wait for the result."""
    done = admin.post("/v1/sets/resync")
    print(f"repaired: {counted(done['drift'], 'element', 'elements')} differed")
