"""`--write` and `--hide`, as an ordinary user."""

import json
import os
import shlex

import pytest
from helpers import needs
from helpers.sandbox.exec_host import COMMIT, Host, Project, ask

from dnsproxy.demo.lab import Lab, wait_for

pytestmark = pytest.mark.kernel


@pytest.fixture(scope="module")
def host():
    with Lab() as lab:
        yield Host.with_account(lab)


@pytest.fixture
def project(host, request):
    return Project(host, request.node.name)


def test_the_policy_and_what_git_would_run_cannot_be_changed(project):
    project.outside("""
        ln -s ci/allow link; mkdir -p .husky/_; git config core.hooksPath .husky/_; git init -q sub/repo
    """)
    attempts = [
        "echo other.test >>ci/allow", "rm ci/allow", "mv ci moved", "rm link", "ln ci/allow hard",
        "echo id >.git/hooks/pre-push", "touch .git/hooks/pre-commit", "mv .git moved",
        "touch .husky/pre-push",
        "rm .git/config", "mv .git/config.dnsproxy moved",
        "touch sub/repo/.git/hooks/pre-commit", "mv sub moved",
        "unshare -Urm mount -o remount,bind,rw .git/hooks", "unshare -Urm umount -l .git/hooks",
        "touch ci/new",
    ]  # fmt: skip
    assert project.succeeded("--write . --allow-file link", attempts) == ["touch ci/new"]
    done = project.inside("--write .", "echo ../evil >.git/commondir")
    assert "removed" in done.stderr
    assert not (project.path / ".git/commondir").exists()


def test_the_list_of_a_policy_cannot_be_changed(project):
    project.outside("""
        echo '{apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {name: p},
               spec: {endpointSelector: {}, allow: [{file: ci/allow}]}}' >policy.yaml
    """)
    attempts = ["echo other.test >>ci/allow", "rm ci/allow", "mv ci moved", "touch ci/new"]
    assert project.succeeded("--write . --policy policy.yaml", attempts) == ["touch ci/new"]


def test_hooks_are_protected_wherever_git_would_find_them(project):
    project.outside("""
        touch ci/hook ci/settings; ln -s ../../ci/hook .git/hooks/pre-commit
        git config include.path ../ci/settings; git config -f ci/settings core.hooksPath web/hooks
        for name in bare headless closed; do git init -q $name; done
        rm bare/.git/config headless/.git/HEAD; chmod 0 closed
    """)
    attempts = [
        "echo id >ci/hook", "echo >>ci/settings", "mkdir -p web/hooks && touch web/hooks/pre-push",
        "rm bare/.git/config", "touch headless/.git/hooks/pre-push", "chmod 700 closed", "touch web/new",
    ]  # fmt: skip
    assert project.succeeded("--write .", attempts) == ["touch web/new"]
    assert project.succeeded("--write web", attempts) == ["touch web/new"]


def test_files_that_are_replaced_outside_are_protected_again(host, project):
    project.outside("echo secret >ci/.env")
    path = project.path
    options = f"--write={path}", f"--allow-file={path}/ci/allow", f"--hide={path}/ci/.env"
    script = f"""cd {path}; echo
        while read; do
            echo $(cat ci/.env; find ci/allow .git/config -type f -writable; wc -l <ci/allow)
        done"""
    with host.started(script, *options) as process:

        def seen():
            process.stdin.write("\n")
            process.stdin.flush()
            return process.stdout.readline()

        project.outside("git config user.name test; sed -i '$a other.test' ci/allow ci/.env")
        wait_for(lambda: seen() == "2\n", 60, "the new files to be protected")


def test_a_hidden_file_cannot_be_moved_away_and_gets_no_copy(host, project):
    project.outside("touch ci/.env; echo 'Include secret' >~/.ssh/config")
    options = f"--write . --hide ci/.env --hide {host.home}/.ssh/config"
    try:
        assert not project.succeeded(options, ["mv ci moved", "grep -qr secret ~/.ssh/config /run"])
    finally:
        (host.home / ".ssh/config").unlink()


def test_a_writable_folder_in_run_stays(host, project):
    host.near.run("install", "-do", "4321", "/run/results")
    assert project.inside("--write /run/results", "echo kept >/run/results/file").returncode == 0
    assert project.outside("cat /run/results/file") == "kept\n"


def test_all_else_is_read_only_also_the_rest_of_the_project(host, project):
    host.near.run("sh", "-ec", "mkdir -p /etc/mine; chown 4321 /etc/mine")
    attempts = ["touch /etc/mine/new", "touch new", "touch .git/new", "touch ci/new"]
    assert project.succeeded("", attempts) == attempts
    assert project.succeeded("--write ci", attempts) == ["touch ci/new"]


def test_a_linked_work_tree_needs_its_repository(project):
    project.outside(f"git add .; {COMMIT} -m first; git worktree add -q ../linked")
    project.path, main = project.path.parent / "linked", project.path
    done = project.inside("--write .", f"{COMMIT} --allow-empty -m lost")
    assert done.returncode != 0
    assert f"--write {main}/.git" in done.stderr
    attempts = [f"{COMMIT} --allow-empty -m kept", "echo >.git", f"touch {main}/.git/hooks/new"]
    assert project.succeeded(f"--write . --write {main}/.git", attempts) == attempts[:1]


def test_a_cache_with_a_mount_in_it_gets_a_layer_too(host, project):
    disk = host.home / ".cache/media/disk"
    host.must("mkdir", "-p", disk)
    host.near.run("mount", "-n", "-t", "tmpfs", "-o", "mode=777", "disk", str(disk))
    try:
        attempts = ["touch ~/.cache/new ~/.cache/media/new"]
        assert project.succeeded("--write .", [*attempts, f"touch {disk}/new"]) == attempts
    finally:
        host.near.run("umount", "-n", str(disk))
    assert not list(host.home.glob(".cache/**/new"))
    project.outside("rm -r ~/.cache/media")


@pytest.mark.parametrize("option", ["--report", "--learn"])
def test_a_link_that_the_command_leaves_at_an_output_is_not_followed(host, project, option):
    project.outside("mkdir out; echo precious >../precious")
    done = project.inside(
        f"--write . {option} out/file", "ln -s ~/precious out/file; ln -s ~/precious out/.file.new"
    )
    assert done.returncode == 0, done.stderr
    written = (project.path / "out/file").read_text()
    assert json.loads(written)["exit-code"] == 0 if option == "--report" else "EgressPolicy" in written
    done = project.inside(f"--write . {option} out/precious", "rm -r out; ln -s ~ out")
    assert (done.returncode, "replaced its directory with a link" in done.stderr) == (125, True)
    assert (host.home / "precious").read_text() == "precious\n"


def test_a_pipe_that_an_earlier_command_left_at_an_output_does_not_lead_outside(host, project):
    project.outside("echo precious >../beyond; mkfifo report")
    with os.fdopen(os.open(project.path / "report", os.O_RDWR | os.O_NONBLOCK), "rb") as pipe:
        done = project.inside("--write . --report report", "ln -sf ~/beyond report")
        assert (host.home / "beyond").read_text() == "precious\n"
        assert json.loads(pipe.read())["exit-code"] == done.returncode == 0


@pytest.mark.parametrize(
    ("option", "descriptor", "redirection"),
    [
        ("--report /dev/stdout", 1, ">>"),
        ("--report /dev/stdout", 1, ">"),
        ("--report /dev/fd/3", 3, ">>"),
        ("--summary /dev/stdout", 1, ">"),
        ("--log /dev/stderr", 2, ">"),
    ],
)
def test_an_output_into_a_redirected_stream_overwrites_nothing(host, option, descriptor, redirection):
    run = shlex.join(host.dnsproxy(*option.split(), "getent", "hosts", "other.test"))
    job = f"echo before >&{descriptor}; {run}; echo after >&{descriptor}"
    log = host.must("sh", "-c", f"rm -f log; ({job}) {descriptor}{redirection}log; cat log")
    first, start_of_output, *_, last = log.splitlines()
    assert (first, last) == ("before", "after")
    assert start_of_output.startswith("#" if "--summary" in option else "{")
    assert "other.test" in log


@pytest.mark.parametrize("path", ["/dev/stdout", "fifo"])
def test_a_policy_is_not_learned_into_a_pipe(host, project, path):
    run = shlex.join(host.dnsproxy("--learn", path, "echo", "started"))
    said = project.outside(f"mkfifo fifo; (timeout -s KILL 20 {run} || echo $?) 2>&1 | cat")
    assert said == f"dnsproxy: {path}: is not a regular file: specify a file, not a pipe or device\n125\n"


def test_a_policy_is_learned_into_standard_output_if_that_is_a_file(host, project):
    run = shlex.join(host.dnsproxy("--learn", "/dev/stdout", "bash", "-c", ": </dev/tcp/other.test/7000"))
    assert "other.test" in project.outside(f"{run} >learned; cat learned")


@pytest.fixture
def dotfiles(project):
    """A repository with the user's configuration of ssh, to which ~/.ssh/config is a link."""
    needs.programs("ssh")
    project.outside(f"mkdir ssh; echo 'ControlPath ~/master' >ssh/config; git add .; {COMMIT} -m first")
    project.outside("mv ~/.ssh ~/.ssh.saved; mkdir ~/.ssh; ln -sr ssh/config ~/.ssh")
    yield project
    project.outside("rm -r ~/.ssh; mv ~/.ssh.saved ~/.ssh")


@pytest.mark.parametrize("options", ["", "--write ."])
def test_the_copy_of_a_linked_ssh_configuration_stays_out_of_its_repository(dotfiles, options):
    done = dotfiles.inside(options, f"ssh -TG other.test; echo '# mine' >>ssh/config; {COMMIT} -am second")
    assert "controlpath /run/user/" in done.stdout
    assert not done.stderr
    assert dotfiles.outside("git show HEAD:ssh/config; git status -s") == "ControlPath ~/master\n# mine\n"


@pytest.mark.parametrize("writing", ["", "--write ."])
def test_hidden_paths_are_empty(host, project, writing):
    project.outside("echo secret >.env")
    options = f"{writing} --hide .env --hide {host.home}/.ssh --hide none"
    done = project.inside(options, "cat .env; ls ~/.ssh; unshare -Urm umount .env 2>/dev/null; cat .env")
    assert done.stdout == "known_hosts\n"
    assert done.stderr == "dnsproxy: note: --hide none has no effect: it does not exist\n"


def test_the_home_folder_can_be_hidden_around_the_project(host, project):
    done = project.inside(f"--hide {host.home}", "echo ran")
    assert (done.returncode, done.stdout, "Add --write ." in done.stderr) == (125, "", True)
    done = project.inside(f"--hide {host.home} --write .", "ls -I 'tmux-*' -I go ~; touch kept")
    assert done.stdout == f"{project.path.name}\n", done.stderr
    assert (project.path / "kept").exists()


def test_a_kernel_that_cannot_protect_files_runs_nothing(host):
    too_old = "import dnsproxy.linux.mounts as m, dnsproxy.cli; m._MOUNT_SETATTR = 9999; dnsproxy.cli.main()"
    done = host.run(host.python, "-c", too_old, "exec", "--write", ".", "echo", "ran")
    assert (done.returncode, done.stdout, "needs Linux 5.12" in done.stderr) == (125, "", True)


def discarded(done):
    """Return the rows of the list at the end of a run."""
    rows = done.stderr.partition("thrown away:\n")[2].partition("dnsproxy: ")[0]
    return [" ".join(row.split()) for row in rows.splitlines()]


@pytest.mark.parametrize("flag", ["", "--strict-write"])
def test_saving_to_the_home_folder_fails_until_write_names_the_place(host, project, flag):
    project.outside("mkdir -p ~/.config/tool")
    save = "echo token >~/.config/tool/login"
    done = project.inside(f"--write . {flag}", save)
    assert done.returncode != 0
    error, advice = done.stderr.splitlines()
    assert error.endswith(f"{host.home}/.config/tool/login: Read-only file system")
    assert advice.endswith("create its directory and name that with --write")
    done = project.inside(f"--write . {flag} --write {host.home}/.config/tool", save)
    assert (done.returncode, done.stderr) == (0, "")
    assert project.outside("cat ~/.config/tool/login; rm -r ~/.config") == "token\n"


@pytest.mark.parametrize(("script", "has_advice"), [("exit 1", True), ("nosuch", False), ("exit 130", False)])
def test_write_is_advised_only_after_a_failure_that_it_could_cure(project, script, has_advice):
    assert ("--write" in project.inside("--write .", script).stderr) == has_advice


def test_the_end_lists_what_is_lost_beside_a_cache_and_its_advice_keeps_it(host, project):
    folder = f"{host.home}/.cargo/bin"
    project.outside(f"mkdir -p {folder}; touch {folder}/old")
    script = f"""set -e
        echo new >{folder}/tool; rm {folder}/old
        mkdir -p ~/.cargo/registry; touch ~/.cargo/registry/file {project.in_tmp("leftover")}
    """
    lost = project.inside("--write .", f"{script} touch {folder}/\"$(printf '\\033')\"")
    assert [row for row in discarded(lost) if "x1b" not in row] == [
        f"deleted {folder}/old --write {folder}",
        f"new file {folder}/tool --write {folder}",
    ]
    assert ("x1b" in lost.stderr, "\x1b" in lost.stderr) == (True, False)
    kept = project.inside(f"--write . --write {folder}", script)
    assert (kept.returncode, kept.stderr) == (0, "")
    assert project.outside(f"cat {folder}/tool; rm -r ~/.cargo") == "new\n"


def test_a_repository_in_tmp_and_a_file_in_a_hidden_folder_are_listed_too(host, project):
    clone = project.in_tmp("clone")
    done = project.inside("--write .", f"git init -q {clone}")
    assert discarded(done) == [f"new directory {clone} create it first, and add --write {clone}"]
    done = project.inside(f"--hide {host.home}/.ssh", "touch ~/.ssh/key")
    assert discarded(done) == [f"new file {host.home}/.ssh/key (in --hide {host.home}/.ssh)"]


@pytest.mark.parametrize("hidden", ["/.ssh", ""])
def test_only_caches_and_temporary_files_can_be_written(host, project, hidden):
    project.outside("mkdir -p ~/.npm")
    failing = ["mkdir ../feature", "echo >>~/.profile", "mkdir -p ~/.ssh && touch ~/.ssh/key"]
    working = ["touch kept", "mkdir ~/.cache/pip", "touch ~/.npm/file", "mktemp -p /tmp"]
    options = f"--write . --hide {host.home}{hidden}"
    assert project.succeeded(options, failing + working) == working
    assert project.outside("find ~/.cache ~/.npm -mindepth 1") == ""


def test_rbenv_makes_and_runs_a_new_shim_and_those_outside_stay(project):
    """After each installation, rbenv writes all its shims again. So does pyenv, which Debian 12 lacks."""
    needs.programs("rbenv")
    project.outside("""
        mkdir -p ~/.rbenv/versions/3/bin; cd ~/.rbenv/versions/3/bin
        printf '#!/bin/sh\\necho ran' >tool; chmod +x tool
        rbenv rehash; cp tool later
    """)
    done = project.inside("--write .", "rbenv rehash && RBENV_VERSION=3 ~/.rbenv/shims/later")
    assert (done.returncode, done.stdout, done.stderr) == (0, "ran\n", "")
    assert project.outside("ls -A ~/.rbenv/shims; rm -r ~/.rbenv") == "tool\n"


@pytest.mark.parametrize(
    ("variable", "shims"),
    [
        ("", ".pyenv/shims"),
        ("", ".asdf/shims"),
        ("ASDF_DATA_DIR=$HOME/data", "data/shims"),
        ("PATH=$HOME/other/shims:$PATH", "other/shims"),
    ],
)
def test_a_version_manager_can_write_its_shims_and_nothing_else(host, project, variable, shims):
    project.outside(f"mkdir -p ~/{shims}; touch ~/{shims}/old")
    script = f"rm ~/{shims}/old && touch ~/{shims}/new && ! touch ~/{shims}/../version 2>/dev/null"
    command = shlex.join(map(str, host.dnsproxy("--write", ".", "sh", "-c", script)))
    assert project.outside(f"{variable} {command} 2>&1; ls ~/{shims}; rm -r ~/{shims}") == "old\n"


def test_a_login_that_is_renewed_outside_is_seen_inside(host, project):
    project.outside("mkdir -p ~/.cache; echo old | tee ~/.cache/login >~/.login")
    script = "cat ~/.login; while read; do echo $(cat ~/.cache/login ~/.login); done"
    with host.started(script, f"--write={project.path}", "env", "-C", project.path) as process:
        assert ask(process, "") == "old old"
        project.outside("sed -i s/old/new/ ~/.cache/login ~/.login")
        wait_for(lambda: ask(process, "") == "new new", 30, "the new login")
    project.outside("rm ~/.cache/login")


def test_the_start_names_the_folder_of_a_single_file(host, project):
    done = project.inside("--write ci/allow", "true")
    assert done.stderr.endswith(f"if programs save it so, use --write {project.path}/ci\n")
    assert project.inside("--write ci --write ci/allow", "true").stderr == ""


def test_a_hidden_ssh_folder_keeps_only_its_public_files(host, project):
    project.outside("""cd ~/.ssh; touch allowed_signers work.pub work
        echo '-----BEGIN OPENSSH PRIVATE KEY-----' >misnamed.pub""")
    done = project.inside(f"--hide {host.home}/.ssh", "ls ~/.ssh")
    project.outside("cd ~/.ssh; rm allowed_signers work* misnamed.pub")
    assert done.stdout.split() == ["allowed_signers", "known_hosts", "work.pub"]


def test_a_file_of_options_counts_and_is_protected(host, project):
    (project.path / "ci/options").write_text("""
        # Files
        --write . --strict-write   # it's a comment
        --hide=~/repo --hide 'ci/a b#c'
        --allow $SITE:7000 --report ci/first.json
    """)
    project.outside("echo secret >'ci/a b#c'; cp ci/options copy; mv copy ci/options")
    script = f"""{host.quoted_python} ~/exec_peers.py 'tcp www.example.test 7000'; ls ~/repo; cat ci/a*c
        for file in ci/options ~/new new; do touch $file 2>/dev/null && echo $file; done"""
    command = host.dnsproxy("--report=ci/second.json", "--options-file=ci/options", "sh", "-c", script)
    assert host.must("env", "-C", project.path, "SITE=www.example.test", *command) == "hello\nnew\n"
    assert project.outside("ls ci/*.json") == "ci/second.json\n"
