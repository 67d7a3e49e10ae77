"""Installed from a git URL, the program needs nothing of the checkout."""

import shutil
import sys

from system.box import require, run
from system.systemd import TREE


def test_demo_exec_and_init_work(tmp_path):
    require("git")
    origin, venv = tmp_path / "origin", tmp_path / "venv"
    shutil.copytree(TREE / "dnsproxy", origin / "dnsproxy")
    for name in ".gitignore", "pyproject.toml", "README.md", "LICENSE":
        shutil.copy(TREE / name, origin)
    for command in "init", "add .", "-c user.name=test -c user.email=test@example.com commit -m test":
        run("git", *command.split(), cwd=origin)
    run(sys.executable, "-m", "venv", "--without-pip", venv)
    run(
        sys.executable,
        "-m",
        "pip",
        "--python",
        venv,
        "install",
        "--no-compile",
        f"git+file://{origin}",
        timeout=600,
    )
    shutil.rmtree(origin)

    def dnsproxy(*arguments, **options):
        # No box: it covers parts of /proc, which `exec` has to mount.
        offline = "unshare", "--net", "env", "--unset=PYTHONPATH", "--unset=PYTHONDONTWRITEBYTECODE"
        return run(*offline, venv / "bin/dnsproxy", *arguments, cwd=tmp_path, **options)

    assert "nft flush ruleset" in dnsproxy("demo").stdout
    done = dnsproxy(
        "exec", "--allow=good.test", "--", "sh", "-c", "getent hosts bad.test || exit 7", check=False
    )
    assert (done.returncode, "bad.test" in done.stderr) == (7, True), done.stderr
    dnsproxy("init", "dyndns", "--root=preview")
    assert (
        f"{venv}/bin/dnsproxy"
        in (tmp_path / "preview/etc/systemd/system/dnsproxy-dyndns.service").read_text()
    )
