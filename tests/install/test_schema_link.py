"""The files of `init` name schemas that an editor can find."""

import json
from pathlib import Path

import pytest
from helpers.policies.editor import errors_in_file
from releases import init_files

from dnsproxy.install.setups import POLICIES, SETTINGS
from dnsproxy.util import schemas

RELEASED = json.loads((Path(__file__).parents[1] / "releases/59c5214/init.json").read_text())


def write(root, files):
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)


def assert_all_pass(root):
    files = list(root.rglob("*.yaml"))
    assert len(files) >= 2
    for file in files:
        assert errors_in_file(file, root) == []


@pytest.mark.parametrize("use", init_files.USES)
def test_each_document_passes_the_schema_that_it_names(tmp_path, use):
    write(tmp_path, init_files.written_by(use))
    schemas.link(tmp_path)
    assert_all_pass(tmp_path)


def test_they_still_pass_after_further_uses_and_an_undo(run, tmp_path):
    for use in "dyndns", "router", "host", "docker":
        assert "Next" in run(use)
    assert "moved" in run("host --undo")
    assert_all_pass(tmp_path)
    assert (tmp_path / SETTINGS).read_text().count("$schema") == 1


def test_a_link_to_a_former_installation_is_replaced(run, tmp_path):
    (tmp_path / POLICIES).mkdir(parents=True)
    (tmp_path / schemas.LINK).symlink_to(tmp_path / "python3.10/site-packages/dnsproxy/schemas")
    run("router")
    assert_all_pass(tmp_path)


def test_a_directory_of_the_user_stays(run, tmp_path):
    write(tmp_path, {f"{schemas.LINK}/mine.json": "{}"})
    said = run("router")
    assert "editors may not find the schemas" in said
    assert "Next" in said
    assert [path.name for path in (tmp_path / schemas.LINK).iterdir()] == ["mine.json"]


@pytest.mark.parametrize("make", [Path.touch, lambda path: path.symlink_to("missing")], ids=["file", "link"])
def test_the_note_says_how_to_get_the_link_when_its_place_is_taken(run, tmp_path, make):
    (tmp_path / POLICIES).mkdir(parents=True)
    place = tmp_path / schemas.LINK
    make(place)
    assert "move it away, and run this command again" in run("router")
    place.rename(tmp_path / "mine")
    assert "editors may not find" not in run("router")
    assert_all_pass(tmp_path)
