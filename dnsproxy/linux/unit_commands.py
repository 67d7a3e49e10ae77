"""The commands that a service runs, as far as its unit and its shell scripts show them. Nothing is run."""

from __future__ import annotations

import re
import shlex
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.linux.systemd import Properties

PROPERTIES: Final = "ExecStart", "ExecStartPre", "ExecStartPost"
_MAX_SCRIPTS: Final = 20
_MAX_SCRIPT_SIZE: Final = 100_000
_SHELLS: Final = frozenset(("sh", "bash", "dash", "ash", "ksh", "zsh"))
# These words, their options and their numbers come before the program that does the work.
_PREFIXES: Final = _SHELLS | {
    "if", "then", "elif", "else", "while", "until", "do", "!", "{", "exec", "time", "env", "export", "nice",
    "ionice", "nohup", "setsid", "timeout", "flock",
}  # fmt: skip
_PREPARATIONS: Final = frozenset(("set", "cd", ".", "source", "echo", "mkdir", "rm", "sleep", "exit"))
_BRANCHES: Final = frozenset(("if", "case", "while", "until", "for", "function", "exit"))
_OPTION_OR_NUMBER: Final = re.compile(r"-.*|[0-9.]+[smhd]?")
_HERE_DOCUMENT: Final = re.compile(
    r"(?<!<)<<-?\s*['\"]?([A-Za-z_]\w*)['\"]?.*\n(?:.*\n)*?\t*\1$", re.MULTILINE
)
_TOKEN: Final = re.compile(
    r"""(?P<comment>\#.*) | (?P<redirection>\d*[<>]+&?[ ]*[^\s;&|()`]*)
    | (?P<end>;; | && | \|\| | \(\) | [;&|()`\n])
    | (?:"(?:\\.|[^"\\])*" | '[^']*' | \\. | [^\s;&|()`])+""",
    re.VERBOSE,
)


class Command(NamedTuple):
    """A program without its folder, and its arguments."""

    program: str
    arguments: list[str]
    is_main: bool  # It is the service, and not one of several steps.
    is_certain: bool  # No condition comes before it.


class _Statement(NamedTuple):
    """A simple command, whose words still have their quotes, and the operator behind it."""

    words: list[str]
    end: str


def of_service(shown: Properties) -> list[Command]:
    """Return the commands of a service with these properties. Unreadable scripts are left out."""
    reader = _Reader()
    found: list[Command] = []
    for name in PROPERTIES:
        lines = re.findall(r"argv\[\]=(.*?) ; ignore_errors=", "\n".join(shown.get(name, ())))
        statements = _statements("\n".join(map(reader.as_code, lines)))
        found += reader.commands(statements, is_main=name == "ExecStart", is_certain=True)
    return found


class _Reader:
    """Reads shell code, and follows its plain variables and the scripts that it names by their full path."""

    def __init__(self) -> None:
        self._variables: dict[str, str] = {}
        self._scripts: set[Path] = set()

    def as_code(self, line: str) -> str:
        """Return a command line of a unit as shell code. Only a shell's arguments are code already."""
        quoted = [shlex.quote(word) for word in line.split()]
        prefixes, _ = self._without_prefixes(quoted)
        return " ".join(quoted) if _SHELLS.isdisjoint(prefixes) else line

    def commands(self, code: list[_Statement], *, is_main: bool, is_certain: bool) -> Iterator[Command]:
        """Yield the commands in some code. In the main code, the only program or an `exec` is the service."""
        parts = [self._without_prefixes(statement.words) for statement in code]
        programs = {Path(words[0]).name for _, words in parts if words} - _PREPARATIONS
        for statement, (prefixes, words) in zip(code, parts, strict=True):
            if words:
                is_service = is_main and (len(programs) == 1 or "exec" in prefixes)
                path, arguments = Path(words[0]), words[1:]
                yield Command(path.name, arguments, is_service, is_certain)
                script = _statements(self._script(path, has_shell=not _SHELLS.isdisjoint(prefixes)))
                if arguments == ["start"]:
                    script = list(_without_other_actions(script))
                yield from self.commands(script, is_main=is_service, is_certain=is_certain)
            if _may_branch(prefixes + words[:1], statement.end):
                is_certain = False

    def _without_prefixes(self, statement: list[str]) -> tuple[list[str], list[str]]:
        """Return the prefixes of a statement, and the command behind them. Remember its assignments."""
        words, prefixes = list(map(self._expanded, statement)), []
        awaits_lock_file = False
        while words:
            name = words[0].rpartition("/")[2]
            if assignment := re.fullmatch(r"(\w+)=(.*)", words[0]):
                self._variables[assignment[1]] = assignment[2]
            elif name in _PREFIXES:
                prefixes.append(name)
                awaits_lock_file = name == "flock"
            elif not _OPTION_OR_NUMBER.fullmatch(words[0]):
                if not awaits_lock_file:
                    break
                awaits_lock_file = False
            del words[0]
        return prefixes, words

    def _expanded(self, word: str) -> str:
        with suppress(ValueError):  # systemd shows arguments without their quotes, so one may be unpaired.
            word = " ".join(shlex.split(word))
        variable = re.fullmatch(r"\$\{?(\w+)\}?", word)
        return self._variables.get(variable[1], word) if variable else word

    def _script(self, path: Path, *, has_shell: bool) -> str:
        """Return the code of a shell script that has not been read yet, or ""."""
        if not path.is_absolute() or path in self._scripts or len(self._scripts) >= _MAX_SCRIPTS:
            return ""
        with suppress(OSError, ValueError):
            if path.is_file() and 0 < path.stat().st_size <= _MAX_SCRIPT_SIZE:
                code = path.read_text(errors="replace")
                if code.startswith("#!"):
                    has_shell = not _SHELLS.isdisjoint(re.split(r"[/\s]", code.partition("\n")[0]))
                if has_shell and "\0" not in code:
                    self._scripts.add(path)
                    return code
        return ""


def _may_branch(first_words: list[str], end: str) -> bool:
    """Tell whether the code behind a statement might never run, although nothing has failed."""
    is_test = end == "||" or (end == "&&" and _PREPARATIONS.isdisjoint(first_words))
    defines_function = end == "()"
    return is_test or defines_function or not _BRANCHES.isdisjoint(first_words)


def _statements(code: str) -> list[_Statement]:
    """Split shell code into simple commands. Between two operators, there is one without words."""
    statements = []
    words: list[str] = []
    for token in _TOKEN.finditer(_HERE_DOCUMENT.sub("", code.replace("\\\n", "")) + "\n"):
        if token["end"]:
            statements.append(_Statement(words, token["end"]))
            words = []
        elif not (token["comment"] or token["redirection"]):
            words.append(token[0])
    return statements


def _without_other_actions(script: list[_Statement]) -> Iterator[_Statement]:
    """Leave out the branches of an init script's `case "$1"` that are not for `start`."""
    depth = 0  # counts that `case`, and those inside it
    awaits_pattern = is_for_start = False
    for statement in script:
        words = [word.strip("\"'") for word in statement.words]
        if depth == 0:
            if words in (["case", "$1", "in"], ["case", "${1}", "in"]):
                depth, awaits_pattern, is_for_start = 1, True, False
            yield statement
            continue
        if words[:1] == ["case"]:
            depth += 1
        elif words[:1] == ["esac"]:
            depth -= 1
        elif awaits_pattern:
            is_for_start |= any(fnmatchcase("start", pattern) for pattern in words)
            awaits_pattern = statement.end != ")"
        elif is_for_start:
            yield statement
        if depth == 1 and statement.end == ";;":
            awaits_pattern, is_for_start = True, False
