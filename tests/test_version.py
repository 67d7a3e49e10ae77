"""The version is the same everywhere, and no sample or page tells a new user to take the former one."""

import re
import tomllib
from pathlib import Path

import yaml

from dnsproxy import __version__

TREE = Path(__file__).parent.parent
NEWEST, FORMER, *_ = re.findall(r"^## (\d+\.\d+\.\d+)", (TREE / "CHANGELOG.md").read_text(), re.MULTILINE)

# These name earlier releases on purpose.
ABOUT_EARLIER_RELEASES = {"docs/install.md"}  # It has the way back.


def samples_and_pages():
    files = [TREE / "README.md", *TREE.glob("docs/*.md"), *TREE.glob("config/**/*")]
    return {str(file.relative_to(TREE)) for file in files if file.is_file()}


def test_the_version_is_the_same_in_all_its_places():
    project = tomllib.loads((TREE / "pyproject.toml").read_text())["project"]
    chart = yaml.safe_load((TREE / "config/helm/dnsproxy/Chart.yaml").read_text())
    assert {project["version"], chart["version"], chart["appVersion"], NEWEST} == {__version__}


def test_no_sample_or_page_has_the_former_version():
    # The same digits within an address, such as 10.9.0.1 or 10.0.9.0, are no version.
    former_version = re.compile(rf"(?<![\d.]){re.escape(FORMER)}(?!\.?\d)")
    outdated = [
        f"{file}:{number}: {line}"
        for file in sorted(samples_and_pages() - ABOUT_EARLIER_RELEASES)
        for number, line in enumerate((TREE / file).read_text(errors="replace").splitlines(), 1)
        if former_version.search(line)
    ]
    assert not outdated, "\n".join([f"Change these lines to version {__version__}:", *outdated])
