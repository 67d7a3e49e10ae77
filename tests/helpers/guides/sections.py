"""One section of a page of the manual, for a test that follows only that part."""

import re
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"


def section(page, heading):
    """Return the text below a heading, with its subsections."""
    _, rank, rest = re.split(f"\n(##+) {re.escape(heading)}\n", (DOCS / page).read_text())
    return re.split(f"\n#{{2,{len(rank)}}} ", rest)[0]
