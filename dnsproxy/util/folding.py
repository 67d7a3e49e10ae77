"""Breaks a long fix into lines, so that a person can read it, and can still paste it.

A fix is a command line or an instruction, and may end with a comment. That comment may end with chains for
the user's file of rules. A line is broken only where the shell and nft read the same afterwards:

    nft 'add rule A; add rule B'; ufw C   # add this: chain d { E; F; }

    nft 'add rule A;
         add rule B';
    ufw C
    # add this:

    chain d {
        E
        F
    }

A single command or rule stays whole, however long it is.
"""

from __future__ import annotations

import re
from itertools import chain
from typing import TYPE_CHECKING, Final

from dnsproxy.util.text import wrapped_to

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.errors import Finding

LONGEST_WHOLE: Final = 160  # characters of a fix that stays in one line
WIDTH: Final = 90  # characters of the lines that words are wrapped to

# An apostrophe inside a word, as in "the daemon's log", begins no quotation.
_QUOTED: Final = r"""(?<!\w)'[^']*'|"[^"]*"|`[^`]*`"""
_COMMENT: Final = r"(?:^|\s+)# "
_END_OF_COMMAND: Final = r"(?<=;) |(?<=&&) "
_CHAINS: Final = re.compile(r"(?<=:) (?=chain \S+ \{ .*; \}$)")
_CHAIN: Final = re.compile(r"(chain \S+ \{) (.*?); \}(?:; |$)")
_NFT_STATEMENTS: Final = re.compile(r"nft '([^']*)'(;?)")


def folded(fix: str) -> list[str]:
    """Return the lines of a fix. Those that it has already are kept."""
    return list(chain.from_iterable(map(_lines_of, fix.split("\n"))))


def command_lines(fix: str) -> list[str]:
    """Return the lines of a long command, or none. A browser wraps an instruction by itself."""
    commands = _split_outside_quotes(fix, _COMMENT)[0]
    lines = folded(fix)
    return [] if _is_instruction(commands) or lines == fix.split("\n") else lines


def advice_lines(advice: str) -> list[str]:
    """Return the lines of a long advice of `why`, or none."""
    # Only the commands for the user's rules get very long. An entry for a policy has to stay one line.
    return command_lines(advice) if advice.startswith("nft ") else []


def message_and_fix(finding: Finding) -> tuple[str, str]:
    """Return what to print of a finding. A message may have its fix already, which is then not repeated."""
    message, fix = finding.message, finding.fix
    if len(fix) > LONGEST_WHOLE and message.endswith(f"run: {fix}"):  # There it would stay one long line.
        return message.removesuffix(f" {fix}"), fix
    return message, "" if fix in message else fix


def _lines_of(step: str) -> Iterator[str]:
    if len(step) <= LONGEST_WHOLE:
        yield step
        return
    commands, *comments = _split_outside_quotes(step, _COMMENT)
    if _is_instruction(commands):
        yield from wrapped_to(WIDTH, commands).split("\n")
    elif commands:
        for command in _split_outside_quotes(commands, _END_OF_COMMAND):
            yield from _lines_of_command(command)
    for comment in comments:
        words, *chains = _CHAINS.split(comment, maxsplit=1)
        yield from (f"# {line}" for line in wrapped_to(WIDTH - 2, words).split("\n"))
        for head, rules in _CHAIN.findall("".join(chains)):
            yield from ("", head, *(f"    {rule}" for rule in rules.split("; ")), "}")


def _is_instruction(text: str) -> bool:
    """Tell whether a text is a sentence. Our commands have no backticks, and commas only inside quotes."""
    return len(_split_outside_quotes(text, ", ")) > 1 or "`" in text


def _lines_of_command(command: str) -> list[str]:
    found = _NFT_STATEMENTS.fullmatch(command)
    if found is None:
        return [command]
    # The statements stay in one argument, so they still take effect together.
    statements = ";\n     ".join(_split_outside_quotes(found[1], "; "))
    return f"nft '{statements}'{found[2]}".split("\n")


def _split_outside_quotes(text: str, separator: str) -> list[str]:
    parts, start = [], 0
    for found in re.finditer(f"{_QUOTED}|(?P<separator>{separator})", text):
        if found["separator"] is not None:
            parts.append(text[start : found.start()])
            start = found.end()
    return [*parts, text[start:]]
