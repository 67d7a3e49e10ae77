"""Real programs under `--write`. tests/e2e/test_exec_files.py has the guards."""

import os
import shlex
from pathlib import Path

import pytest
from helpers.sandbox.exec_host import COMMIT, Project
from system.box import require, run

ALL = "--allow=*.example.test"
PACKAGES = f"""
    mkdir -p crate/src package/package; cd crate; git init -q
    printf '[package]\\nname = "greeting"\\nversion = "1.0.0"\\n' >Cargo.toml
    echo 'pub const TEXT: &str = "cargo";' >src/lib.rs; git add .; {COMMIT} -m first
    cd ../package; echo '{{"name": "greeting", "version": "1.0.0"}}' >package/package.json
    echo 'console.log("npm")' >package/index.js; tar czf ../greeting.tgz package
"""


@pytest.fixture
def project(host, request):
    return Project(host, request.node.name)


def snapshot(folders, without):
    """Return the size and the time of change of all files, apart from one folder and the servers' logs."""
    files = {}
    for folder in folders:
        for parent, subfolders, names in os.walk(folder):
            subfolders[:] = [name for name in subfolders if Path(parent, name) != without]
            for path in (Path(parent, name) for name in (*subfolders, *names)):
                files[path] = path.lstat().st_size, path.lstat().st_ctime_ns
    return files


def test_package_managers_and_git_work_and_nothing_outside_changes(host, project):
    require("npm", "cargo")
    run(*host.enter("sh", "-ec", PACKAGES))
    venv = Path(host.python).parent
    wheels = "--no-deps --no-index -f https://www.example.test/wheels/ dnsproxy"
    job = f"""set -e
        export SSL_CERT_FILE=~/ca.pem CARGO_NET_GIT_FETCH_WITH_CLI=true
        {host.quoted_python} -m pip -q install --cert ~/ca.pem --target by-pip {wheels}
        {venv}/uv -q pip install --python {host.quoted_python} --target by-uv {wheels}
        ls by-pip/dnsproxy/__init__.py by-uv/dnsproxy/__init__.py
        echo '{{}}' >package.json
        export npm_config_update_notifier=false
        export npm_config_loglevel=error npm_config_fetch_retries=0 npm_config_cafile=$HOME/ca.pem
        npm install --no-audit --no-update-notifier https://www.example.test/greeting.tgz
        node -e 'require("greeting")'
        USER=user cargo init -q --name app --vcs none
        echo 'greeting = {{ git = "ssh://git.example.test{host.home}/crate" }}' >>Cargo.toml
        echo 'fn main() {{ println!("{{}}", greeting::TEXT); }}' >src/main.rs
        cargo run -q --config 'registries.crates-io.protocol="git"'
        git add src; {COMMIT} -m sandboxed
        test -d ~/.npm -a -d ~/.cargo/git -a -d ~/.cache/uv
        touch {project.in_tmp("new")} /dev/shm/new
    """
    # The first run creates the empty caches.
    assert project.inside("--write .", "true").returncode == 0
    before = snapshot([host.home, venv.parent], project.path)
    assert not project.succeeded("--write .", ["echo changed >>~/ca.pem", "rm -r ~/repo"])
    done = project.inside(f"{ALL} --write .", job)
    assert "thrown away" not in done.stderr
    assert {"npm", "cargo"} <= set(done.stdout.splitlines()), done.stderr
    assert done.returncode == 0, done.stderr
    assert snapshot([host.home, venv.parent], project.path) == before
    assert not Path(project.in_tmp("new")).exists()
    assert "sandboxed" in project.outside("git log --oneline")


def test_shared_sockets_and_other_sandboxes_work_under_write(host, project):
    sockets = f"'unix {host.home}/shared-agent' 'unix {host.home}/closed-agent'"
    probe = f"{host.quoted_python} ~/exec_peers.py {sockets}"
    nested = shlex.join(
        host.dnsproxy("--write", "ci", "sh", "-c", "touch ci/nested; touch new || echo nested")
    )
    with host.listen(f"{host.home}/shared-agent"), host.listen(f"{host.home}/closed-agent"):
        script = f"{probe}; bwrap --ro-bind / / --dev /dev --proc /proc --unshare-pid echo bwrap; {nested}"
        done = project.inside(f"--write . --socket {host.home}/shared-agent", script)
    assert done.stdout.split() == ["connected", "ConnectionRefusedError", "bwrap", "nested"], done.stderr
    assert (project.path / "ci/nested").exists()
