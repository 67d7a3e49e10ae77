"""Writes the files of a set-up: all of them or none, and never over another file."""

from __future__ import annotations

import os
from contextlib import ExitStack
from typing import TYPE_CHECKING

from dnsproxy.errors import DnsproxyError, RightsError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from pathlib import Path


def write_new(files: Mapping[Path, str], private: Collection[Path]) -> list[Path]:
    """Write the missing files, and return their paths. Only the owner may read the `private` ones.

    If a file has another text, nothing is written: a first policy could open a running installation.
    """
    missing = [path for path in files if not os.path.lexists(path)]
    umask = os.umask(0o022)  # the service's user has to read them
    try:
        for path, text in files.items():
            if path not in missing and path not in private and path.read_bytes() != text.encode():
                raise DnsproxyError(
                    f"{path} exists already, so nothing was written; --root FOLDER writes a copy to compare"
                )
        with ExitStack() as undo:
            for path in missing:
                for folder in reversed(path.parents):
                    if not folder.exists():
                        folder.mkdir()
                        undo.callback(folder.rmdir)
                path.touch(0o600 if path in private else 0o644, exist_ok=False)
                undo.callback(path.unlink)
                path.write_text(files[path], encoding="utf-8")
            undo.pop_all()
    except PermissionError as error:
        raise RightsError(f"{error.filename}: permission denied; be root, or use --root FOLDER") from None
    except OSError as error:
        raise DnsproxyError(f"{error.filename or path}: {error.strerror}; nothing was written") from None
    finally:
        os.umask(umask)
    return missing
