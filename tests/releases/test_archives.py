"""The archives of releases are run as root, and nobody can review them in a diff, so git vouches for them."""

import io
import shutil
import subprocess
import tarfile

import pytest
from releases.scenario import HERE

FOLDERS = {"source.tar.xz": "dnsproxy", "chart.tar.xz": "config/helm"}
CHECKOUT = HERE.parents[1]
FIRST_RELEASE = "6870a67"


def git(*arguments):
    # With --git-dir, git also reads the checkout of another user, as under sudo.
    command = ["git", f"--git-dir={CHECKOUT / '.git'}", *arguments]
    return subprocess.run(command, cwd=CHECKOUT, capture_output=True, check=False, timeout=60)


def members(archive):
    """Return all that unpacking would create. The bytes of an archive also depend on the version of git."""
    found = []
    for member in archive:
        content = archive.extractfile(member).read() if member.isfile() else None
        found.append((member.name, member.type, member.linkname, member.mode & 0o7100, content))
    return found


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "path", sorted(HERE.glob("*/*.tar.xz")), ids=lambda path: str(path.relative_to(HERE))
)
def test_an_archive_has_exactly_the_files_of_its_commit(path):
    commit = path.parent.name
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    if git("cat-file", "-e", FIRST_RELEASE).returncode != 0:
        pytest.skip("needs the history, which this copy of the repository does not have")

    from_git = git("archive", commit, FOLDERS[path.name])
    assert from_git.returncode == 0, from_git.stderr
    with tarfile.open(path) as kept, tarfile.open(fileobj=io.BytesIO(from_git.stdout)) as expected:
        assert members(kept) == members(expected)
