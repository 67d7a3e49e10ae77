"""Options that several commands have, the look of help, and the completion of endpoints by the shell.

In this package, imports that take long (the documents' models, the loop, YAML) stand inside the functions
that need them. So help, completion and requests to the daemon answer at once.
"""

from __future__ import annotations

import inspect
from functools import update_wrapper
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.shell_completion import CompletionItem

from dnsproxy.cli import pasting
from dnsproxy.errors import DnsproxyError
from dnsproxy.sources.inputs import DEFAULT_CONFIG

if TYPE_CHECKING:
    from collections.abc import Callable

    from click import Context, Parameter

CONTEXT = {"help_option_names": ["-h", "--help"]}


class Group(click.Group):
    """Commands under one word, each with its whole first sentence in the list."""

    def __init__(self, *arguments: Any, **options: Any) -> None:  # noqa: ANN401 - click's own
        options.setdefault("no_args_is_help", True)
        super().__init__(*arguments, context_settings=CONTEXT, **options)

    def add_command(self, cmd: click.Command, name: str | None = None) -> None:
        """Add a command; its line in the list is the first of its help, which click would cut."""
        cmd.context_settings = CONTEXT
        cmd.short_help = cmd.short_help or inspect.cleandoc(cmd.help or "").partition("\n")[0]
        for option in cmd.params:
            if isinstance(option, click.Option) and option.multiple:
                option.help = f"{option.help} Repeatable."
        super().add_command(cmd, name)


def running_endpoints(context: Context, _: Parameter, incomplete: str) -> list[CompletionItem]:
    """Return the endpoints of the daemon that begin with the typed text, with or without their namespace.

    An error returns nothing: it would disturb the line that is being typed.
    """
    from dnsproxy.cli import client

    given = context.params.get("socket"), Path(context.params.get("config") or DEFAULT_CONFIG)
    try:
        keys = sorted(row["endpoint-id"] for row in client.connect(*given).get("/v1/endpoints"))
    except DnsproxyError:
        return []
    return [
        CompletionItem(key)
        for key in keys
        if key.startswith(incomplete) or key.partition("/")[2].startswith(incomplete)
    ]


config = click.option(
    "--config", "-c", metavar="FILE", envvar="DNSPROXY_CONFIG", type=click.Path(path_type=Path),
    default=DEFAULT_CONFIG, show_default=True, show_envvar=True, help="The settings file.",
    callback=pasting.complete_printed_commands,
)  # fmt: skip
socket = click.option(
    "--socket", metavar="PATH", envvar="DNSPROXY_SOCKET", type=click.Path(readable=False, path_type=Path),
    show_envvar=True, help="The daemon's socket. Overrides the setting admin.socket.",
)  # fmt: skip
output = click.option(
    "--output", "-o", type=click.Choice(["table", "json", "yaml"]), default="table", show_default=True,
    help="The output format.",
)  # fmt: skip
pattern = click.option(
    "--matchpattern",
    "-p",
    "pattern",
    metavar="PATTERN",
    help="Only names that match, such as '*.example.com'.",
)
endpoint = click.option(
    "--endpoint", "-e", metavar="ENDPOINT", help="The client: NAMESPACE/NAME, NAME, or its address.",
    shell_complete=running_endpoints,
)  # fmt: skip


def asks_daemon(command: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command the options that find the daemon, and the daemon itself as its first argument."""

    def asking(socket: Path | None, config: Path, **others: Any) -> Any:  # noqa: ANN401 - click's own
        from dnsproxy.cli import client

        return command(client.connect(socket, config), **others)

    return socket(config(update_wrapper(asking, command)))


def sandbox_name(text: str) -> str:
    """Return the name of a sandbox; ValueError if it is invalid."""
    from dnsproxy.sandbox import naming

    return naming.checked(text)


def asks_daemon_or_sandbox(command: Callable[..., Any]) -> Callable[..., Any]:
    """Do as `asks_daemon`, and add the option that names a running sandbox instead."""

    def asking(socket: Path | None, config: Path, sandbox: str | None, **others: Any) -> Any:  # noqa: ANN401
        from dnsproxy.cli import client, sandboxes

        admin = sandboxes.Sandbox(Path(sandbox)) if sandbox else client.connect(socket, config)
        return command(admin, **others)

    option = click.option(
        "--exec", "sandbox", metavar="NAME", type=sandbox_name,
        help="Ask the running `dnsproxy exec --name NAME` instead of the daemon.",
    )  # fmt: skip
    return socket(config(option(update_wrapper(asking, command))))
