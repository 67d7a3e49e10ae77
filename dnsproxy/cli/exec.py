"""`dnsproxy exec`: one command that reaches only the allowed names."""

from __future__ import annotations

import io
import os
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any, NoReturn

import click

from dnsproxy.cli.options import sandbox_name
from dnsproxy.errors import DnsproxyError
from dnsproxy.sandbox.options import AUTO, FAILED, REFUSED, Options

_PATH = click.Path(path_type=Path, readable=False)
_EXISTING = click.Path(path_type=Path, readable=False, exists=True)
_OUTPUT = click.Path(path_type=Path, readable=False, writable=True, dir_okay=False)


class _Wrapper(click.Command):
    """A command that runs another: our options end at its name, and the usual exit codes are its own."""

    allow_interspersed_args = False

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, [*self._from_files(ctx, args), *args])
        except click.UsageError as error:
            error.show()
            ctx.exit(FAILED)

    def _from_files(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Return the words in the files of options. They come first, so the command line overrides them."""
        paths = self.make_parser(ctx).parse_args(list(args))[0].get("option_files")
        if not isinstance(paths, list) or ctx.resilient_parsing:
            return []
        from dnsproxy.cli import options_file

        words = []
        places = ctx.params.setdefault("entry_places", {})
        for path in paths:
            for number, of_line in options_file.read(Path(path), ctx):
                words += of_line
                # Entries are checked later, after the large imports.
                for option_and_value in pairwise(of_line):
                    places.setdefault(option_and_value, (path, number))
        return words


def _network(text: str) -> str:
    from dnsproxy.wire.addresses import network

    return str(network(text))


def _budget(text: str) -> int:
    from dnsproxy.rules.query_limits import read_budget

    return read_budget(text)


def _published(text: str) -> int | str:
    if text == AUTO:
        return AUTO
    if not (text.isascii() and text.isdigit() and 1 <= int(text) <= 65535):
        raise ValueError(f"invalid port {text!r}: must be 1 to 65535, or {AUTO}")
    return int(text)


def _socket(text: str) -> Path:
    if not (os.access(text, os.F_OK) and Path(text).is_socket()):
        raise ValueError(f"{text!r} is not a Unix socket")
    return Path(text)


def _creatable(_context: click.Context, _option: click.Parameter, path: Path | None) -> Path | None:
    if path and not (os.access(path, os.F_OK) or os.access(f"{path.parent}/", os.W_OK | os.X_OK)):
        raise click.BadParameter(f"{path.parent} is not a writable directory")
    return path


@click.command("exec", cls=_Wrapper)
@click.option(
    "--allow",
    metavar="ENTRY",
    multiple=True,
    help="Allow a name, pattern or address, with an optional port. Without a port, every port is allowed.",
)
@click.option(
    "--allow-file",
    "allow_files",
    metavar="FILE",
    type=_PATH,
    multiple=True,
    help="Allow the entries in this file, one per line.",
)
@click.option(
    "--deny",
    metavar="ENTRY",
    multiple=True,
    help="Deny a name, pattern or network, even if it is allowed. To block only these, add --allow '*'. "
    "With --learn, denied traffic passes, but is left out of the policy.",
)
@click.option(
    "--policy",
    "policies",
    metavar="FILE",
    type=_PATH,
    multiple=True,
    help="Read EgressPolicy or Cilium policies from a file or directory. The command gets the namespace "
    "and labels that they select. Endpoint documents are ignored, and a policy in audit mode only "
    "adds to what is allowed.",
)
@click.option(
    "--private",
    metavar="CIDR",
    type=_network,
    multiple=True,
    help="Let allowed names resolve to addresses in this private network. Otherwise a name opens only "
    "public addresses, even if it is in /etc/hosts.",
)
@click.option(
    "--host-port",
    "host_ports",
    metavar="PORT",
    type=click.IntRange(1, 65535),
    multiple=True,
    help="Share a port of the host's loopback. The command has its own localhost, so it needs this to "
    "reach a database on the host.",
)
@click.option(
    "--publish",
    metavar="PORT|auto",
    type=_published,
    multiple=True,
    help="Open a TCP port of the command on the host's loopback. The port must be 1024 or higher. `auto` "
    "publishes every port on which the command listens, up to 64.",
)
@click.option(
    "--socket",
    "sockets",
    metavar="PATH",
    type=_socket,
    multiple=True,
    help='Share a Unix socket. For ssh-agent, pass "$SSH_AUTH_SOCK".',
)
@click.option(
    "--strict-sockets",
    is_flag=True,
    help="Also refuse Unix sockets that appear later (Linux 7.1). The command cannot mount then, so "
    "bubblewrap fails inside.",
)
@click.option(
    "--write",
    metavar="PATH",
    type=_EXISTING,
    multiple=True,
    help="Let the command change only these files and directories. Caches and /tmp stay writable, but "
    "their changes end with the command.",
)
@click.option(
    "--strict-write", is_flag=True, hidden=True
)  # It changes nothing, but files of options have it.
@click.option("--hide", metavar="PATH", type=_PATH, multiple=True, help="Show a file or directory as empty.")
@click.option(
    "--share",
    metavar="PATH",
    type=_EXISTING,
    multiple=True,
    help="Share a path in /run, such as /run/secrets. A directory comes without its sockets.",
)
@click.option(
    "--no-tls-check",
    is_flag=True,
    help="Do not check the TLS name on port 443, nor the HTTP host on port 80.",
)
@click.option("--server-names", is_flag=True, help="Open the ports that have serverNames in a Cilium policy.")
@click.option(
    "--dns-strict",
    is_flag=True,
    help="If a policy lets every name resolve, resolve only those that the command needs to connect.",
)
@click.option("--dns-budget", metavar="BYTES", type=_budget, help="Limit the data in DNS queries, per hour.")
@click.option(
    "--proxy-resolves",
    is_flag=True,
    help="Pass allowed names to $HTTPS_PROXY even if only it can resolve them.",
)
@click.option(
    "--report",
    metavar="FILE",
    type=_OUTPUT,
    callback=_creatable,
    help="Write all that was reached and refused, as JSON.",
)
@click.option(
    "--learn",
    metavar="FILE",
    type=_OUTPUT,
    callback=_creatable,
    help="Refuse nothing, and write a policy for --policy. The host's loopback and Unix sockets stay "
    "blocked.",
)
@click.option(
    "--summary", metavar="FILE", type=_OUTPUT, callback=_creatable, help="Append the report in Markdown."
)
@click.option(
    "--log",
    metavar="FILE",
    type=_OUTPUT,
    callback=_creatable,
    help="Append each refusal immediately, as a line of JSON. A line has the time `ts`, and the fields of "
    "--report without `count`. A repeated refusal is written once a minute.",
)
@click.option(
    "--fail-on-refusal", is_flag=True, help=f"Exit with {REFUSED} instead of 0 if anything was refused."
)
@click.option(
    "--name",
    metavar="NAME",
    type=sandbox_name,
    help="Name this run, for `allow --exec` and `monitor --exec`. The user `nobody` cannot name a run.",
)
@click.option(
    "--options-file",
    "option_files",
    metavar="FILE",
    type=_PATH,
    multiple=True,
    help="Read more of these options from a file.",
)
@click.argument("command", nargs=-1, required=True)
def exec_(**options: Any) -> NoReturn:  # noqa: ANN401 - click's own
    """Run a command that can reach only the names you allow.

    \b
      dnsproxy exec --allow github.com --allow '*.gitlab.com:443' -- make
      dnsproxy exec --allow '**.example.com' --deny ads.example.com -- make
      dnsproxy exec --learn egress.yaml -- make
      dnsproxy exec --policy egress.yaml -- make

    It needs no root and no daemon, and restricts files only with --write or --hide. It exits with the
    command's exit code, with 125 if dnsproxy fails, 126 if the command cannot be run, and 127 if it is not
    found.
    """
    from dnsproxy.sandbox.process import exit_like
    from dnsproxy.sandbox.run import run

    if sys.__stderr__ is None:  # the caller has closed it
        sys.stderr = io.StringIO()
    code = FAILED
    try:
        code = run(Options(**options))
    except Exception as error:
        _show(error)
    sys.stderr.flush()
    exit_like(code)


def _show(error: Exception) -> None:
    if isinstance(error, ExceptionGroup):
        for part in error.exceptions:
            _show(part)
    elif isinstance(error, DnsproxyError | OSError):
        print(f"dnsproxy: {error}", file=sys.stderr)
    else:
        sys.excepthook(type(error), error, error.__traceback__)
