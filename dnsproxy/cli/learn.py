"""`dnsproxy learn`: a policy from everything that an endpoint did in audit mode."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from dnsproxy._moved import moved_names
from dnsproxy.cli import options
from dnsproxy.errors import DnsproxyError
from dnsproxy.sources import inputs

if TYPE_CHECKING:
    from pathlib import Path

    from dnsproxy.cli.client import Admin
    from dnsproxy.config import Config
    from dnsproxy.rules.endpoints import Endpoint

__getattr__ = moved_names(__name__, "explain.learned", "DENIED", "SHOWN")


@click.command()
@click.argument("endpoint", metavar="ENDPOINT", shell_complete=options.running_endpoints)
@click.option("--apply", is_flag=True, help="Save the policy in the policy directory, and reload.")
@click.option(
    "--wildcard", "wildcards", metavar="PATTERN", multiple=True, help="Accept this proposed pattern."
)
@options.socket
@options.config
def learn(
    endpoint: str, socket: Path | None, config: Path, *, apply: bool, wildcards: tuple[str, ...] = ()
) -> None:
    """Generate a policy from what an endpoint did in audit mode.

    \b
      dnsproxy learn ci            print it
      dnsproxy learn ci --apply    enforce it: everything else is refused

    Each line has its reason beside it. Warnings come first, such as what would still be refused. For a
    container with dnsproxy labels, it prints the new label.
    """
    from dnsproxy.cli import client
    from dnsproxy.explain import homes
    from dnsproxy.explain.learn import Observation
    from dnsproxy.explain.learned import learn_rules
    from dnsproxy.rules import containers

    admin = client.connect(socket, config)
    rows = admin.get("/v1/seen", endpoint=endpoint)
    audited = [Observation.from_row(row) for row in rows if row["verdict"] == "audited"]
    refused = [Observation.from_row(row) for row in rows if row["verdict"] != "audited"]
    if not audited:
        raise DnsproxyError(
            f"nothing to learn for {endpoint}: it has done nothing in audit mode that is not allowed "
            "already. If it is in audit mode, restart it so that it looks its names up again, let it work, "
            "and try again. If not, first give it a policy with `mode: audit` and `allow: []`, or give a "
            f"container the label {containers.MODE}=audit"
        )
    settings = inputs.settings(config)
    who = _endpoint(admin, settings, rows[0]["endpoint-id"])
    if apply and homes.home_of(who) is homes.Home.CLUSTER:
        raise click.UsageError(
            "the policy of a pod belongs in the cluster: pass the output to `kubectl apply`"
        )
    variants = {}
    if any("wanted-name" in row for row in rows):
        variants = {
            row["name"]: row["wanted-name"] for row in admin.get("/v1/seen/variants", endpoint=who.key)
        }
    learned = learn_rules(settings, who, audited, refused, wildcards, variants)
    if unknown := set(wildcards) - learned.agreed:
        proposed = ", ".join(learned.possible) or "there are none"
        message = f"{min(unknown)} is not among the proposed patterns: {proposed}"
        raise click.BadParameter(message, param_hint="--wildcard")

    if learned.warnings:
        print(*(f"# {line}" for line in learned.warnings), sep="\n", end="\n\n")
    if learned.label and not apply:
        print(f"{learned.label}\n# Set this label, and remove {containers.MODE}.")
    elif learned.document:
        print(learned.document)
    for pattern, count in learned.possible.items():
        print(f"# If you trust all names there, --wildcard '{pattern}' replaces {count} lines with one.")
    if learned.complete:
        print("# Everything that was seen would be allowed now.")
    if apply and learned.document:
        homes.write(learned.path, learned.document)
        admin.post("/v1/reload")
        print(f"# {learned.path} is in effect.")


def _endpoint(admin: Admin, settings: Config, key: str) -> Endpoint:
    """Return an endpoint of the documents, or one that the daemon has from another source."""
    from dnsproxy.rules.endpoints import Endpoint

    table, _ = inputs.load(inputs.policies(settings), settings, lenient=True)
    found = next((each for each in table.endpoints if each.key == key), None)
    if found is not None:
        return found
    namespace, _, name = key.partition("/")
    row = admin.get("/v1/endpoints", namespace, name)
    return Endpoint(namespace, name, row["labels"], (), source=row.get("source", "api"), deny=row.get("deny"))
