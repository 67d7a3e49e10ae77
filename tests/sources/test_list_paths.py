"""Which lists a policy file names, and which of them are refused before their lines are read."""

import pytest
from helpers.router.home import document, native

from dnsproxy.errors import DocumentError
from dnsproxy.sources import list_files


@pytest.mark.parametrize("key", ["file", r'"\x66ile"'])
def test_a_list_is_found_however_its_key_is_spelled(key):
    text = document("Endpoint", "ci", addresses=["10.1.0.5"]) + native("ci", {"KEY": "names.txt"})
    assert list(list_files.named_by("/policies/ci.yaml", text.replace("KEY", key))) == ["/policies/names.txt"]


def test_a_list_of_blank_lines_may_have_been_truncated(tmp_path):
    (tmp_path / "ci.yaml").touch()
    (tmp_path / "names.txt").write_text("\n \n")
    with pytest.raises(DocumentError, match="is empty"):
        list_files.read(str(tmp_path / "ci.yaml"), str(tmp_path / "names.txt"))


def test_a_policy_that_is_no_file_has_no_lists(tmp_path):
    (tmp_path / "names.txt").write_text("a.test\n")
    with pytest.raises(DocumentError):
        list_files.read(str(tmp_path / "-"), str(tmp_path / "names.txt"))
