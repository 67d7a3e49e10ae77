"""All that is special about the command's file system: decided in the supervisor, mounted by process 1."""

from __future__ import annotations

import os
import threading
from pathlib import Path
from typing import TYPE_CHECKING

from dnsproxy.errors import DnsproxyError
from dnsproxy.linux import libc
from dnsproxy.sandbox import mounts
from dnsproxy.sandbox.files import copies, filemounts
from dnsproxy.sandbox.files.discarded import Discarded
from dnsproxy.sandbox.files.fileplan import Access, FilePlan
from dnsproxy.sandbox.files.layers import Layers

if TYPE_CHECKING:
    from dnsproxy.sandbox.options import Options


class View:
    """Create it in the host's namespaces, where all that it needs to know can be reached."""

    def __init__(self, options: Options) -> None:
        try:
            Path.cwd()
        except FileNotFoundError:
            raise DnsproxyError("the working directory has been deleted: change to another one") from None
        self.files = FilePlan(options)
        self._guarded: dict[Path, Access] = {}
        self._options = options
        self._layers: Layers | None = None
        self._discarded: Discarded | None = None
        listed = mounts.host_sockets() | mounts.sockets_of_other_sandboxes()
        masters = mounts.ssh_masters(listed)
        self._sockets = listed | masters
        shares_master = any(path.resolve() in masters for path in options.sockets)
        self._copies = copies.accounts() | copies.ssh_configuration(shares_master=shares_master)

    def mount(self, resolv_conf: str) -> None:
        """Make the mounts, in the command's mount namespace."""
        try:
            shared = mounts.open_shared(self._options.sockets)
            if self.files.access:
                self._layers = Layers(self.files.home)
                filemounts.apply(self.files, self._layers)
            folders = [Path(text) for text in os.get_exec_path() if text.startswith("/")]
            mounts.isolate(self._sockets, shared, folders, (*self._options.share, *self._options.write))
            for path, content in self._copies.items():
                self.replace(path, content)
            mounts.set_resolver(resolv_conf)
            if self._layers:
                if self.files.is_read_only:
                    filemounts.close_hidden_folders(self.files, self._layers)
                self._discarded = Discarded(self._layers.mounted, self.files.home, self.files.caches)
        except OSError as error:
            raise DnsproxyError(f"cannot hide the sockets of the host: {error}") from None
        self._guarded = {
            path: access
            for path, access in self.files.access.items()
            if access >= Access.PINNED and os.path.lexists(path)
        }

    def replace(self, path: Path, content: bytes) -> None:
        """Show the command another content of a file, unless that is missing or hidden."""
        if os.access(path, os.F_OK) and self.files.access.get(path.resolve()) is not Access.HIDDEN:
            # The copy covers a link itself, since its target may be in a repository of dotfiles.
            mounts.replace(path.parent.resolve() / path.name, content)

    def open_for_supervisor(self) -> list[int]:
        """Return the descriptors for `GitGuard.start`. Call it in process 1, after `mount`."""
        return [os.open("/", libc.O_PATH), filemounts.private_folder()] if self.files.git else []

    def keep(self) -> None:
        """Keep the protected and hidden paths so, in a thread. Call it after `mount` and the last fork."""
        if self._layers:
            arguments = self._guarded, self.files.copied, self._layers
            threading.Thread(target=filemounts.keep, args=arguments, daemon=True).start()

    def discarded(self) -> list[str]:
        """Return lines on the changes that end with the command. Call it in process 1."""
        return self._discarded.lines() if self._discarded else []
