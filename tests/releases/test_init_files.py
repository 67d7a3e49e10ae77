"""The files that a release's `init` has written are updated by today's, or still fit it."""

import json
import re
from pathlib import Path

import pytest
from releases import init_files
from releases.scenario import HERE

from dnsproxy import config
from dnsproxy.install import combining, setups
from dnsproxy.linux import resolved_copy

RECORDED = {path.parent.name: json.loads(path.read_text()) for path in sorted(HERE.glob("*/init.json"))}
HOLD_UNIT = f"{setups.UNITS}/dnsproxy-hold.service"  # No unit of today starts it, so it needs no update.
WITH_RESOLVED = [release for release, uses in RECORDED.items() if "resolved" in uses]


@pytest.fixture(scope="module")
def todays_files():
    files = {}
    for written in init_files.all_uses().values():
        files |= written
    return files


@pytest.mark.parametrize("release", RECORDED)
def test_each_unit_is_unchanged_or_known_as_released(release, todays_files):
    units = set()
    for files in RECORDED[release].values():
        units.update((path, text) for path, text in files.items() if Path(path).parent == Path(setups.UNITS))
    assert units
    units = {(path, text) for path, text in units if path != HOLD_UNIT}
    for path, text in sorted(units):
        if not combining.is_released(text, [setups.PROGRAM]):
            assert todays_files[path] == text, f"add the hash of the released {path} to RELEASED_UNITS"


@pytest.mark.parametrize("release", RECORDED)
def test_each_settings_file_loads_and_means_what_it_would_without_the_line_defaults(release):
    texts = [files[setups.SETTINGS] for files in RECORDED[release].values()]
    assert texts
    for text in texts:
        settings = config.read(text, "dnsproxy.yaml")
        without_line, removed_lines = re.subn(r"(?m)^defaults:.*\n", "", text)
        removed = ["defaults"] * removed_lines + ["firewall.closed_at_boot"] * ("closed_at_boot:" in text)
        assert [note.path for note in settings.notes] == removed
        assert settings.model_dump() == config.read(without_line, "dnsproxy.yaml").model_dump()


@pytest.mark.parametrize("release", WITH_RESOLVED)
def test_a_drop_in_still_finds_the_copy_of_resolv_conf(release):
    drop_in = RECORDED[release]["resolved"][f"{setups.UNITS}/nginx.service.d/dnsproxy.conf"]
    assert f"Wants={Path(setups.RESOLV_UNIT).name}\n" in drop_in
    assert f"BindReadOnlyPaths=-{resolved_copy.COPY}:" in drop_in


def test_the_comments_for_editors_still_lead_to_schemas(tmp_path):
    init_files.run("host", tmp_path)
    locations = set()
    for uses in RECORDED.values():
        for path, text in uses["host"].items():
            locations.update(Path("/", path).parent / each for each in re.findall(r"\$schema=(\S+)", text))
    assert locations
    for location in locations:
        assert (tmp_path / location.relative_to("/")).is_file()
