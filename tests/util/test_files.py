"""Files: reading policy folders, and noticing every way in which they change."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from helpers.users import ORDINARY_USER, as_ordinary_user, give

from dnsproxy.config import PolicySection
from dnsproxy.errors import DocumentError
from dnsproxy.sources import folder
from dnsproxy.util.files import (
    check_writable,
    read_text,
    signature,
    unwritable,
)


def read_policies(directory):
    return folder.configured(PolicySection(directory=str(directory))).texts


def policy_files(directory):
    return [Path(file) for file, _ in read_policies(directory)]


def test_policy_files_come_in_lexical_order_without_hidden_ones(tmp_path):
    for name in ("20-b.yaml", "10-a.yml", ".swp.yaml", "notes.txt", "30-c.yaml~"):
        (tmp_path / name).write_text("# a comment")
    (tmp_path / "folder.yaml").mkdir()
    assert [path.name for path in policy_files(tmp_path)] == ["10-a.yml", "20-b.yaml"]


def test_policies_are_read_as_utf_8_with_or_without_a_mark(tmp_path):
    (tmp_path / "a.yaml").write_bytes(b"\xef\xbb\xbfa: \xc3\xa4")
    assert read_policies(tmp_path) == [(str(tmp_path / "a.yaml"), "a: ä")]


def test_every_unreadable_file_is_named_with_the_next_step(tmp_path):
    (tmp_path / "a.yaml").touch()
    (tmp_path / "b.yaml").symlink_to(tmp_path / "gone")
    (tmp_path / "c.yaml").write_text("fine: 1")
    with pytest.raises(DocumentError) as caught:
        read_policies(tmp_path)
    first, second = map(str, caught.value.problems)
    assert first.startswith(f"{tmp_path}/a.yaml: is empty")
    assert second.startswith(
        f"{tmp_path}/b.yaml: cannot be read: No such file or directory; create it, or set another"
    )


def test_a_file_without_rights_says_for_whom_it_must_be_readable(public_path):
    path = public_path / "a.yaml"
    path.touch(mode=0)

    def read():
        with pytest.raises(
            DocumentError, match=f"Permission denied; make it readable for user {ORDINARY_USER}"
        ):
            read_text(path)

    as_ordinary_user(read)


@pytest.mark.parametrize("rights", [0o755, 0o555, 0o666])
@pytest.mark.parametrize(
    "name", ["there", "barred", "new", "folder", "none/new", "there/new", "link", "gone"]
)
def test_what_cannot_be_written_is_what_cannot_be_opened(public_path, name, rights):
    give(public_path, ORDINARY_USER)
    as_ordinary_user(lambda: compare_checking_with_opening(public_path, name, rights))


def compare_checking_with_opening(folder, name, rights):
    (folder / "there").touch(mode=0o600)
    (folder / "barred").touch(mode=0o400)
    (folder / "folder").mkdir()
    (folder / "link").symlink_to("there")
    (folder / "gone").symlink_to("none/new")
    folder.chmod(rights)
    file, said, met = folder / name, None, None
    try:
        check_writable(file)
    except DocumentError as error:
        said = str(error)
    assert not os.access(folder / "new", os.F_OK)
    try:
        os.close(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND))
    except OSError as error:
        met = str(unwritable(file, error))
    assert said == met


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda path: None, "No such file or directory; create it"),
        (lambda path: path.touch(), "Not a directory; specify a directory"),
    ],
)
def test_a_policy_directory_that_is_none(tmp_path, make, message):
    path = tmp_path / "policies.d"
    make(path)
    with pytest.raises(DocumentError, match=message):
        policy_files(path)


# -- change ---------------------------------------------------------------------------------------------


def kubelet_volume(folder, version: str, texts: dict[str, str]) -> None:
    """Lay out, or swap, a ConfigMap volume as kubelet does: data behind `..data`, names beside it."""
    data = folder / f"..{version}"
    data.mkdir()
    for name, text in texts.items():
        (data / name).write_text(text)
    (folder / "..data_tmp").symlink_to(data.name)
    (folder / "..data_tmp").rename(folder / "..data")
    for name in texts:
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(f"..data/{name}")


def replace(path, text):
    path.with_suffix(".tmp").write_text(text)
    path.with_suffix(".tmp").rename(path)


CHANGES = {
    "a line more": lambda folder: (folder / "a.yaml").write_text("one: 1\ntwo: 2\n"),
    "the same size": lambda folder: (folder / "a.yaml").write_text("one: 2\n"),
    "another file of the same text": lambda folder: replace(folder / "a.yaml", "one: 1\n"),
    "a new file": lambda folder: (folder / "b.yaml").write_text(""),
    "one file less": lambda folder: (folder / "a.yaml").unlink(),
    "another name": lambda folder: (folder / "a.yaml").rename(folder / "c.yaml"),
    "other rights": lambda folder: (folder / "a.yaml").chmod(0o600),
    "the folder gone": lambda folder: folder.rename(folder.with_name("moved")),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_the_signature_changes_with(tmp_path, change):
    folder = tmp_path / "policies.d"
    folder.mkdir()
    (folder / "a.yaml").write_text("one: 1\n")
    os.utime(folder / "a.yaml", ns=(0, 0))
    before = signature([folder])
    assert signature([folder]) == before
    change(folder)
    assert signature([folder]) != before


def test_files_that_are_no_policies_do_not_count(tmp_path):
    before = signature([tmp_path])
    (tmp_path / ".a.yaml.swp").write_text("")
    (tmp_path / "README").write_text("")
    assert signature([tmp_path]) == before


def test_a_kubelet_swap_changes_the_signature_though_no_name_does(tmp_path):
    kubelet_volume(tmp_path, "1", {"a.yaml": "one: 1\n"})
    assert [path.name for path in policy_files(tmp_path)] == ["a.yaml"]
    before = signature([tmp_path])
    kubelet_volume(tmp_path, "2", {"a.yaml": "one: 1\n"})
    assert signature([tmp_path]) != before
    assert read_policies(tmp_path) == [(str(tmp_path / "a.yaml"), "one: 1\n")]


def test_a_resolv_conf_behind_a_link_is_watched_at_its_real_place(tmp_path):
    real, link = tmp_path / "stub-resolv.conf", tmp_path / "resolv.conf"
    real.write_text("nameserver 192.0.2.1\n")
    link.symlink_to(real)
    before = signature([link])
    replace(real, "nameserver 192.0.2.2\n")
    assert signature([link]) != before


def refusal(read, path, *limits):
    with pytest.raises(DocumentError) as caught:
        read(path, *limits)
    return str(caught.value)


@pytest.mark.parametrize("text", ["", " \n\n", "---", "---\n---\n...\n", "null\n", "--- ~\n"])
def test_a_file_without_a_word_is_no_policy(tmp_path, text):
    (tmp_path / "a.yaml").write_text("---\n# says that it says nothing\n")
    assert len(read_policies(tmp_path)) == 1
    (tmp_path / "b.yaml").write_text(text)
    assert refusal(read_policies, tmp_path).startswith(f"{tmp_path}/b.yaml: is empty")


def test_a_pipe_is_refused_and_not_waited_for(tmp_path):
    os.mkfifo(tmp_path / "a.yaml")
    assert "is not a regular file" in refusal(read_policies, tmp_path)


@pytest.mark.parametrize("name", ["x" * 300, "loop"])
def test_a_link_that_leads_nowhere_is_one_message(tmp_path, name):
    (tmp_path / "a.yaml").symlink_to(name if name != "loop" else "a.yaml")
    assert f"{tmp_path}/a.yaml: cannot be read" in refusal(read_policies, tmp_path)
    assert signature([tmp_path])


@pytest.mark.parametrize("excess", [0, 1])
def test_a_file_may_be_so_large(tmp_path, excess):
    (tmp_path / "a.yaml").write_bytes(b"#" * ((1 << 20) + excess))
    if excess:
        assert refusal(read_text, tmp_path / "a.yaml", 1 << 20) == (
            f"{tmp_path}/a.yaml: is larger than 1 MiB: check that it is the right file, and split it if so"
        )
    else:
        assert len(read_text(tmp_path / "a.yaml", 1 << 20)) == 1 << 20


def test_a_file_without_end_is_not_read_to_its_end(tmp_path):
    with (tmp_path / "a.yaml").open("wb") as file:
        file.truncate(1 << 40)  # a hole
    assert "is larger than 1 MiB" in refusal(read_text, tmp_path / "a.yaml", 1 << 20)


def test_files_may_be_so_large_together(tmp_path, monkeypatch):
    monkeypatch.setattr("dnsproxy.util.files.TOGETHER", 1 << 20)
    for name in ("a", "b"):
        (tmp_path / f"{name}.yaml").write_bytes(b"#" * (1 << 19))
    assert len(read_policies(tmp_path)) == 2
    (tmp_path / "c.yaml").write_text("#")
    assert refusal(read_policies, tmp_path).startswith(f"{tmp_path}/c.yaml: exceeds the limit of 1 MiB")


def test_lines_end_as_they_end_elsewhere(tmp_path):
    (tmp_path / "a.yaml").write_bytes(b"a: 1\r\nb: 2\r")
    assert read_text(tmp_path / "a.yaml") == "a: 1\nb: 2\n"


def test_a_folder_within_a_folder_is_no_policy_whatever_its_name(tmp_path):
    (tmp_path / "folder.yaml").mkdir()
    before = signature([tmp_path])
    (tmp_path / "folder.yaml" / "file").write_text("")
    assert signature([tmp_path]) == before


def test_a_link_into_a_closed_directory_names_that_directory(public_path):
    home, link = public_path / "home", public_path / "a.yaml"
    home.mkdir(mode=0)
    link.symlink_to(home / "alice/a.yaml")

    def read():
        with pytest.raises(DocumentError, match=f"cannot access the directory {home}: move"):
            read_text(link)

    as_ordinary_user(read)
    home.rmdir()
