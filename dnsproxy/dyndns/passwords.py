"""Passwords from outside the documents: a file, an environment variable, a systemd credential.

They are read anew for each pass. Only a file can change without a restart.
"""

from __future__ import annotations

import asyncio
import os
import stat
from pathlib import Path
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.dyndns.domain import Missing, PasswordPlace
from dnsproxy.dyndns.models import stripped
from dnsproxy.dyndns.outcomes import Password
from dnsproxy.dyndns.password_steps import password_steps
from dnsproxy.util.files import NOT_UTF8, is_utf8_text

if TYPE_CHECKING:
    from collections.abc import Mapping

LONGEST_PASSWORD: Final = 4096  # octets; a longer file is some other file

log = structlog.get_logger("dnsproxy")


class Passwords:
    """Reads passwords from their places; `environment` is usually `os.environ`."""

    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        self._environment = environment
        self._warned: set[PasswordPlace] = set()

    async def read(self, place: PasswordPlace) -> Password | Missing:
        """Return the password in a place, or the reason why it is missing, with the steps that mend it."""
        found = await self._read(place)
        if isinstance(found, Missing):
            return Missing(f"{found.reason}; {password_steps(place)}")
        return found

    async def _read(self, place: PasswordPlace) -> Password | Missing:
        if place.kind == "env":
            found = self._variable(place.name)
        else:
            path = Path(place.name) if place.kind == "file" else self._credential(place.name)
            found = await asyncio.to_thread(_file, path) if isinstance(path, Path) else path
        if isinstance(found, Missing):
            return found
        password = stripped(Password(found))
        octets = password.reveal()
        if not is_utf8_text(octets):
            return Missing(f"{place.kind} {place.name}: {NOT_UTF8}")
        if b"\n" in octets:
            return Missing(f"{place.kind} {place.name}: has several lines; it must contain only the password")
        if octets != octets.strip() and place not in self._warned:
            self._warned.add(place)
            log.warning(
                "the password begins or ends with a space, which is sent as part of it",
                place=place.name,
                fix=password_steps(place),
            )
        return password or Missing(f"{place.kind} {place.name}: is empty")

    def _variable(self, name: str) -> bytes | Missing:
        value = self._environment.get(name)
        if value is None:
            return Missing(f"the environment variable {name} is not set")
        return os.fsencode(value)

    def _credential(self, name: str) -> Path | Missing:
        folder = self._environment.get("CREDENTIALS_DIRECTORY")
        if folder is None:
            return Missing(
                f"no systemd credentials are available: add LoadCredential={name}:/PATH to the unit, and run "
                "`systemctl daemon-reload`"
            )
        return Path(folder) / name


def _file(path: Path) -> bytes | Missing:
    try:
        # Without O_NONBLOCK, opening a named pipe would wait for a writer.
        handle = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        with open(handle, "rb") as file:  # noqa: PTH123 - of a descriptor
            if not stat.S_ISREG(os.fstat(handle).st_mode):
                return Missing(f"{path}: is not a regular file; expected a file that contains the password")
            found = file.read(LONGEST_PASSWORD + 1)
    except OSError as error:
        return Missing(f"cannot read {path}: {error.strerror}; it must be readable by dnsproxy")
    if len(found) > LONGEST_PASSWORD:
        return Missing(f"{path}: is larger than {LONGEST_PASSWORD} bytes; it must contain only the password")
    return found
