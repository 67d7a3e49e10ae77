"""An asyncio DNS proxy that enforces names and opens nftables sets before an answer is released."""

import sys

from dnsproxy._moved import MovedModules

__version__ = "0.3.0"

sys.meta_path.append(MovedModules())
