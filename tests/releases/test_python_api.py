"""Python code that was written against a release still finds its names, and its calls still fit."""

import tarfile
from importlib import import_module

import pytest
from releases.python_api import accepts_calls_of, breaks, describe_package
from releases.scenario import HERE


@pytest.mark.parametrize("recording", sorted(HERE.glob("*/python.txt")), ids=lambda path: path.parent.name)
def test_released_names_take_the_released_arguments(recording):
    assert list(breaks(recording.read_text())) == []


@pytest.mark.parametrize(
    "release", ["6fbe045a", "8ebb1947", "01cc0189", "22cf6722", "611ef9ce", "f2771973", "256e1380"]
)
def test_every_module_path_of_a_release_imports(release):
    with tarfile.open(HERE / release / "source.tar.xz") as archive:
        files = [name for name in archive.getnames() if name.endswith(".py") and "/__" not in name]
    assert "dnsproxy/proxy/exchange.py" in files
    for file in files:
        import_module(file.removesuffix(".py").replace("/", "."))


def test_a_new_recording_has_the_api_and_no_internal_module():
    lines = list(describe_package())
    assert "  Proxy.set_endpoints(self, endpoints)" in lines
    assert [line for line in lines if not line.startswith(" ")] == ["dnsproxy"]
    assert list(breaks("\n".join(lines))) == []


@pytest.mark.parametrize(
    ("today", "compatible"),
    [
        (lambda a, b=0, *, c=0: None, True),
        (lambda a=0, b=0, new=0, c=0: None, True),
        (lambda a, b=0, *, c=0, new: None, False),
        (lambda a, new=0, b=0, *, c=0: None, False),
        (lambda renamed, b=0, *, c=0: None, False),
        (lambda a, b, *, c=0: None, False),
        (lambda a, *, b=0, c=0: None, False),
        (lambda a, b=0: None, False),
    ],
)
def test_a_changed_signature_is_judged_by_the_calls_that_it_takes(today, compatible):
    assert accepts_calls_of("(a, b=..., *, c=...)", today) == compatible
