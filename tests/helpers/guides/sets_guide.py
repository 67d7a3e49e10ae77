"""The blocks of the guide "Sets for your own firewall", as it is today and as release 0.5.0 had it."""

import re
from pathlib import Path

GUIDE = Path(__file__).parents[3] / "docs/sets.md"
RELEASED = Path(__file__).parents[2] / "releases/6fbe045a/sets.md"
RESTRICT, CONTAINER = "Restrict a host", "Restrict a container"
NETWORK = "Add a network"
OWN_TABLE = "Use your own table"  # a part of the first step under RESTRICT
VPN, ADMIT = "Route some names through a VPN", "Admit a DynDNS name"


def blocks(heading, language, guide=GUIDE):
    """Return the blocks of a section and its subsections, and then the recipes' files that it links to."""
    _, rank, rest = re.split(f"\n(##+) {re.escape(heading)}\n", guide.read_text())
    section = re.split(f"\n#{{2,{len(rank)}}} ", rest)[0]
    written = re.findall(f"```{language}\n(.*?)```", section, re.DOTALL)
    linked = re.findall(rf"\]\((\.\./config/recipes/[\w-]+\.{language})\)", section)
    return written + [(guide.parent / path).read_text() for path in linked]


def block(heading, language, guide=GUIDE):
    """Return the first block that every reader of a section needs."""
    return next(each for each in blocks(heading, language, guide) if not each.startswith("# Only if"))
