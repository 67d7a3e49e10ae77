"""For `dnsproxy doctor`: the tokens and passwords in the service's folder that every user can read."""

from __future__ import annotations

import stat
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from dnsproxy.dyndns import documents
from dnsproxy.dyndns.domain import PasswordPlace
from dnsproxy.errors import DocumentError
from dnsproxy.install import setups, tokens
from dnsproxy.install.doctor.results import failure
from dnsproxy.util.yaml.yamldoc import flat, parse

if TYPE_CHECKING:
    from collections.abc import Iterator

    from dnsproxy.config import Config
    from dnsproxy.errors import Finding
    from dnsproxy.sources.inputs import Texts


def problems(root: Path, settings: Config, texts: Texts) -> Iterator[Finding]:
    """Yield one failure for all such files, with the steps that close the folder."""
    folder = (root / setups.SETTINGS).parent.resolve()
    files = {file.resolve() for file in _files_with_secrets(root, settings, texts)}
    if exposed := sorted(file for file in files if file.is_relative_to(folder) and _is_public(file, folder)):
        unit = setups.PROXY_UNIT if (root / setups.PROXY_UNIT).exists() else setups.DYNDNS_UNIT
        yield failure(
            f"every user of this machine can read {', '.join(map(str, exposed))}, where there may be a "
            "token or a password. Close the directory with these commands, and change the secret if you "
            "distrust a user",
            "\n".join(tokens.steps(unit)),
        )


def _files_with_secrets(root: Path, settings: Config, texts: Texts) -> Iterator[Path]:
    if tokens.may_have_token(settings):
        yield root / setups.SETTINGS
    if settings.admin.token_file:
        yield settings.admin.token_file
    for domain in documents.load(texts).domains:
        if isinstance(domain.password, PasswordPlace) and domain.password.kind == "file":
            yield Path(domain.password.name)
    # A Secret counts even if no Domain uses it yet.
    for file, text in texts:
        with suppress(DocumentError):  # The check of the settings reports a syntax error.
            found = parse(text, file) if "Secret" in text else ()
            values = (part.value for document in found for part in flat(document))
            if any(isinstance(value, dict) and value.get("kind") == "Secret" for value in values):
                yield Path(file)


def _is_public(file: Path, folder: Path) -> bool:
    try:
        above = (parent for parent in file.parents if parent.is_relative_to(folder))
        return bool(file.stat().st_mode & stat.S_IROTH) and all(
            parent.stat().st_mode & stat.S_IXOTH for parent in above
        )
    except OSError:  # It is missing, or closed to this user.
        return False
