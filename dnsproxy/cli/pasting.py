"""Completes each printed command, so that it reaches the same files and daemon as the one that printed it."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

import click

from dnsproxy.sources.inputs import DEFAULT_CONFIG

# A command begins a line, a column or a quotation, or follows a label or `&&`. Its options end before `--`.
# Comments are matched only to be skipped, because they may be part of a policy file.
_COMMENT_OR_COMMAND = re.compile(
    r"""(?<!\S)\#[ ].* | (?:^|(?<=`)|(?<=[ :&][ ]))(?<!Usage:[ ])
    dnsproxy(?P<arguments>(?:[ ](?!--[ ])(?:'[^'\n]*'|[^\s'`#&|;()\x1b])+)+)""",
    re.MULTILINE | re.VERBOSE,
)
_is_json_log = re.compile(r'(<\d>)?\{"').match  # For the journal, a line begins with its level.


class Invocation:
    """The command that is running. Its option --config fills in `context`."""

    context: click.Context | None = None

    def complete_commands(self, text: str) -> str:
        """Return a text whose commands repeat --config and --socket. Output for programs stays as it is."""
        context = self.context
        if context is None or "dnsproxy " not in text:
            return text
        if context.params.get("output", "table") != "table" or _is_json_log(text):
            return text
        return _COMMENT_OR_COMMAND.sub(lambda found: _completed(found, context), text)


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
    if not options and "--config" not in words:
        return found[0]
    # In a clone, the user types .venv/bin/dnsproxy, and the shell does not know the bare name.
    needs_path = sys.argv[0].endswith("/dnsproxy") and not shutil.which("dnsproxy")
    program = shlex.quote(str(Path(sys.argv[0]).absolute())) if needs_path else "dnsproxy"
    return " ".join([program + found["arguments"], *map(shlex.quote, options)])
