"""The blocks of the pages on sets, as they are today and as release 0.5.0 had them."""

import re
from pathlib import Path

GUIDE = Path(__file__).parents[3] / "docs/sets.md"
RECIPES, REFERENCE = GUIDE.with_name("sets-recipes.md"), GUIDE.with_name("sets-reference.md")
RELEASED = Path(__file__).parents[2] / "releases/6fbe045a/sets.md"
RESTRICT, CONTAINER = "Restrict a host", "Restrict a container"
NETWORK, ONE_MACHINE = "Add a network", "Give one machine more names"
VPN, ADMIT = "Route some names through a VPN", "Admit a DynDNS name"


def page_with(heading):
    """Return the one page on sets that has a heading."""
    (page,) = (each for each in (GUIDE, RECIPES, REFERENCE) if f"# {heading}\n" in each.read_text())
    return page


def blocks(heading, language, guide=None):
    """Return the blocks of a section and its subsections, and then the recipes' files that it links to."""
    guide = guide or page_with(heading)
    _, rank, rest = re.split(f"\n(##+) {re.escape(heading)}\n", guide.read_text())
    section = re.split(f"\n#{{2,{len(rank)}}} ", rest)[0]
    written = re.findall(f"```{language}\n(.*?)```", section, re.DOTALL)
    linked = re.findall(rf"\]\((\.\./config/recipes/[\w-]+\.{language})\)", section)
    return written + [(guide.parent / path).read_text() for path in linked]


def block(heading, language, guide=None):
    """Return the first block that every reader of a section needs."""
    return next(each for each in blocks(heading, language, guide) if not each.startswith("# Only if"))


def policy_for_ready_rules(heading):
    """Return a policy of the guide with the sets of the ready-made rules, as the recipes say."""
    return block(heading, "yaml").replace("#filter#", "#allowlist#")


# The first two go into the reader's table, and the last one into the reader's chain `input`.
HOST_CHAINS, NETWORK_CHAIN, ADMIT_QUERIES = blocks("The rules", "nft")
