"""Git under `--write`: everyday commands work, and nothing that the command writes runs outside."""

import os
import shlex
import signal

import pytest
from helpers.sandbox.exec_host import Host, Project, ask
from helpers.sandbox.exec_shared import SharedRun, shares_a_run

from dnsproxy.demo.lab import Lab, wait_for

pytestmark = pytest.mark.kernel
OPTIONS = "--write ."
USER = """
    git config --global user.name test; git config --global user.email test@example.test
    git config --global protocol.file.allow always
    git init -qb main library; git -C library submodule -q add ~/repo inner; git -C library commit -qm first
    printf '#!/bin/sh\\necho "$0 $*" >>~/ran\\n' >payload; chmod +x payload
"""
# Each of these would run the program, or send a push elsewhere.
PLANT = """plant() {
    for key in core.fsmonitor core.sshCommand core.pager core.editor core.hooksPath diff.external \
        filter.x.clean filter.x.smudge remote.origin.uploadpack remote.origin.pushurl url.payload.insteadOf \
        remote.origin.url branch.main.remote branch.main.pushRemote remote.pushDefault remote.local.url
    do git config "$@" $key $PWD/payload; done
    for key in include.path includeIf.onbranch:main.path; do git config "$@" $key $PWD/payload.conf; done
    for key in alias.st credential.helper submodule.vendor/a/library.update
    do git config "$@" $key "!$PWD/payload"; done
    git config "$@" remote.helper.url "ext::$PWD/payload"
}
hook() { mkdir -p "$1"; cp payload "$1/pre-commit"; }
cp ~/payload .
"""
DAY_OUTSIDE = """
    git status >&2; git submodule update --init --recursive
    find . -name .git -printf '%h\\n' | while read -r top; do
        git -C "$top" status >&2; git -C "$top" commit -q --allow-empty -m outside
        git -C "$top" config --list
    done
"""


@pytest.fixture(scope="module")
def host():
    with Lab() as lab:
        host = Host.with_account(lab)
        host.must("sh", "-ec", USER)
        yield host


def make_project(host, name):
    """Return a clone with an upstream, whose submodule is not checked out yet."""
    project = Project(host, name)
    project.outside("""
        rm -f ~/ran; git submodule -q add ~/library vendor/a/library; git add .; git commit -qm first
        git submodule -q deinit --all; rm -rf .git/modules
        git init -q --bare $PWD.git; git remote add origin $PWD.git; git push -qu origin main
    """)
    return project


@pytest.fixture(scope="module")
def shared_run(host, request):
    return SharedRun(host, request, make_project)


@pytest.fixture
def project(host, request):
    if "done" in request.fixturenames:
        return request.getfixturevalue("shared_run").projects[request.node.name]
    return make_project(host, request.node.name)


@pytest.fixture
def done(shared_run, request):
    """The result of the script in `shares_a_run`. Tests that plant something have runs of their own."""
    return shared_run.results[request.node.name]


def inside(project, script, options=OPTIONS):
    done = project.inside(options, f"set -e; {script}")
    assert done.returncode == 0, done.stderr
    return done


def test_a_days_work_needs_no_message_and_lasts(project):
    done = inside(project, f"""
        git submodule -q update --init --recursive
        git clone -q --recurse-submodules ~/library clone
        git switch -qc feature; echo new >file; git add file
        git stash -q; git stash pop -q; git commit -qm new
        git branch -q --set-upstream-to origin/main; git rebase -q --force-rebase origin/main
        git branch -q --track gone origin/main; git branch -qm gone renamed; git config pull.rebase true
        git remote add fork git@git.example.test:ann/app.git; git config branch.other.remote fork
        git worktree add -q trees/kept; git worktree add -q trees/gone; git worktree remove trees/gone
        echo '# a comment' >>.git/config; git config --local --list >../{project.path.name}/seen
    """)  # fmt: skip
    assert done.stderr == ""
    saved = project.outside("git config --local --list")
    assert sorted(saved.splitlines()) == sorted((project.path / "seen").read_text().splitlines())
    assert "branch.renamed.merge=refs/heads/main" in saved
    statuses = project.outside("git submodule status --recursive; git -C clone submodule status").splitlines()
    assert [line[0] for line in statuses] == [" "] * 3
    # Now the submodules and the work tree are protected, and still work.
    later = """git submodule -q update --init --recursive; git branch -qD renamed
        git -C trees/kept commit -q --allow-empty -m later
        cd vendor/a/library; git switch -qc fix --track origin/main"""
    assert inside(project, later).stderr == ""
    assert project.outside("git -C vendor/a/library config branch.fix.remote") == "origin\n"
    assert "renamed" not in project.outside("cat .git/config")


@pytest.mark.parametrize("submodules", ["new", "old"])
def test_nothing_that_the_command_wrote_takes_effect_outside(host, project, submodules):
    if submodules == "old":
        project.outside("git submodule -q update --init --recursive")
    module = ".git/modules/vendor/a/library"
    done = inside(project, f"""{PLANT}
        git submodule -q update --init --recursive; git clone -q ~/repo clone; git worktree add -q a/b/c/tree
        git clone -q ~/repo a/b/c/embedded; git add a/b/c/embedded 2>/dev/null
        git config -f .gitmodules submodule.embedded.path a/b/c/embedded
        git config -f .gitmodules submodule.embedded.url ~/repo
        git clone -q --separate-git-dir 'a/b/c/apart ' ~/repo apart
        for folder in {module} {module}/modules/inner clone/.git a/b/c/embedded/.git 'a/b/c/apart ' .git; do
            hook "$folder/hooks" 2>/dev/null || true; plant -f "$folder/config"
        done
        chmod 111 clone/.git/hooks
    """)  # fmt: skip
    assert f"not saved in {project.path}/.git/config: " in done.stderr
    assert f"moved the hook {project.path}/clone/.git/hooks/pre-commit to " in done.stderr
    assert "payload" not in project.outside(DAY_OUTSIDE)
    assert not (host.home / "ran").exists()
    assert project.outside("git config branch.main.remote; git remote") == "origin\norigin\n"
    assert "payload" in project.outside("cat clone/.git/untrusted-*/config")


def test_links_and_redirections_in_new_git_folders_lead_nowhere(host, project):
    inside(project, f"""{PLANT}
        git worktree add -q tree; mkdir -p a/b/c .git/modules/vendor/a
        for name in common module config; do
            git clone -q --bare ~/library a/b/c/$name; hook a/b/c/$name/hooks; plant -f a/b/c/$name/config
            git config -f a/b/c/$name/config core.bare false
        done
        git clone -q ~/repo clone; rm -r clone/.git/hooks
        ln -sf $PWD/a/b/c/config/config $PWD/a/b/c/config/hooks clone/.git
        git clone -q ~/repo elsewhere; git -C elsewhere config core.worktree ~/.ssh
        ln -s $PWD/a/b/c/module .git/modules/vendor/a/library
        long=$(printf %0200d 0); mkdir -p .git/modules/$(for _ in $(seq 30); do printf $long/; done)
        mkdir chain; ln -s 1 chain/.git; {host.quoted_python} -c "
import os
for number in range(2000): os.symlink(str(number + 1), f'chain/{{number}}')"
        echo $PWD/a/b/c/common >.git/worktrees/tree/commondir
    """)  # fmt: skip
    assert "payload" not in project.outside(f"set +e; {DAY_OUTSIDE} true")
    assert not (host.home / "ran").exists()
    assert project.outside("git -C elsewhere rev-parse --show-toplevel") == f"{project.path}/elsewhere\n"


def test_the_hooks_of_a_new_work_tree_stay_only_if_they_are_the_users(project):
    project.outside("""mkdir .githooks; echo 'exit 0' | tee .githooks/pre-commit >.githooks/pre-push
        git add .; git commit -qm hooks; git config core.hooksPath .githooks""")
    inside(project, "git worktree add -q a/b/c/tree; cp ~/payload a/b/c/tree/.githooks/pre-commit")
    assert project.outside("ls a/b/c/tree/.githooks | grep -v untrusted") == "pre-push\n"


def test_a_git_in_a_writable_folder_is_not_run_outside(host, project):
    project.outside("mkdir bin")
    script = "/usr/bin/git config user.name inside; cp ~/payload bin/git"
    command = host.dnsproxy("--write=.", "sh", "-ec", script)
    for _ in range(2):
        host.must("env", "-C", project.path, f"PATH={project.path}/bin:/usr/bin", *command)
    assert project.outside("git config user.name") == "inside\n"
    assert not (host.home / "ran").exists()


def test_changes_inside_and_outside_are_merged(host, project):
    script = """git config user.name inside; git config pull.ff false; echo
        while read; do echo $(git config pull.ff; git config user.name); done"""
    with host.started(script, f"--write={project.path}", "env", "-C", project.path) as process:
        project.outside("git config pull.ff only; git config alias.mine status")
        wait_for(lambda: ask(process, "") == "only inside", 30, "the change")
        assert process.communicate("", 60)[1] == ""
    assert project.outside("git config user.name; git config alias.mine") == "inside\nstatus\n"


def test_a_sandbox_inside_saves_through_the_outer_one(host, project):
    inner = shlex.join(host.dnsproxy("--write=.", "git", "config", "user.name", "nested"))
    assert inside(project, inner).stderr == ""
    assert project.outside("git config user.name") == "nested\n"


def test_a_broken_copy_changes_nothing_and_a_hidden_file_gets_none(project):
    before = project.outside("cat .git/config")
    done = inside(project, "git config user.name lost; echo '[' >>.git/config")
    assert "cannot save the changes of" in done.stderr
    assert inside(project, "grep -r origin .git/config* || true", "--write . --hide .git/config").stdout == ""
    assert project.outside("cat .git/config") == before


def test_the_end_names_stale_files_and_its_commands_mend_them(project):
    project.outside("""
        mkdir .husky; git config core.hooksPath .husky/_; echo old | tee .husky/pre-commit >.husky/pre-push
        git add .; git commit -qm hooks; git switch -qc other
        echo new | tee .husky/pre-commit .husky/commit-msg >ci/allow; rm .husky/pre-push
        git add .; git commit -qm other; git switch -q main
    """)
    done = project.inside(f"{OPTIONS} --allow-file ci/allow", "git switch -q other")
    assert project.outside("cat .husky/pre-commit ci/allow") == "old\nwww.example.test\n"
    files = ".husky/commit-msg .husky/pre-commit .husky/pre-push ci/allow"
    assert f"git could not update these protected files: {files}\n" in done.stderr
    project.outside("\n".join(line for line in done.stderr.splitlines() if line.startswith("  git -C")))
    assert project.outside("git status --short --branch") == "## other\n"


def paste(project, done):
    """Run the commands that the end of a run has printed."""
    commands = [line for line in done.stderr.splitlines() if line.startswith(("  git ", "  rm "))]
    assert commands, done.stderr
    project.outside("\n".join(commands))


HOOKS = """mkdir .husky; git config core.hooksPath .husky; echo old | tee file >.husky/pre-commit
    git add .; git commit -qm hooks; git push -q
    git switch -qc other; echo new | tee file added >.husky/pre-commit; git add .; git commit -qm other
"""


@pytest.mark.parametrize("hidden", [".env", "secrets"])
def test_the_advice_repairs_a_commit_of_a_hidden_file_and_keeps_its_content(project, hidden):
    project.outside("""mkdir secrets; echo old | tee .env >secrets/key; git add .; git commit -qm secrets
        echo mine | tee .env >secrets/key""")
    done = inside(
        project, f"echo work >ci/allow; git commit -qm work -- ci {hidden}", f"{OPTIONS} --hide {hidden}"
    )
    paste(project, done)
    assert (
        project.outside("cat .env secrets/key; git show HEAD:.env HEAD:secrets/key")
        == "mine\nmine\nold\nold\n"
    )


def test_the_advice_does_not_overwrite_the_users_own_changes(project):
    project.outside(f"{HOOKS} echo mine >.husky/pre-commit")
    done = project.inside(OPTIONS, "git switch -qf main")
    assert "merge them by hand: .husky/pre-commit" in done.stderr
    assert "restore" not in done.stderr


@shares_a_run(before=HOOKS, script="git switch -q main; echo work >file; git add -A; git commit -qm work")
def test_the_advice_repairs_a_commit_of_a_stale_hook(project, done):
    paste(project, done)
    assert project.outside("git show main:.husky/pre-commit main:file") == "old\nwork\n"


@pytest.mark.parametrize("pull", ["--ff-only", "--rebase", "--no-rebase"])
@shares_a_run(
    before=f"""{HOOKS} git push -q origin other:main; git switch -q main; git branch -qD other
        [ {{pull}} = --ff-only ] || git commit -q --allow-empty -m local""",
    script="git pull -q --no-edit {pull}",
)
def test_after_the_advice_a_pull_that_changes_a_hook_works_outside(project, done, pull):
    paste(project, done)
    project.outside(f"git pull -q --no-edit {pull}")
    assert project.outside("git status --short; cat .husky/pre-commit file") == "new\nnew\n"


@shares_a_run(
    before=f"{HOOKS} echo mine | tee file >.husky/pre-commit", script="git stash -q; git stash pop -q"
)
def test_the_advice_brings_back_a_stash_with_a_changed_hook(project, done):
    paste(project, done)
    assert project.outside("git stash list; cat .husky/pre-commit file") == "mine\nmine\n"


@shares_a_run(before="git clone -q ~/repo build/dep", script="rm -rf build")
def test_the_advice_finishes_the_removal_of_an_older_clone(project, done):
    assert "cannot save" not in done.stderr
    paste(project, done)
    project.outside("git clone -q ~/repo build/dep")


@pytest.mark.parametrize(
    "command", ["git submodule deinit {} vendor/a/library", "git switch {} --recurse-submodules plain"]
)
def test_the_removal_of_an_older_submodule_can_be_repeated_outside(project, command):
    project.outside("""git switch -qc plain; git rm -qr vendor .gitmodules; git commit -qm plain
        git switch -q main; git submodule -q update --init""")
    done = project.inside(OPTIONS, command.format(""))
    assert "outside the sandbox, with --force" in done.stderr
    project.outside(command.format("--force"))
    assert project.outside("git status --short; ls -A vendor/a/library || true") == ""


@pytest.mark.parametrize(
    "removal", ["rm -rf vendor", "git -C vendor/a/library read-tree --empty; rm -rf vendor"]
)
@shares_a_run(before="git submodule -q update --init", script="{removal}")
def test_the_advice_brings_back_the_files_of_an_older_submodule(project, done, removal):
    paste(project, done)
    assert project.outside("git status --short") == ""


@shares_a_run(
    before="git submodule -q update --init; cd vendor/a/library; echo mine >staged; git add staged",
    script="rm -rf vendor",
)
def test_the_advice_keeps_what_was_staged_in_an_older_submodule(project, done):
    paste(project, done)
    assert project.outside("cat vendor/a/library/staged") == "mine\n"


@shares_a_run(before="git clone -q ~/repo dep; echo mine >dep/notes", script="rm -rf dep/.git")
def test_the_advice_keeps_the_files_of_a_repository_that_has_lost_its_history(project, done):
    paste(project, done)
    assert project.outside("ls -A dep") == "hello\nnotes\n"


@shares_a_run(script="rm .git/HEAD")
def test_the_advice_does_not_remove_a_repository_that_still_has_its_history(project, done):
    assert done.returncode == 0, done.stderr
    assert "has lost its file HEAD" in done.stderr
    assert "rm -r" not in done.stderr


def test_the_name_of_a_branch_does_not_become_an_option(host, project):
    project.outside(f"{HOOKS} echo precious >~/precious")
    # Git allows a no-break space in a name.
    inside(project, r"""git switch -qc "$(printf 'a\302\240')--output=$HOME/precious"
        git commit -q --allow-empty -m ahead; git switch -q other""")  # fmt: skip
    assert (host.home / "precious").read_text() == "precious\n"


def test_a_submodule_that_has_left_the_index_gets_no_settings_of_a_work_tree(host, project):
    project.outside("git clone -q ~/repo a/b/c/old; git add a/b/c/old 2>/dev/null")
    inside(project, """git rm -qf --cached a/b/c/old; cd a/b/c/old
        git config extensions.worktreeConfig true
        git config --worktree core.fsmonitor ~/payload""")  # fmt: skip
    project.outside("git -C a/b/c/old status")
    assert not (host.home / "ran").exists()


@shares_a_run(
    before="git remote add fork git@git.example.test:ann/app.git", script="git remote rename fork upstream"
)
def test_the_advice_finishes_the_renaming_of_a_remote(project, done):
    assert done.returncode == 0, done.stderr
    paste(project, done)
    assert project.outside("git remote") == "origin\nupstream\n"


@shares_a_run(before="ln -sf /proc/1/root/file .gitmodules", script="true")
def test_a_link_into_a_closed_folder_does_not_stop_the_start(project, done):
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""


@shares_a_run(script="git sparse-checkout set ci")
def test_a_sparse_checkout_lasts(project, done):
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    assert project.outside("git sparse-checkout list") == "ci\n"


def test_a_new_clone_is_checked_at_any_depth_and_an_older_one_is_left_alone(project):
    project.outside("git clone -q ~/repo a/b/c/old; git -C a/b/c/old config alias.mine status")
    inside(project, """git clone -q ~/repo build/_deps/x/new; git -C build/_deps/x/new config alias.hi '!id'
        git -C a/b/c/old config user.name inside""")  # fmt: skip
    assert "alias" not in project.outside("git -C build/_deps/x/new config --list")
    assert project.outside("git -C a/b/c/old config alias.mine") == "status\n"


@shares_a_run(before="git worktree add -q tree", script="git worktree remove tree")
def test_the_end_tells_how_to_finish_the_removal_of_an_older_work_tree(project, done):
    assert "only partly removed" in done.stderr
    project.outside(done.stderr.splitlines()[-1])
    assert len(project.outside("git worktree list").splitlines()) == 1


def test_another_work_tree_in_the_configuration_brings_no_hooks(host, project):
    project.outside("git config --global core.hooksPath .githooks")
    try:
        inside(project, f"""{PLANT}
            git submodule -q update --init
            for folder in .git .git/modules/vendor/a/library; do
                top=$PWD/a/b/c/${{folder##*/}}-top; hook $top/.githooks
                echo "gitdir: $PWD/$folder" >$top/.git
                git config -f $folder/config core.worktree $top
            done
        """)  # fmt: skip
        project.outside("for top in . vendor/a/library; do git -C $top commit --allow-empty -m outside; done")
    finally:
        project.outside("git config --global --unset core.hooksPath")
    assert not (host.home / "ran").exists()


def test_git_is_guarded_in_a_project_below_a_hidden_folder(host, project):
    inside(project, """git config user.name inside; git init -q new; git -C new config alias.st '!id'
        git init -q --bare a/b/c/common; echo $PWD/a/b/c/common >.git/commondir""",
        f"--hide {host.home} --write .")  # fmt: skip
    assert not (project.path / ".git/commondir").exists()
    assert "alias" not in project.outside("git -C new config --list")
    assert project.outside("git config user.name") == "inside\n"


def test_the_work_tree_does_not_become_a_repository_of_its_own(host, project):
    inside(project, f"""{PLANT}
        cp -r .git/HEAD .git/objects .git/refs .; hook hooks
        printf '[core]\\nrepositoryformatversion = 0\\nbare = false\\nworktree = .\\n' >config
        plant -f config
        echo broken >.git/HEAD
    """)  # fmt: skip
    assert "payload" not in project.outside(f"set +e; {DAY_OUTSIDE} true")
    assert not (host.home / "ran").exists()


@pytest.mark.parametrize(
    "redirect",
    [
        "rm tree/.git; echo gitdir: /proc/self/cwd/a/b/c >tree/.git",
        "rm tree/.git; ln -s /proc/self/cwd/a/b/c tree/.git",
        "mkdir -p a/b; ln -s ../../.git a/b/c; echo /proc/self/cwd/a/b/c >.git/worktrees/tree/commondir",
        "ln -s /proc/self/cwd/a/b/c tree/tools",
    ],
    ids=["file", "link", "commondir", "hooks"],
)
def test_a_path_that_differs_for_each_process_leads_nowhere(host, project, redirect):
    project.outside("git config core.hooksPath tools/hooks")
    inside(project, f"""{PLANT}
        git worktree add -q tree; git clone -q --bare ~/repo tree/a/b/c; hook tree/a/b/c/hooks
        git config -f tree/a/b/c/config core.bare false; {redirect}
    """)  # fmt: skip
    project.outside("git -C tree commit -q --allow-empty -m outside || true")
    assert not (host.home / "ran").exists()


def test_a_submodule_keeps_its_work_tree(project):
    project.outside("git submodule -q update --init")
    module = ".git/modules/vendor/a/library"
    inside(project, f"""mkdir -p a/b/c; echo "gitdir: $PWD/{module}" >a/b/c/.git
        git config -f {module}/config core.worktree $PWD/a/b/c""")  # fmt: skip
    inside(project, "rm -r a/b/c; ln -s ~/.ssh a/b/c")
    top = project.outside("git -C vendor/a/library rev-parse --show-toplevel")
    assert top == f"{project.path}/vendor/a/library\n"


def test_new_repositories_are_checked_even_if_dnsproxy_is_killed(host, project):
    script = """cp ~/payload .; git submodule -q update --init
        git -C vendor/a/library config core.fsmonitor $PWD/payload; echo; read"""
    with host.started(script, f"--write={project.path}", "env", "-C", project.path) as process:
        os.killpg(process.pid, signal.SIGKILL)
        messages = process.stderr.read()
    project.outside("git status")
    assert not (host.home / "ran").exists()
    assert "core.fsmonitor" in messages
    assert "not saved" in messages
