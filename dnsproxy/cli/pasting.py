"""Completes each printed command, so that it reaches the same files and daemon as the one that printed it."""

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

import click

from dnsproxy.cli.output import Outlet
from dnsproxy.sources.inputs import DEFAULT_CONFIG

# The standard output of other commands stays as it is, because it may be a file's content, as with `learn`.
_ADVISING_COMMANDS = {"allow", "audit", "check", "doctor", "domains", "reload", "status", "why"}
_COMMENT_OR_COMMAND = re.compile(
    r"""
    (?<!\S) \#[ ] .*                       # A comment is only skipped, since it may be part of a policy.
    |
    (?: ^ | (?<=`) | (?<=[ :&][ ]) )       # A command begins a line, quotation or column, or follows : or &&.
    (?<!Usage:[ ]) dnsproxy
    (?P<arguments> (?:
        [ ] (?!--[ ])                      # Our options have to go before `--`.
        (?: '[^'\n]*' | [^\s'`#&|;()\x1b] )+   # Outside of quotes, an operator or a colour ends the command.
    )+ )
    """,
    re.MULTILINE | re.VERBOSE,
)
_is_json_log = re.compile(r'(<\d>)?\{"').match  # For the journal, a line begins with its level.


def complete_printed_commands(context: click.Context, _: click.Parameter, config: Path) -> Path:
    """Make the commands in all further messages repeat --config and --socket. --config calls this."""

    def complete(text: str) -> str:
        if "dnsproxy " not in text or context.params.get("output", "table") != "table" or _is_json_log(text):
            return text
        return _COMMENT_OR_COMMAND.sub(lambda found: _completed(found, context), text)

    if isinstance(sys.stderr, Outlet):
        sys.stderr.rewrite = complete
    if isinstance(sys.stdout, Outlet) and context.find_root().invoked_subcommand in _ADVISING_COMMANDS:
        sys.stdout.rewrite = complete
    return config


def _completed(found: re.Match[str], context: click.Context) -> str:
    words, command = (found["arguments"] or "").split(), context.find_root().command
    while words and isinstance(command, click.Group) and words[0] in command.commands:
        command = command.commands[words.pop(0)]
    options = []
    for name in (option.name for option in command.params if option.name in ("config", "socket")):
        path = context.params.get(name)
        if path is None or f"--{name}" in words:
            continue
        if path == DEFAULT_CONFIG and os.environ.get("DNSPROXY_CONFIG", str(path)) == str(path):
            continue  # The pasted command finds this file by itself.
        # A daemon's advice is pasted into a second terminal, which has its own folder and environment.
        if context.command.name in ("run", "dyndns"):
            options += [f"--{name}", str(path.absolute())]
        elif context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE:
            options += [f"--{name}", str(path)]
    if not options and "--config" not in words:  # With its own --config, it may still need the path below.
        return found[0]
    # In a clone, the user types .venv/bin/dnsproxy, and the shell does not know the bare name.
    needs_path = sys.argv[0].endswith("/dnsproxy") and not shutil.which("dnsproxy")
    program = shlex.quote(str(Path(sys.argv[0]).absolute())) if needs_path else "dnsproxy"
    return " ".join([program + found["arguments"], *map(shlex.quote, options)])
