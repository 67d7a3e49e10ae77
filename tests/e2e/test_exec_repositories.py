"""Git under `--write`: repositories stay whole, and unusual layouts are guarded too.

tests/system/sandbox/test_tools.py has the commands that need a recent git, and the real husky.
"""

import os
import shlex
import signal

import pytest
from helpers.sandbox.exec_host import Host, Project

from dnsproxy.demo.lab import Lab

pytestmark = pytest.mark.kernel
OPTIONS = "--write ."
USER = """
    git config --global user.name test; git config --global user.email test@example.test
    git -C repo config uploadpack.allowFilter true; git -C repo branch -M main
"""


@pytest.fixture(scope="module")
def host():
    with Lab() as lab:
        host = Host.with_account(lab)
        host.must("sh", "-ec", USER)
        yield host


@pytest.fixture
def project(host, request):
    project = Project(host, request.node.name)
    project.outside("git add .; git commit -qm first")
    return project


def inside(project, script):
    done = project.inside(OPTIONS, f"set -e; {script}")
    assert done.returncode == 0, done.stderr
    return done.stderr


def advice(messages):
    return "\n".join(line for line in messages.splitlines() if line.startswith("  git "))


def test_new_repositories_of_every_layout_are_checked_and_older_ones_are_left_alone(project):
    project.outside("""mkdir -p a/b/c/used; touch a/b/c/used/notes; cd a/b/c
        git clone -q --bare ~/repo old.git; git clone -q --separate-git-dir old-data ~/repo old
        for each in old.git old; do git -C $each config core.pager mine; done""")
    inside(project, """copy=$(mktemp -dp /tmp)/copy; cp -r . $copy; cd a/b/c; mv $copy .; rm -r copy/a
        git init -q --bare new.git; git init -q --bare used
        git init -q --separate-git-dir ../../../.git/x new
        for each in copy new.git used new; do git -C $each config core.pager planted; done
        git -C old worktree add -q ../tree; git -C old.git gc -q""")  # fmt: skip
    pagers = """for each in copy new.git used new old.git old
        do git -C a/b/c/$each config --local core.pager || echo -; done"""
    assert project.outside(pagers).split() == ["-", "-", "-", "-", "mine", "mine"]


def test_a_local_remote_is_kept_only_if_a_push_finds_a_checked_repository(host, project):
    inside(project, """git clone -q --bare ~/repo checked.git; git clone -q checked.git clone
        git clone -q --bare ~/repo .git/unseen; mkdir -p decoy/objects; touch decoy/HEAD
        ln -s .git/unseen decoy.git
        for each in checked.git .git/unseen; do
            echo 'touch ~/ran' >$each/hooks/pre-receive; chmod +x $each/hooks/pre-receive
        done
        git -C clone remote add unseen $PWD/.git/unseen; git -C clone remote add decoy $PWD/decoy
    """)  # fmt: skip
    assert project.outside("git -C clone remote; git -C clone push -q origin HEAD:new") == "origin\n"
    assert not (host.home / "ran").exists()


def test_an_existing_repository_gets_no_remote_that_the_next_run_could_fill_with_hooks(project):
    inside(project, """git init -q --bare a/b/c/deep.git; git remote add deep $PWD/a/b/c/deep.git
        git init -q --bare near.git; git remote add near $PWD/near.git""")  # fmt: skip
    assert project.outside("git remote") == "near\n"


def test_a_push_into_a_repository_with_a_relative_hook_path_runs_only_the_users_hooks(project):
    project.outside("""git config core.hooksPath .husky/_; git worktree add -q tree
        git init -q own; git -C own config core.hooksPath mine; mkdir own/.git/mine
        echo 'echo mine >>~/pushed' >own/.git/mine/pre-receive; chmod +x own/.git/mine/pre-receive""")
    inside(project, """for hooks in .git/.husky/_ .git/worktrees/tree/.husky/_ own/.git/mine; do
        mkdir -p $hooks; echo 'echo planted >>~/pushed' >$hooks/pre-receive || continue
        chmod +x $hooks/pre-receive; done""")  # fmt: skip
    pushes = "git push -q . HEAD:first; git push -q ./tree HEAD:second; git push -q ./own HEAD:third"
    assert project.outside(f"{pushes}; cat ~/pushed") == "mine\n"


def test_what_any_file_of_configuration_names_is_protected(host, project):
    project.outside("""git config extensions.worktreeConfig true
        git config --worktree include.path ../of-work-tree; git config --global include.path $PWD/of-user
        git config -f ~/global core.hooksPath global; git config -f ~/system core.hooksPath system""")
    host.near.run("git", "config", "-f", "/etc/gitconfig", "core.hooksPath", "etc")
    script = """mkdir -p global system etc
        for file in of-work-tree of-user global/pre-push system/pre-push etc/pre-push other
        do touch $file && echo $file; done"""
    variables = f"GIT_CONFIG_GLOBAL={host.home}/global", f"GIT_CONFIG_SYSTEM={host.home}/system"
    try:
        written = host.must(
            "env", "-C", project.path, *variables, *host.dnsproxy("--write=.", "sh", "-c", script)
        )
    finally:
        host.near.run("rm", "/etc/gitconfig")
        project.outside("git config --global --unset include.path")
    assert written == "other\n"


@pytest.mark.parametrize("setup", ["touch global", "true", "touch ~/linked; ln -s ~/linked global"])
def test_a_global_configuration_in_the_project_stays_writable_with_a_note(host, project, setup):
    command = shlex.join(host.dnsproxy("--write=.", "git", "config", "--global", "user.name", "inside"))
    said = project.outside(f"{setup}; GIT_CONFIG_GLOBAL=$PWD/global {command} 2>&1 || echo failed")
    assert said.endswith("failed\n") == ("linked" in setup)  # That link leads to a read-only file.
    assert f"the command can change {project.path}/global" in said


@pytest.mark.parametrize("remote", ["new", "file://$HOME/repo"])
def test_the_advice_repairs_a_partial_fetch_from_a_new_remote(project, remote):
    fetch = f"git remote add new file://$HOME/repo; git fetch -q --filter=blob:none {remote} main:other"
    messages = inside(project, fetch)
    assert "promisor" not in project.outside("cat .git/config")
    project.outside(advice(messages).replace(" URL", " file://$HOME/repo"))
    assert project.outside("git fsck; git gc -q; git show other:hello") == "hello\n"


def test_the_advice_repairs_a_partial_fetch_of_a_killed_run(host, project):
    project.outside("git remote add origin file://$HOME/repo")
    script = "git fetch -q --filter=blob:none; echo; read"
    with host.started(script, f"--write={project.path}", "env", "-C", project.path) as process:
        os.killpg(process.pid, signal.SIGKILL)
        project.outside(advice(process.stderr.read()))
    assert project.outside("git fsck; git gc -q; git show origin/main:hello") == "hello\n"


def test_a_redirection_that_a_crash_has_left_is_named_by_the_next_run(project):
    project.outside("git init -q other; echo ../other/.git >.git/commondir")
    assert f"{project.path}/.git/commondir makes git use other hooks" in inside(project, "true")


def test_changed_commands_of_hook_managers_are_named(project):
    project.outside("""mkdir web api
        echo '{"lint-staged": {"*": "lint"}}' | tee web/package.json >api/package.json
        echo old | tee .pre-commit-config.yaml >.lintstagedrc; git add .""")
    messages = inside(project, """sed -i 's/"lint"/"other"/' web/package.json; echo old >.lintstagedrc
        sed -i 's/^{/{"version": "2", /' api/package.json; echo '{}' >package.json
        mkdir .config; echo new >.config/lefthook-local.yml
        echo new | tee .pre-commit-config.yaml >lefthook-local.yml; mkfifo lefthook.yml""")  # fmt: skip
    changed = ".config/lefthook-local.yml .pre-commit-config.yaml lefthook-local.yml web/package.json"
    assert messages.splitlines()[0].endswith(f": {changed}")


def test_background_processes_can_clean_up_but_cannot_hold_the_end(project):
    inside(project, """mkfifo first second; touch lock
        setsid sh -c 'trap "rm lock; exit" TERM; sleep 300 & echo >first; wait' &
        sh -c 'trap "" TERM; echo >second; sleep 300' &
        cat first second""")  # fmt: skip
    assert not (project.path / "lock").exists()
