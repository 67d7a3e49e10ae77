import sys
from pathlib import Path

import pytest
from helpers.sandbox.exec_host import Host
from system.box import require, run

from dnsproxy.demo.lab import Lab

ROOT = Path(__file__).parents[3]
SSH_SERVER = "mkdir /run/sshd; echo 'Compression no' >/etc/ssh/ssh_config.d/of-root.conf"
SSH_KEYS = """
    for key in host .ssh/id_ed25519; do ssh-keygen -qt ed25519 -N '' -f $key; done
    cp .ssh/id_ed25519.pub .ssh/authorized_keys; echo "* $(cat host.pub)" >.ssh/known_hosts
"""


@pytest.fixture(scope="package")
def host():
    require("sshd", "ssh", "git", "curl", "redis-server", "dnsmasq", "setpriv", "bwrap")
    with Lab() as lab:
        python, wheels = lab.directory / "venv/bin/python", lab.directory / "wheels"
        run(sys.executable, "-m", "venv", python.parents[1])
        run(python, "-m", "pip", "wheel", "--no-deps", "-w", wheels, ROOT, timeout=600)
        run(python, "-m", "pip", "install", *wheels.iterdir(), "uv", timeout=600)
        host = Host.with_account(lab, python)
        wheels.rename(host.home / "wheels")
        for namespace in host.near, host.far:
            namespace.run("sh", "-ec", SSH_SERVER)
        host.must("sh", "-ec", SSH_KEYS)
        host.serve(host.far, "listening", "/usr/sbin/sshd", "-Def/dev/null", f"-h{host.home}/host")
        host.serve(host.far, "Ready", "redis-server", "--protected-mode", "no", "--save", "")
        yield host
