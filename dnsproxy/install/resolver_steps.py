"""The commands that point this machine's resolver at the proxy, and those that take it back.

Every machine gets a plain resolv.conf. Giving systemd-resolved the proxy as its server would not be enough:
it would still ask the server of each link for that link's search domains.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.linux import nss
from dnsproxy.util import resolver_file
from dnsproxy.util.files import read_foreign

if TYPE_CHECKING:
    from pathlib import Path

PROXY: Final = "127.0.0.1"
RESOLV_CONF: Final = "etc/resolv.conf"
BACKUP_SUFFIX: Final = ".before-dnsproxy"


class Rewriter(NamedTuple):
    """A program that rewrites resolv.conf, and the text in a file of its settings that stops it."""

    evidence: str  # a path that exists if the program is installed
    file: str
    text: str
    is_shared: bool = False  # the file may have lines of the user's
    reload: tuple[str, ...] = ()

    def is_stopped(self, root: Path) -> bool:
        """Tell whether the file has our text."""
        return "# dnsproxy" in text_of(root / self.file)


REWRITERS: Final = (
    Rewriter(
        "etc/NetworkManager/conf.d",
        "etc/NetworkManager/conf.d/zz-dnsproxy.conf",  # The last file wins.
        r"# dnsproxy\n[main]\nrc-manager=unmanaged\n",
        reload=("systemctl try-reload-or-restart NetworkManager",),
    ),
    Rewriter(
        "etc/dhcp/dhclient-enter-hooks.d",
        "etc/dhcp/dhclient-enter-hooks.d/zz-dnsproxy",
        r"make_resolv_conf() { :; } # dnsproxy\n",
    ),
    Rewriter(
        "etc/dhcpcd.conf",
        "etc/dhcpcd.enter-hook",
        r'\nskip_hooks="$skip_hooks resolv.conf" # dnsproxy\n',
        is_shared=True,
    ),
)


def to_proxy(root: Path, helpers: nss.Helpers) -> list[str]:
    """Return the commands that are still needed until all programs ask the proxy, also after a boot."""
    commands: list[str] = []
    for rewriter in REWRITERS:
        if (root / rewriter.evidence).exists() and not rewriter.is_stopped(root):
            commands += f"printf '{rewriter.text}' >>/{rewriter.file}", *rewriter.reload
    # The proxy passes the AD bit of its servers on without checking it, so programs must not rely on that.
    trusts_ad = re.search(r"(?m)^options.*[ \t]trust-ad", text_of(root / RESOLV_CONF))
    without_trust = " -e '/^options/s/[[:blank:]]trust-ad//g'" if trusts_ad else ""
    if _nameservers(root / RESOLV_CONF) != [PROXY]:
        if not text_of(root / RESOLV_CONF):
            commands.append(f"echo >>/{RESOLV_CONF}")  # sed inserts nothing into a file without lines.
        # If the file is a link, sed keeps the link as the backup, and writes a plain file.
        script = f"-e '1i nameserver {PROXY}' -e '/^nameserver/d' -e '/^#/d'{without_trust}"
        commands.append(f"sed -i{BACKUP_SUFFIX} {script} /{RESOLV_CONF}")
    elif without_trust:
        commands.append(f"sed -i{without_trust} /{RESOLV_CONF}")
    return commands + nss.commands_to_stop_using(helpers)


def from_proxy(root: Path) -> list[str]:
    """Return the commands that are still needed to give resolv.conf back to its former owner."""
    commands = []
    if PROXY in _nameservers(root / RESOLV_CONF):
        backup = RESOLV_CONF + BACKUP_SUFFIX
        if any(server != PROXY for server in _nameservers(root / backup)):
            commands.append(f"mv /{backup} /{RESOLV_CONF}")
        else:
            commands.append(f"editor /{RESOLV_CONF}   # replace {PROXY} by the DNS server of your network")
        if (root / "run/systemd/resolve").exists():
            # It has taken the proxy for one of its servers from the plain file, and would keep asking it.
            commands.append("systemctl try-restart systemd-resolved")
    for rewriter in REWRITERS:
        if rewriter.is_stopped(root):
            remove = "sed -i '/# dnsproxy$/d'" if rewriter.is_shared else "rm"
            commands += f"{remove} /{rewriter.file}", *rewriter.reload
    return commands


def text_of(path: Path) -> str:
    """Return the text of another program's file, or "" if there is no such file."""
    return read_foreign(path) if path.is_file() else ""


def _nameservers(path: Path) -> list[str]:
    return resolver_file.parse(text_of(path)).nameservers
