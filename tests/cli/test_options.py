"""Options that several commands have: the endpoints that a shell completes."""

from __future__ import annotations

from click.shell_completion import BashComplete
from helpers.commands.command_line import process

from dnsproxy.cli.root import cli


def completed(line: str) -> set[str]:
    """Return the words that a shell offers for the last word of a line."""
    *words, last = line.split(" ")
    return {each.value for each in BashComplete(cli, {}, "dnsproxy", "").get_completions(words, last)}


def test_endpoints_of_the_daemon_are_completed(daemon):
    daemon.says("GET /v1/endpoints", [{"endpoint-id": "default/ci"}, {"endpoint-id": "default/host"}])
    for typed in ("default/h", "ho"):
        assert completed(f"cache list -e {typed}") == {"default/host"}


def test_without_files_or_daemon_nothing_is_completed_and_nothing_said(tmp_path):
    """The shell calls the program with variables of its own."""
    done = process(
        _DNSPROXY_COMPLETE="bash_complete",
        COMP_WORDS="dnsproxy cache list -e x",
        COMP_CWORD="4",
        DNSPROXY_SOCKET=str(tmp_path / "none"),
        DNSPROXY_CONFIG=str(tmp_path / "none"),
    )
    assert (done.stdout.strip(), done.stderr) == ("", "")
