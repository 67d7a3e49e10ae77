"""`dnsproxy status`: a short overview for people, the whole state for programs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from dnsproxy.cli import options
from dnsproxy.cli.output import counted, moment, paint, printable, show_value, wrapped

if TYPE_CHECKING:
    from dnsproxy.cli.client import Admin
    from dnsproxy.cli.output import Row

SHOWN = "shown, not enforced"
TROUBLES = ("queued", "waiting", "timeouts", "refused", "failures", "drift", "cut")
AUDITED_SHOWN = 10
FLOODS = 5  # senders that are shown
FINE = ("enforcing", "auditing", "sets only", SHOWN)


@click.command()
@options.output
@options.asks_daemon
def status(admin: Admin, output: str) -> int:
    """Show the state of the daemon.

    The first line says whether it is enforcing, and the second counts the enforced, audited and free
    endpoints. JSON and YAML include all counters.

    Exits with 0 if it works as configured. Exits with 1 if it fails to enforce, no upstream server responds,
    queries do not reach it, a file has errors or is left out, or a background task has failed.
    """
    found = admin.get("/v1/status")
    fine = found["state"] in FINE
    if output == "table":
        _line("state", _state(found), "green" if fine else "red")
        if "modes" in found:  # An older daemon lacks that key.
            _line("endpoints", _modes(found))
        for problem in found["problems"]:
            _line("ERROR", problem, "red")
        for setting, reason in found.get("failed-hooks", {}).items():
            _line("hook", f"the last call of {setting} failed: {reason}", "yellow")
        for warning in (*found.get("set-warnings", []), *found.get("unit-warnings", [])):
            _line("warning", warning, "yellow")
        for audit in found.get("audits", []):
            ending = f"ends {moment(audit['until'])}, or with `dnsproxy grants revoke {audit['number']}`"
            _line("audit", f"{audit['endpoint-id']} (by {audit['by']}) {ending}", "yellow")
        for flood in found.get("floods", [])[:FLOODS]:
            _line("flood", flood["problem"], "yellow")
        for word, told in _facts(found).items():
            _line(word, told)
        for note in found.get("unit-notes", []):
            _line("note", note)
    else:
        show_value(found, output)
    answered = any(server["usable"] for server in found["upstreams"]) and not found.get("lost-queries")
    all_in_force = not found["faults"] and not found.get("left-out")  # An older daemon lacks that key.
    return 0 if fine and answered and all_in_force and not found["broken"] else 1


def _line(word: str, told: str, colour: str = "") -> None:
    print(paint(wrapped(printable(f"{word:11}   {told}"), indent=14), colour))


def _state(found: Row) -> str:
    """Return the first line. Scripts look for its first word, so that changes only where it is untrue."""
    state, meaning, modes = found["state"], found["meaning"], found.get("modes")
    if modes is not None and not found["problem"]:
        if state == "enforcing" and not (
            modes["enforced"] or modes["unfiltered"] or modes["strangers-blocked"]
        ):
            return "NOTHING RESTRICTED: the firewall is in place, but no policy restricts an endpoint"
        if state == "enforcing" and not (modes["enforced"] or modes["unfiltered"]):
            meaning = "only clients without an Endpoint are blocked; no policy restricts an endpoint"
        if state == "auditing" and modes["enforced"]:
            audited = counted(modes["audited"], "endpoint", "endpoints")
            enforced = counted(modes["enforced"], "other is", "others are")
            meaning = f"only {audited}; {enforced} enforced"
    return f"{state.upper()}: {meaning}"


def _modes(found: Row) -> str:
    modes = found["modes"]
    others = f"{modes['audited']} audited, {modes['free']} free"
    if found["state"] not in ("enforcing", "auditing"):
        if wanted := modes["enforced"] + modes["unfiltered"]:
            return f"{wanted} with a policy to enforce, {others}"
        return f"0 enforced, {others}"  # Policies that are switched off count as audits.
    told = f"{modes['enforced']} enforced, {others}"
    if modes["unfiltered"]:
        told += f", {modes['unfiltered']} with a policy but outside the firewall"
    if modes["strangers-blocked"]:
        told += "; clients without an Endpoint are blocked"
    return told


def _facts(found: Row) -> dict[str, str]:
    reload = "succeeded" if found["reload"]["succeeded"] else "FAILED"
    return {
        **_audited(found.get("audited", [])),
        "process": f"{found['pid']}, version {found['version']}, started {moment(found['started-at'])}",
        "listening": ", ".join(found["listen"]) or "not yet",
        "upstreams": ", ".join(map(_upstream, found["upstreams"])) or "none yet",
        "connections": _connections(found["conntrack"]),
        "store": _store(found["store"]),
        "reload": f"{reload} {moment(found['reload']['at']) or ''}",
        "learned": _learned(found),
        **_evicted(found.get("evictions", [])),
        "sets": _sets(found["sets"]),
        "queries": f"{_nonzero(found['queries'], 'queries', 'denied')}, {found['in-flight']} in flight",
        **_strangers(found["queries"]["strangers"]),
    }


def _audited(keys: list[str]) -> dict[str, str]:
    """Return a line if endpoints are in audit mode."""
    told = ", ".join(keys[:AUDITED_SHOWN])
    if len(keys) > AUDITED_SHOWN:
        told += f" and {len(keys) - AUDITED_SHOWN} more: see `dnsproxy endpoints list`"
    return {"audited": told} if keys else {}


def _evicted(rows: list[Row]) -> dict[str, str]:
    """Return a line if limits have closed addresses. The first endpoint has lost the most."""
    if not rows:
        return {}
    count = counted(rows[0]["addresses"], "old address", "old addresses")
    told = f"{count} of {rows[0]['endpoint-id']} to make room, the last one {moment(rows[0]['last-at'])}"
    if len(rows) > 1:
        told += f"; `dnsproxy status -o yaml` lists all {len(rows)} endpoints"
    return {"evicted": told}


def _strangers(queries: int) -> dict[str, str]:
    """Return a line if an Endpoint may have been forgotten."""
    told = (
        f"{counted(queries, 'query', 'queries')} refused to clients without an Endpoint: see `dnsproxy why`"
    )
    return {"strangers": told} if queries else {}


def _upstream(server: Row) -> str:
    if server["usable"]:
        return f"{server['server']} ok"
    reason = server["problem"] or counted(server["failures"], "failure", "failures")
    return f"{server['server']} FAILING ({reason})"


def _connections(found: Row) -> str:
    if not found["observing"]:
        return f"NOT OBSERVED ({found['problem'] or 'not scanned yet'}): zombies stay for an hour"
    if not found["completed"]:
        return "not scanned yet"
    trouble = f"; PROBLEM: {found['problem']}" if found["problem"] else ""
    return f"{found['entries']} observed, last scan {moment(found['started-at'])}{trouble}"


def _store(found: Row | None) -> str:
    if found is None:
        return "none: learned names are lost at a restart"
    if found["problem"]:
        unstored = "changes are in force, not stored: " if found.get("unstored") else ""
        return f"FAILING: {unstored}{found['problem']}"
    return "not written yet" if found["age"] is None else f"written {found['age']:.0f} s ago"


def _learned(found: Row) -> str:
    return ", ".join(
        (
            counted(found["endpoints"], "endpoint", "endpoints"),
            counted(found["names"], "name", "names"),
            counted(found["ips"], "address", "addresses"),
            counted(found["zombies"], "zombie", "zombies"),
        )
    )


def _sets(found: Row) -> str:
    word = "shown" if found["state"] == SHOWN else "applied"
    told = [f"{counted(found['applied'], 'element', 'elements')} {word}"]
    told += [f"{found['doubted']} IN DOUBT"] if found["doubted"] else []
    return ", ".join([*told, *filter(None, [_nonzero({key: found[key] for key in TROUBLES})])])


def _nonzero(found: Row, *first: str) -> str:
    """Return numbers as words: the first ones always, the others if they are not zero."""
    rest = (key for key in found if key not in first and found[key])
    return ", ".join(f"{found[key]} {key}" for key in (*first, *rest))
