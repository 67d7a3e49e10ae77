"""The hook: a program or a web service that gets important events.

Both get an event as one JSON object: the program on its standard input, the service in the body of a POST.

The program gets none of the daemon's rights, such as that to change the firewall, and few of its environment
variables: others may hold passwords. A short Python program drops the rights and then becomes the hook. A
function that runs between fork and exec could do the same, but can hang in a process with threads.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol
from urllib.parse import urlsplit

from yarl import URL

from dnsproxy import __version__
from dnsproxy.errors import DnsproxyError
from dnsproxy.util.hook_paths import located
from dnsproxy.util.http_client import Failure, Limits, Question, fetch

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

HOOK_LIMIT: Final = 30.0  # seconds for the program, and for the service
ENVIRONMENT: Final = ("PATH", "HOME", "LANG", "TZ")  # variables that the program gets
HEADERS: Final = {"Content-Type": "application/json", "User-Agent": f"dnsproxy/{__version__}"}
WITHOUT_RIGHTS: Final = """
import ctypes, os, sys
prctl = ctypes.CDLL(None).prctl
prctl(38, 1, 0, 0, 0)  # PR_SET_NO_NEW_PRIVS: no right from a marked file
prctl(47, 4, 0, 0, 0)  # PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL
for right in range(64):
    prctl(24, right, 0, 0, 0)  # PR_CAPBSET_DROP, for root
try:
    os.execvp(sys.argv[1], sys.argv[1:])
except OSError as error:
    sys.exit(f"{sys.argv[1]}: {error.strerror}")
"""


class Event(Protocol):
    """Something that a hook is told of."""

    def row(self) -> dict[str, Any]:
        """Return the keys and values of its JSON object."""


class Hook:
    """Sends events to a program, to the URL of a service, or to both. `section` is that of its settings.

    `folder` has the settings file. `failures` gets the reason for each setting whose last call has failed.
    """

    def __init__(
        self,
        command: Sequence[str] = (),
        url: str | None = None,
        timeout: float = HOOK_LIMIT,
        *,
        section: str = "dyndns",
        folder: Path = Path(),
        failures: dict[str, str] | None = None,
    ) -> None:
        self._folder = folder
        self._failures = {} if failures is None else failures
        self._section = section
        self._command = tuple(command)
        self._url = url
        self._timeout = timeout

    async def __call__(self, event: Event) -> None:
        """Send an event; DnsproxyError if that fails."""
        body = json.dumps(event.row()).encode()
        errors = []
        for send in self._send_to_program, self._send_to_service:
            try:
                await send(body)
            except (DnsproxyError, OSError) as error:
                errors.append(str(error))
        if errors:
            raise DnsproxyError("; ".join(errors))

    async def _send_to_program(self, body: bytes) -> None:
        if self._command:
            with _recording(self._failures, f"{self._section}.hook_command"):
                await _run(located(self._command, self._folder), body, self._timeout, self._section)

    async def _send_to_service(self, body: bytes) -> None:
        if self._url is not None:
            with _recording(self._failures, f"{self._section}.hook_url"):
                await _request("POST", _encoded(self._url, self._section), body, self._timeout)


class Heartbeat:
    """Tells a service that the records are watched.

    In trouble it asks URL/fail as Healthchecks wants it, or for Uptime Kuma with `status=down` in the query.
    """

    def __init__(
        self, url: str, timeout: float = HOOK_LIMIT, *, failures: dict[str, str] | None = None
    ) -> None:
        self._failures = {} if failures is None else failures
        self._url = url
        self._timeout = timeout

    async def __call__(self, *, well: bool) -> None:
        """Send one sign of life; DnsproxyError if that fails."""
        with _recording(self._failures, "dyndns.heartbeat_url"):
            url = _encoded(self._url, "dyndns")
            await _request("GET", url if well else _failure_url(url), None, self._timeout)


@contextmanager
def _recording(failures: dict[str, str], setting: str) -> Iterator[None]:
    """Keep the reason if the call in the block fails, and forget the former one if it succeeds."""
    try:
        yield
    except (DnsproxyError, OSError) as error:
        failures[setting] = str(error)
        raise
    failures.pop(setting, None)


def _encoded(url: str, section: str) -> str:
    try:
        return str(URL(url))
    except ValueError:  # its text may quote the URL
        raise DnsproxyError(f"invalid URL: check its host name and port in the {section} settings") from None


def _failure_url(url: str) -> str:
    parts = urlsplit(url)
    if "status=up" in parts.query:
        return parts._replace(query=parts.query.replace("status=up", "status=down")).geturl()
    return parts._replace(path=f"{parts.path.rstrip('/')}/fail").geturl()


async def _run(command: Sequence[str], body: bytes, limit: float, section: str) -> None:
    name = command[0]
    if shutil.which(name) is None:
        if " " in name:  # This may be a whole command line, with a password.
            name = f"'{name.partition(' ')[0]} ...'"
        raise DnsproxyError(
            f"cannot run {name}: the file does not exist or is not executable; check {section}.hook_command"
        )
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-I", "-S", "-c", WITHOUT_RIGHTS, *command),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.DEVNULL,
        env={key: os.environ[key] for key in ENVIRONMENT if key in os.environ},
    )
    assert process.stdin is not None
    try:
        # A program that ignores its input may have ended by now, and uvloop refuses a write to a closed pipe.
        if not process.stdin.is_closing():
            process.stdin.write(body)
            process.stdin.close()
        async with asyncio.timeout(limit):
            await process.wait()
    except TimeoutError:
        raise DnsproxyError(f"{name} timed out after {limit:g} s and was killed") from None
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
    if process.returncode:
        raise DnsproxyError(f"{name} failed with exit code {process.returncode}")


async def _request(method: str, url: str, body: bytes | None, limit: float) -> None:
    """Ask a service. No message shows the URL, because it may hold a token."""
    answer = await fetch(Question(url, method, HEADERS, body), Limits(limit, limit))
    if isinstance(answer, Failure):
        raise DnsproxyError(f"cannot reach the service: {answer.reason}")
    if answer.status >= 300:
        raise DnsproxyError(f"the service returned HTTP {answer.status}, expected 2xx")
