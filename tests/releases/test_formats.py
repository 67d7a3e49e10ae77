"""Snapshots, `boot.json` and annotations that a release wrote mean the same today."""

import json

import pytest
from releases.formats import FORMATS
from releases.scenario import HERE

RECORDED = [
    pytest.param(name, sample, id=f"{path.parent.name}-{name}")
    for path in sorted(HERE.glob("*/formats.json"))
    for name, sample in json.loads(path.read_text()).items()
]


@pytest.mark.parametrize(("name", "sample"), RECORDED)
def test_all_that_the_release_read_is_read_today(name, sample):
    write, read = FORMATS[name]
    assert set(read(sample["stored"])) >= set(sample["read"])
    assert set(read(write())) >= set(sample["read"])
