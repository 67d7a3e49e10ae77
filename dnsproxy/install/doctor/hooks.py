"""Finds hooks that cannot work. These are notes, because the daemon starts with such a hook."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from dnsproxy.util.hook_paths import located
from dnsproxy.util.text import placeholder

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from dnsproxy.config import Config
    from dnsproxy.errors import Problem

_URLS: Final = ("notices", "hook_url"), ("dyndns", "hook_url"), ("dyndns", "heartbeat_url")
_SHELL_SYNTAX: Final = re.compile(r"[|;<>`$]|&&")
_OPERATORS: Final = "|", "||", "&&", ">", ">>", "<"
_PLAIN_WORD: Final = re.compile(r"[-\w./]+")
# These programs take a script as an argument, in which `$` has a meaning.
_INTERPRETER: Final = re.compile(r"(.*/)?([a-z]{0,2}sh|[gm]?awk|jq|perl|php|ruby|node|python)[\d.]*")


def notes(settings: Config) -> Iterator[Problem]:
    """Yield a note for each mistake in a hook. None quotes a URL, which may hold a token."""
    for section, key in _URLS:
        url = getattr(getattr(settings, section), key)
        if url and (message := placeholder(url) or _about_url(url)):
            yield settings.problem((section, key), message)
    for section in "notices", "dyndns":
        command = located(getattr(settings, section).hook_command, settings.folder)
        if command and (message := _about_program(command, settings.folder)):
            yield settings.problem((section, "hook_command", 0), message)
        for position in range(1, len(command)):
            if message := _about_argument(command, position, settings.folder):
                yield settings.problem((section, "hook_command", position), message)


def _about_url(url: str) -> str | None:
    try:
        parts = urlsplit(url)
        is_valid = bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    return (
        None if is_valid else "invalid host or port in this URL: expected https://HOST/ or https://HOST:8443/"
    )


def _about_program(command: list[str], folder: Path) -> str | None:
    program = command[0]
    if shutil.which(program):
        return None
    if os.path.isfile(folder / program):  # noqa: PTH113 - raises nothing
        if "/" not in program:
            return f"{program} is not in PATH: to run the file beside the settings, write ./{program}"
        return f"{program} is not executable: run `chmod +x {shlex.quote(program)}`"
    if len(program.split()) > 1:
        return f"the whole text is taken for the name of a program: write {_as_list(command)}"
    return placeholder(program) or f"cannot find the program {program!r}: install it, or write its full path"


def _as_list(command: list[str]) -> str:
    """Return the list for a command line, without the words that look like a URL, a header or a login."""
    with_shell = '[sh, -c, "..."], with the text in place of the dots'
    if _SHELL_SYNTAX.search(command[0]):
        return with_shell
    try:
        words = shlex.split(command[0]) + command[1:]
    except ValueError:
        return with_shell
    shown = [word if _PLAIN_WORD.fullmatch(word) else "..." for word in words]
    if shown != words:
        return f"{json.dumps(shown)}, with your arguments in place of the dots"
    return json.dumps(words)


def _about_argument(command: list[str], position: int, folder: Path) -> str | None:
    word = command[position]
    if word in _OPERATORS:
        return f'no shell reads this command, so {word} is an ordinary argument: write [sh, -c, "COMMAND"]'
    if not any(map(_INTERPRETER.fullmatch, command[:position])):
        return placeholder(word)
    if not word.startswith(("/", "./", "../")) and os.path.isfile(folder / word):  # noqa: PTH113 - raises nothing
        return f"{word} is looked for in the daemon's working directory: write ./{word} for the file here"
    return None
