"""The commands of the README's first example, which fills a set on the reader's host."""

import re
from pathlib import Path

_README = (Path(__file__).parents[3] / "README.md").read_text()
_, _EXAMPLE = _README.split("\n## A policy and its result\n")


def _first_block(language: str) -> str:
    return _EXAMPLE.partition(f"```{language}\n")[2].partition("```")[0]


FIRST_TERMINAL = _first_block("sh")  # Its last line runs the daemon.
RESULT = _first_block("console")  # the commands of the second terminal, each with its output
LOOK_UP, LIST_SET, LOOK_UP_OTHER = re.findall(r"(?m)^\$ (.*)", RESULT)
(FOR_OTHER_COMMANDS,) = re.findall(r"`(\. \.venv/bin/activate; export [^`]+)`", _README)
