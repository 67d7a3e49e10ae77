"""Writes the files of a set-up: all of them or none, and over another file only on request."""

from __future__ import annotations

import codecs
import os
import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from dnsproxy.errors import DnsproxyError, RightsError
from dnsproxy.util.text import decode, encoding_of

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping


def write_new(
    files: Mapping[Path, str], private: Collection[Path], replaced: Collection[Path] = ()
) -> list[Path]:
    """Write the missing files, and return their paths. Only the owner may read the `private` ones.

    If a file has another text, nothing is written: a first policy could open a running installation.
    Only the files in `replaced` get the new text then, and keep their owner, mode and encoding.
    """
    missing = [path for path in files if not os.path.lexists(path)]
    changed = []
    umask = os.umask(0o022)  # the service's user has to read them
    try:
        for path, text in files.items():
            if path not in missing and path not in private and decode(path.read_bytes(), "replace") != text:
                if path not in replaced:
                    raise DnsproxyError(
                        f"{path} already exists, so nothing was written; use --root DIRECTORY to write a "
                        "copy to compare"
                    )
                changed.append(path)
        with ExitStack() as undo:
            for path in missing:
                for folder in reversed(path.parents):
                    if not folder.exists():
                        folder.mkdir()
                        undo.callback(folder.rmdir)
                path.touch(0o600 if path in private else 0o644, exist_ok=False)
                undo.callback(path.unlink)
                path.write_text(files[path], encoding="utf-8")
            for path in changed:
                former = path.read_bytes()
                _replace(path, _encode_like(former, files[path]))
                undo.callback(_replace, path, former)
            undo.pop_all()
    except PermissionError as error:
        raise RightsError(
            f"{error.filename}: permission denied; run as root, or use --root DIRECTORY"
        ) from None
    except OSError as error:
        raise DnsproxyError(f"{error.filename or path}: {error.strerror}; nothing was written") from None
    finally:
        os.umask(umask)
    return missing + changed


def _encode_like(former: bytes, text: str) -> bytes:
    """Return a text with the encoding, the byte order mark and the line ends that a file had before."""
    encoding = encoding_of(former)
    if encoding == "utf-8-sig" and not former.startswith(codecs.BOM_UTF8):
        encoding = "utf-8"
    has_windows_line_ends = "\r\n" in former.decode(encoding, "replace")
    return (text.replace("\n", "\r\n") if has_windows_line_ends else text).encode(encoding)


def _replace(path: Path, content: bytes) -> None:
    """Give a file new content in one step, so that a full disk cannot cut it short. A link stays a link."""
    target = path.resolve()
    status = target.stat()
    with ExitStack() as undo:
        descriptor, draft = tempfile.mkstemp(prefix=f".{target.name}.", dir=target.parent)
        undo.callback(os.unlink, draft)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            shutil.copystat(target, draft)  # with its access control list
            os.utime(draft)
            os.fchown(descriptor, status.st_uid, status.st_gid)
            os.fsync(descriptor)
        Path(draft).replace(target)
        undo.pop_all()
