"""The settings of git that may leave a sandbox."""

from pathlib import Path

import pytest

from dnsproxy.sandbox.git.allowed_keys import KeyFilter, listed

URL = "https://git.example.test/app.git"
PRESENT = {
    "remote.origin.url": (URL,),
    "remote.origin.fetch": ("+refs/heads/*:refs/remotes/origin/*",),
    "branch.main.remote": ("origin",),
    "submodule.old.url": (URL,),
}


def allowed(changes, writable=Path("/project")):
    settings = {key: (value,) if value else () for key, value in changes.items()}
    return list(KeyFilter([writable], (), ()).allowed(settings, writable / ".git", PRESENT))


@pytest.mark.parametrize(
    "changes",
    [
        {"branch.fix/a.b.remote": "origin", "branch.fix/a.b.merge": "refs/heads/fix/a.b"},
        {"branch.main.remote": None, "branch.main.merge": None},
        {"branch.new.remote": "fork", "remote.fork.url": "git@git.example.test:ann/app.git"},
        {
            "remote.fork.url": "ssh://[2001:db8::1]/app",
            "remote.fork.fetch": "+refs/heads/*:refs/remotes/fork/*",
        },
        {"remote.fork.url": "https://ann:a%2Fb@git.example.test:8443/app.git"},
        {"remote.fork.url": "ssh://git@git.example.test:2222/~ann/app.git"},
        {"submodule.a/b.url": URL, "submodule.a/b.active": "true", "submodule.old.url": None},
    ],
)
def test_everyday_changes_pass(changes):
    assert allowed(changes) == list(changes)


@pytest.mark.parametrize(
    "changes",
    [
        {"remote.origin.url": "https://other.test/app.git"},
        {"remote.origin.url": None, "remote.origin.fetch": None},
        {"remote.origin.fetch": "+refs/heads/*:refs/heads/*"},
        {"remote.origin.mirror": "true"},
        {f"remote.{URL}.url": "https://other.test/app.git"},
        {"submodule.old.url": "https://other.test/app.git"},
        {"submodule.old.update": "rebase"},
        {"branch.new.remote": "folder", "branch.new.merge": "refs/heads/main"},
        {"branch.new.remote": "fork", "remote.fork.url": "./folder"},
        {"branch.new.merge": "--upload-pack=id"},
        {"core.bare": "true"},
        {"core.worktree": "/etc"},
        {"user.name": "\x1b[2J"},
        *({"remote.new.url": url} for url in ("ext::id", "helper://x", "ssh://-oProxyCommand=id", "-x:y")),
        *({"remote.new.url": url} for url in ("ssh://a`id`/x", "ssh://a$(id)@b/x", "ssh://a%60id%60/x")),
    ],
)
def test_other_changes_do_not(changes):
    assert allowed(changes) == []


def test_a_new_remote_does_not_get_the_pushes_of_an_old_branch():
    assert allowed({"remote.fork.url": URL, "branch.main.remote": "fork"}) == ["remote.fork.url"]


def test_a_local_remote_passes_only_where_the_command_could_not_write(tmp_path):
    for name in "project/bare", "other":
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "project/link").symlink_to("../other")
    urls = {
        "remote.other.url": f"file://{tmp_path}/other",
        "remote.bare.url": f"{tmp_path}/project/bare",
        "remote.link.url": f"{tmp_path}/project/link",
        "remote.missing.url": f"{tmp_path}/missing",
        "remote.proc.url": "/proc/self/cwd",
    }
    assert allowed(urls, tmp_path / "project") == ["remote.other.url"]


def test_a_path_does_not_pass_if_a_later_command_could_turn_it_elsewhere(tmp_path):
    module = tmp_path / ".git/modules/library"
    for folder in module / "objects", tmp_path / "library":
        folder.mkdir(parents=True)
    (module / "HEAD").touch()
    (tmp_path / "library/.git").write_text(f"gitdir: {module}")
    (tmp_path / "link").symlink_to(".")
    key_filter = KeyFilter([tmp_path], (), [tmp_path])
    for way, passes in ("", True), ("link/", False), ("other/../", False):
        changes = {"remote.new.url": (f"{tmp_path}/{way}",), "core.worktree": (f"../../../{way}library",)}
        assert key_filter.allowed(changes, module, PRESENT) == (changes if passes else {})


def test_a_message_has_no_password_and_no_control_character():
    assert listed(["url.https://ann:secret@a.test/.insteadof", "a.\x1b.b"]) == r"url.*.insteadof, $'a.\x1b.b'"


def test_only_an_existing_remote_becomes_a_promisor_and_none_stops_being_one():
    partial = {"remote.origin.promisor": "true", "remote.origin.partialclonefilter": "blob:limit=1m"}
    assert allowed(partial) == list(partial)
    assert allowed({"remote.fork.url": URL, "remote.fork.promisor": "true"}) == ["remote.fork.url"]
    assert allowed({"remote.origin.promisor": None}) == allowed({"remote.origin.promisor": "false"}) == []


@pytest.mark.parametrize(
    ("files", "passing"),
    [
        (["refs/heads/main"], [None, "files"]),
        (["refs/heads/main", "reftable/tables.list"], [None, "files"]),
        (["refs/heads", "reftable/tables.list"], ["reftable"]),
        (["refs/heads"], []),
    ],
)
def test_the_format_of_refs_passes_only_if_the_data_has_it(tmp_path, files, passing):
    for name in files:
        (tmp_path / ".git" / name).parent.mkdir(parents=True)
        (tmp_path / ".git" / name).touch()
    values = None, "files", "reftable", "reftable:///elsewhere"
    assert [value for value in values if allowed({"extensions.refstorage": value}, tmp_path)] == passing


def test_preferences_pass_only_in_a_new_repository():
    harmless = {"core.autocrlf": ("input",), "commit.gpgsign": ("false",), "advice.detachedhead": ("false",)}
    others = {"core.fsmonitor": ("./run",), "advice.a.b": ("true",), "remote.pushdefault": ("fork",)}
    key_filter = KeyFilter([Path("/project")], (), ())
    assert key_filter.allowed(harmless | others, Path("/project/.git"), None) == harmless
    assert key_filter.allowed(harmless, Path("/project/.git"), PRESENT) == {}
