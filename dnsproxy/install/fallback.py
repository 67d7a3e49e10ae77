"""Loads the user's firewall after nftables.service has failed on a saved copy of our tables.

docs/design/firewall.md says why nft cannot load every such copy.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from dnsproxy.errors import DnsproxyError
from dnsproxy.install import service
from dnsproxy.linux import ruleset_files


def load_user_tables() -> str:
    """Give nft the service's file without our tables, and return what was done. No file is changed."""
    unit = service.show("nftables.service")
    if unit.get("ActiveState") != "failed":
        return "nftables.service has not failed, so nothing was loaded"
    command = re.search(r"argv\[\]=(\S*nft) (?:-f|--file) (/\S+) ;", unit.get("ExecStart", ""))
    if command is None:
        return "nftables.service does not run `nft -f FILE`, so nothing was loaded"
    nft, file = command.groups()
    try:
        saved = ruleset_files.read_with_includes(Path(file))
    except OSError as error:
        raise DnsproxyError(f"cannot read {error.filename}: {error.strerror}") from None
    rest = ruleset_files.without_our_tables(saved)
    if rest == saved:
        return f"{file} has no copy of dnsproxy's tables, so nothing was loaded"
    if subprocess.run([nft, "-f", "-"], input=rest, check=False).returncode:
        raise DnsproxyError(f"nft refuses {file} even without dnsproxy's tables: correct the errors above")
    return f"loaded {file} without its copy of dnsproxy's tables; `dnsproxy doctor` says how to remove that"
