"""Everyday tools under the options of the guide for agents: husky, a recent git, uv and GnuPG."""

import hashlib
import random
import re
import shlex
import zipfile
from pathlib import Path

import pytest
from helpers.guides.agents_guide import GPG_AGENT, KEYBOXD, OPTIONS_FILE
from system.box import require, run
from system.cache import cached

FROM_NPM = "husky@9.1.7", "lint-staged@15.5.2"
FROM_CONDA = "git=2.56", "gnupg>=2.4"
USER = f"""
    mkdir -pm 700 ~/.ssh ~/.aws ~/.gnupg ~/.gnupg/private-keys-v1.d
    git config --global user.name test; git config --global user.email test@example.test
    git init -qb main ~/server; git -C ~/server config uploadpack.allowFilter true
    for text in old new
    do echo $text >~/server/file; git -C ~/server add .; git -C ~/server commit -qm $text; done
    {OPTIONS_FILE}
"""
IS_WHOLE = "find . -name '*.lock' -o -name gc.pid -o -name gc.log; git fsck; git gc -q; git status -s -uno"


@pytest.fixture(scope="module")
def tools(host):
    """Yield a folder with the programs. It is on no other test's PATH, so those keep the system's git."""
    require("npm", "micromamba", "gpg", "gpg-agent")

    def install(folder):
        run("npm", "install", "--prefix", folder / "npm", "--no-audit", "--no-fund", *FROM_NPM, timeout=900)
        # The cache may be closed to other users, so the programs are prepared for the place of their mount.
        prefixes = "--prefix", folder / "conda", "--relocate-prefix", place / "conda"
        run("micromamba", "create", "-yq", *prefixes, "-c", "conda-forge", *FROM_CONDA, timeout=900)

    place = Path("/etc/tools")  # the host has its own /etc
    installed = cached("exec-tools", (FROM_NPM, FROM_CONDA), install)
    host.near.run("sh", "-ec", f"mkdir -p {place}; mount -n --bind {installed} {place}")
    yield place
    host.near.run("umount", "-n", "--lazy", str(place))  # the servers of GnuPG may still be ending


class Developer:
    """Has a home folder of their own, with a shallow clone in `work/app`."""

    def __init__(self, host, tools, home):
        self.host, self.home = host, home
        self.variables = [f"HOME={home}", f"PATH={Path(host.python).parent}:{tools}/conda/bin:/usr/bin"]
        self.path = home / "work/app"
        host.must("mkdir", "-p", self.path)
        self.outside(f"{USER}\ngit clone -q --depth 1 file://$HOME/server .")

    def run(self, script):
        done = self.host.run("env", "-C", self.path, *self.variables, "bash", "-ec", script)
        assert done.returncode == 0, done.stdout + done.stderr
        return done

    def outside(self, script):
        return self.run(script).stdout

    def inside(self, script, options=""):
        options = f"--options-file ~/.config/dnsproxy/agent.options {options}"
        return self.run(f"dnsproxy exec {options} -- bash -ec {shlex.quote(script)}")


@pytest.fixture
def developer(host, tools):
    return Developer(host, tools, host.home / f"developer{len(list(host.home.glob('developer*')))}")


def test_husky_installs_into_a_copy_and_a_change_for_lint_staged_is_named(developer, tools):
    developer.variables += "npm_config_offline=true", "npm_config_update_notifier=false"
    developer.outside(f"""cp -r {tools}/npm/. .; echo node_modules >.gitignore
        npx husky init; echo lint-staged >.husky/pre-commit; echo '{{"file": "true"}}' >.lintstagedrc
        git add .; git commit -qnm husky""")
    hooks = "find .husky -type f -printf '%p %m %C@ ' -exec md5sum {} ';'"
    before = developer.outside(hooks)
    done = developer.inside("npm install; echo work >file; git commit -qam work 2>&1")
    assert ("> husky" in done.stdout, "Running tasks" in done.stdout, done.stderr) == (True, True, "")
    done = developer.inside("""echo 'touch ~/ran' >.husky/_/pre-commit; echo '{"file": "ls"}' >.lintstagedrc
        ! touch .husky/pre-commit 2>/dev/null""")
    assert re.findall(r"changed +\S+/(\.husky/\S+)", done.stderr) == [".husky/_/pre-commit"]
    assert "take commands from them: .lintstagedrc\n" in done.stderr
    assert developer.outside(hooks) == before
    developer.outside("git clean -qxdf .husky")
    assert "run husky outside" in developer.inside("npm install").stderr
    assert developer.outside("ls -A .husky/_") == ""


def counted_blob(seed):
    """Return data that is slow to pack. Git counts it as 256 loose objects, since it samples `objects/17`."""
    generator = random.Random(seed)
    data = generator.randbytes(500_000)
    start = hashlib.sha1(b"blob %d\0%b" % (len(data) + 4, data), usedforsecurity=False)
    while True:
        end, digest = generator.randbytes(4), start.copy()
        digest.update(end)
        if digest.hexdigest().startswith("17"):
            return data + end


def test_maintenance_in_the_background_leaves_no_lock(developer):
    developer.outside("mkdir ~/many")
    for seed in range(40):
        (developer.home / f"many/{seed}").write_bytes(counted_blob(seed))
    developer.outside("""cd ~/many
        export GIT_DIR=$OLDPWD/.git GIT_INDEX_FILE=~/index; git add .; git tag many $(git write-tree)""")
    developer.outside("dnsproxy exec -- sh -ec 'git fetch; test -e .git/objects/maintenance.lock'")
    assert developer.outside(IS_WHOLE) == ""


def test_a_partial_fetch_lasts(developer):
    assert developer.inside("git fetch -q --unshallow --filter=blob:none").stderr == ""
    assert developer.outside(f"{IS_WHOLE}; git show HEAD^:file") == "old\n"


def test_a_migration_of_refs_lasts_in_both_directions(developer):
    for name in "reftable", "files":
        assert developer.inside(f"git refs migrate --ref-format={name}").stderr == ""
        shown = developer.outside(f"{IS_WHOLE}; git rev-parse --show-ref-format; git branch --show-current")
        assert shown.split() == [name, "main"]


def test_the_advice_repairs_a_migration_that_could_not_be_saved(developer):
    done = developer.inside("git refs migrate --ref-format=reftable; echo '[' >>.git/config")
    developer.outside("\n".join(line for line in done.stderr.splitlines() if line.startswith("  git ")))
    assert developer.outside(f"{IS_WHOLE}; git branch --show-current") == "main\n"


def test_copies_and_clones_keep_their_configuration(developer):
    done = developer.inside("""cd ..; cp -r app backup
        git clone -q --bare ~/server bare.git; git clone -q bare.git beside
        git clone -q -c core.autocrlf=input -c gc.auto=0 -c advice.detachedHead=false ~/server tuned
        git -C tuned config commit.gpgsign false; git clone -q --ref-format=reftable ~/server table
        git -C app worktree add -q --relative-paths ../tree
        for each in */; do git -C $each config --local --list | sort; done
    """, "--write ..")  # fmt: skip
    assert done.stderr == ""
    script = "for each in ../*/; do cd $each; git config --local --list | sort; done"
    assert developer.outside(script) == done.stdout
    assert (
        developer.outside(f"for each in app backup beside tuned table; do cd ../$each; {IS_WHOLE}; done")
        == ""
    )


@pytest.mark.parametrize("is_moved", [False, True])
def test_uvx_and_npx_work_and_an_installed_tool_is_not_lost_silently(developer, is_moved):
    if is_moved:
        developer.outside("mkdir ~/data ~/npm")
        developer.variables += (
            f"XDG_DATA_HOME={developer.home}/data",
            f"npm_config_cache={developer.home}/npm",
        )
    with zipfile.ZipFile(developer.path / "hi-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("hi.py", "def main(): print('uvx')")
        wheel.writestr("hi-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: hi\nVersion: 1\n")
        wheel.writestr("hi-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr("hi-1.dist-info/entry_points.txt", "[console_scripts]\nhi = hi:main\n")
        wheel.writestr("hi-1.dist-info/RECORD", "")
    developer.outside("""mkdir package
        echo '{"name": "hi", "version": "1.0.0", "bin": "hi"}' >package/package.json
        printf '#!/bin/sh\\necho npx' >package/hi; tar czf hi.tgz package""")
    developer.variables += "UV_OFFLINE=1", "npm_config_offline=true", "npm_config_update_notifier=false"
    done = developer.inside("uvx -q --no-index -f . hi; npx --yes --package ./hi.tgz hi")
    assert (done.stdout, done.stderr) == ("uvx\nnpx\n", "")
    done = developer.inside("UV_TOOL_BIN_DIR=$(mktemp -dp /tmp) uv tool install -q --no-index -f . hi")
    assert re.findall(r"new directory +\S+/(uv/\S+)", done.stderr) == ["uv/tools/hi"]


def test_pipx_starts_and_only_its_installations_count_as_lost(developer):
    require("pipx")
    developer.outside("pipx uninstall-all")
    done = developer.inside("cd $(pipx environment --value PIPX_LOCAL_VENVS); mkdir hi; touch hi/pyvenv.cfg")
    assert re.findall(r"new \w+ +\S+/(pipx/\S+)", done.stderr) == ["pipx/venvs/hi"]


@pytest.mark.parametrize("setup", ["session", "no session", "GNUPGHOME", "keyboxd"])
def test_gnupg_signs_with_a_key_that_the_command_cannot_get(host, developer, setup):
    if setup == "keyboxd":
        developer.outside("echo use-keyboxd >~/.gnupg/common.conf")
    else:  # the system's GnuPG
        developer.variables.append(f"PATH={Path(host.python).parent}:/usr/bin")
    if setup == "GNUPGHOME":
        developer.outside("mv ~/.gnupg ~/keys; sed -i s/.gnupg/keys/ ~/.config/dnsproxy/agent.options")
        developer.variables.append(f"GNUPGHOME={developer.home}/keys")
    # Without this folder, the sockets are in the home folder.
    host.near.run("rm", "-rf", "/run/user/4321")
    if setup != "no session":
        host.near.run("install", "-d", "-m700", "-o4321", "/run/user/4321")
    try:
        developer.outside("gpg -q --batch --passphrase '' --quick-gen-key 'test <test@example.test>' ed25519")
        developer.outside(f"{GPG_AGENT}\n{KEYBOXD if setup == 'keyboxd' else ''}")
        done = developer.inside("""git commit -qS --allow-empty -m signed; git log -1 --format=%G?
            find ~ -name '*.key'; gpg --batch --export-secret-keys | wc -c""")
        assert done.stdout == "G\n0\n", done.stderr
    finally:
        developer.outside("gpgconf --kill all")
        host.near.run("rm", "-rf", "/run/user/4321")
