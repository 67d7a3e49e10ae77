"""What the user asks of one run."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

FAILED, NOT_EXECUTABLE, NOT_FOUND = 125, 126, 127  # exit codes, as those of env(1)
REFUSED = 123  # the exit code of --fail-on-refusal
AUTO = "auto"
PROXY_VARIABLES = ("HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy")


class Options(NamedTuple):
    """The command, and the options of `dnsproxy exec`."""

    command: Sequence[str]
    allow: Sequence[str] = ()
    allow_files: Sequence[Path] = ()
    policies: Sequence[Path] = ()
    private: Sequence[str] = ()
    host_ports: Sequence[int] = ()
    sockets: Sequence[Path] = ()
    strict_sockets: bool = False
    no_tls_check: bool = False
    report: Path | None = None
    learn: Path | None = None
    write: Sequence[Path] = ()
    hide: Sequence[Path] = ()
    share: Sequence[Path] = ()
    publish: Sequence[int | str] = ()  # ports, and AUTO
    name: str | None = None
    log: Path | None = None
    summary: Path | None = None
    fail_on_refusal: bool = False
    proxy_resolves: bool = False
    deny: Sequence[str] = ()
    server_names: bool = False
    dns_strict: bool = False
    dns_budget: int | None = None
    strict_write: bool = False
    option_files: Sequence[Path] = ()  # their options are among the others
    entry_places: Mapping[tuple[str, str], tuple[str, int]] = {}  # file and line there, by option and entry
