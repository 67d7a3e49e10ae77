"""Tables, JSON, YAML, and a reader that goes away."""

from __future__ import annotations

import fcntl
import json
import os
import struct
import termios

import pytest
import yaml

from dnsproxy.cli import output

COLUMNS = {"Name": lambda row: row["name"], "IPs": lambda row: row["ips"], "Good": lambda row: row["good"]}
ROWS = [
    {"name": "a.test.", "ips": ["192.0.2.1", "192.0.2.2"], "good": True},
    {"name": "", "ips": [], "good": False},
]


def test_a_table_is_aligned_and_shows_nothing_as_a_dash():
    assert list(output.table(COLUMNS, ROWS)) == [
        "Name      IPs                   Good",
        "a.test.   192.0.2.1,192.0.2.2   yes",
        "-         -                     no",
    ]


def test_an_empty_table_is_its_heading():
    assert list(output.table(COLUMNS, [])) == ["Name   IPs   Good"]


def test_a_table_that_is_too_wide_loses_empty_columns_then_it_is_folded():
    columns = {"Name": "name", "Empty": "empty", "Kind": "kind", "IPs": "ips"}
    rows = [
        {"name": name, "empty": None, "kind": kind, "ips": ["192.0.2.1", "192.0.2.2", "192.0.2.3"]}
        for name, kind in (("a.test.", "x"), ("a.test.", "y"), ("b.test.", "x"))
    ]
    assert output.table(columns, rows, 46)[1] == "a.test.  x     192.0.2.1,192.0.2.2,192.0.2.3"
    assert output.table(columns, rows, 40) == [
        "Name\n  Kind  IPs",
        "a.test.\n  x     192.0.2.1, 192.0.2.2, 192.0.2.3",
        "  y     192.0.2.1, 192.0.2.2, 192.0.2.3",
        "b.test.\n  x     192.0.2.1, 192.0.2.2, 192.0.2.3",
    ]
    assert output.table(columns, rows, 30)[2] == "  y     192.0.2.1, 192.0.2.2,\n        192.0.2.3"


class Terminal:
    """Standard output that is a terminal of 40 characters."""

    def __init__(self, stream):
        self._side = stream

    def isatty(self):
        return True

    def fileno(self):
        return self._side


def test_a_terminal_gets_colours_and_lines_that_fit(monkeypatch):
    main, side = os.openpty()
    fcntl.ioctl(side, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 40, 0, 0))
    monkeypatch.setattr("sys.stdout", Terminal(side))
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    assert output.room() == 40
    assert output.wrapped("word " * 9, indent=2) == "word word word word word word word word\n  word"
    assert output.wrapped("a b\nc " + "d" * 40, indent=2) == "a b\nc\n  " + "d" * 40
    assert output.paint("no", "red") == "\x1b[31mno\x1b[0m"
    monkeypatch.setenv("NO_COLOR", "1")
    assert output.paint("no", "red") == "no"
    os.close(main)
    os.close(side)


def test_a_terminal_without_a_size_has_no_limit(monkeypatch):
    main, side = os.openpty()  # as under apt in a script, or on a serial console
    monkeypatch.setattr("sys.stdout", Terminal(side))
    assert output.wrapped("word " * 40) == "word " * 40
    os.close(main)
    os.close(side)


def test_commands_stay_on_one_line_for_pasting():
    command = "systemctl disable --now dnsproxy-rules"
    assert output.wrapped(f"run `{command}` as root", most=20) == f"run\n`{command}`\nas root"
    text = f"run this command as root:\n  {command}"
    assert output.wrapped(text, indent=2, most=20) == f"run this command as\nroot:\n  {command}"


@pytest.mark.parametrize(("kind", "read"), [("json", json.loads), ("yaml", yaml.safe_load)])
def test_json_and_yaml_are_the_rows_as_they_are(capsys, kind, read):
    output.show(iter(ROWS), COLUMNS, kind)
    assert read(capsys.readouterr().out) == ROWS


def test_what_could_drive_a_terminal_is_written_out():
    assert output.text("a\x1b[31mb") == "a\\x1b[31mb"


def test_after_the_reader_has_gone_everything_goes_nowhere():
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "w") as stream:
        outlet = output.Outlet(stream)
        print("x" * 100_000, file=outlet)
        outlet.flush()
        assert outlet.gone
        print("more", file=outlet)
        outlet.flush()
