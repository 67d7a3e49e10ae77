"""After a change of the version, no sample or page tells a new user to take the former one."""

import re
from pathlib import Path

from dnsproxy.defaults import BY_VERSION, LATEST

from dnsproxy import __version__

TREE = Path(__file__).parent.parent
FORMER = list(BY_VERSION)[-2]
FORMER_MANIFEST = f"install-{FORMER.removesuffix('.0')}.yaml"

# These name earlier releases on purpose.
ABOUT_EARLIER_RELEASES = {
    "docs/compatibility.md",
    "docs/performance.md",  # Figures name the version that was measured.
    "docs/tested.md",  # So do the trials outside the suite.
    "config/helm/dnsproxy/templates/_defaults.tpl",
    f"config/kubernetes/{FORMER_MANIFEST}",
}


def samples_and_pages():
    files = [TREE / "README.md", *TREE.glob("docs/*.md"), *TREE.glob("config/**/*")]
    return {str(file.relative_to(TREE)) for file in files if file.is_file()}


def test_the_present_version_has_the_latest_defaults():
    assert __version__ == LATEST


def test_no_sample_or_page_has_the_former_version():
    # The same digits within an address, such as 10.9.0.1 or 10.0.9.0, are no version.
    former_version = re.compile(rf"(?<![\d.]){re.escape(FORMER)}(?!\.?\d)")
    outdated = [
        f"{file}:{number}: {line}"
        for file in sorted(samples_and_pages() - ABOUT_EARLIER_RELEASES)
        for number, line in enumerate((TREE / file).read_text(errors="replace").splitlines(), 1)
        if former_version.search(line) or FORMER_MANIFEST in line
    ]
    assert not outdated, "\n".join([f"Change these lines to version {LATEST}:", *outdated])
