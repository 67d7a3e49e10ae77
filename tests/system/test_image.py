"""The image, built from the Dockerfile and started under a real Docker as docs/install.md says."""

import json
import re
import sys

import pytest
from releases.scenario import unpack
from system import internet
from system.box import Box, wait_for
from system.docker import Docker
from system.image import BUSYBOX, IMAGE, RUN, TREE, busybox_image, project_image

SETTINGS = f"""
listen: ["172.17.0.1:53"]
policy: {{private: [{internet.SERVERS}]}}
firewall: {{inside: [docker0]}}
"""
POLICY = """
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: apps}, spec: {addresses: [172.17.0.2]}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: apps}
spec: {endpointSelector: {}, allow: ["good.example:80"]}
"""


@pytest.fixture(scope="module")
def docker(tmp_path_factory):
    archives = project_image(), busybox_image()
    with Box(tmp_path_factory.mktemp("host")) as box:
        internet.connect(box)
        docker = Docker(box, bip="172.17.0.1/16")
        docker.load(*archives)
        docker("run", "--detach", "--name", "app", BUSYBOX)
        assert fetch(docker, internet.BAD) == "ok"
        box.write("/etc/dnsproxy/dnsproxy.yaml", SETTINGS)
        box.write("/etc/dnsproxy/policies.d/apps.yaml", POLICY)
        start(docker)
        yield docker


def start(docker):
    docker.box.sh(RUN)

    def ready():
        log = docker.box.sh("docker logs dnsproxy 2>&1")
        assert docker("inspect", "--format", "{{.RestartCount}}", "dnsproxy") == "0", log
        return '"ready"' in log

    wait_for(ready, "the proxy")


def fetch(docker, host):
    return docker("exec", "app", "sh", "-c", f"wget -qO- http://{host} 2>&1", check=False)


def test_an_allowed_name_passes_and_all_else_is_refused(docker):
    assert "refused" in fetch(docker, internet.GOOD)
    assert fetch(docker, "good.example") == "ok"
    assert "bad address" in fetch(docker, "bad.example")
    assert "refused" in fetch(docker, internet.BAD)
    assert json.loads(docker("exec", "dnsproxy", "dnsproxy", "status", "-o", "json"))["state"] == "enforcing"
    docker.assert_ends_well("install.md")


def test_the_page_is_served(docker):
    link = re.search(r"http://\S+", docker("exec", "dnsproxy", "dnsproxy", "ui"))[0]
    assert "<title>dnsproxy" in docker.box.run("curl", "-fsSL", "--cookie", "", link).stdout


def test_doctor_finds_nothing_missing(docker):
    assert not re.search("not installed|unconfined", docker("exec", "dnsproxy", "dnsproxy", "doctor"))


def test_every_file_of_the_package_is_in_the_image(docker):
    listing = "cd /opt/dnsproxy/lib/*/site-packages && find dnsproxy -type f ! -name '*.pyc'"
    files = [path for path in (TREE / "dnsproxy").rglob("*.*") if "__pycache__" not in path.parts]
    installed = docker("exec", "dnsproxy", "sh", "-c", listing).split()
    assert set(installed) == {str(path.relative_to(TREE)) for path in files}


def test_only_the_proxy_can_change_the_firewall_and_it_is_not_root(docker):
    assert docker("image", "inspect", "--format", "{{.Config.User}}", IMAGE) == "999:999"
    assert "CapEff:\t0000000000001400" in docker("exec", "dnsproxy", "cat", "/proc/1/status")
    assert "not permitted" in docker("exec", "dnsproxy", "sh", "-c", "nft list tables 2>&1", check=False)


def test_the_health_check_needs_no_listener_on_loopback_and_fails_without_a_daemon(docker):
    status = ("inspect", "--format", "{{.State.Health.Status}}", "dnsproxy")
    wait_for(lambda: docker(*status) == "healthy", "the health check")
    _, *check = json.loads(docker("image", "inspect", "--format", "{{json .Config.Healthcheck.Test}}", IMAGE))
    alone = docker.box.run("docker", "run", "--rm", "--entrypoint=", IMAGE, *check, check=False)
    assert alone.returncode == 1
    assert "no daemon is listening" in alone.stderr


def test_a_new_container_has_the_state_of_the_old_one(docker):
    assert fetch(docker, "good.example") == "ok"
    docker.box.sh("docker stop -t 60 dnsproxy; docker rm dnsproxy; nft delete table inet dnsproxy")
    start(docker)
    assert fetch(docker, internet.GOOD) == "ok"
    assert "refused" in fetch(docker, internet.BAD)


def test_the_python_of_the_image_and_that_of_the_tests_read_each_others_state(docker, tmp_path):
    script = (
        "import pathlib, sys; from dnsproxy.state.store import Store;"
        "store = Store(pathlib.Path(sys.argv[1]));"
        "store.remember('key', b'value'); print(store.load()); store.close()"
    )
    here = (sys.executable,)
    image = (
        "docker",
        "run",
        "--rm",
        "--user=0",
        f"--volume={tmp_path}:{tmp_path}",
        "--entrypoint=python",
        IMAGE,
    )
    for name, pythons in {"up": (here, image), "down": (image, here)}.items():
        unpack("6870a67", tmp_path / name)  # of version 1, so the first Python writes every row
        written, read = (docker.box.run(*python, "-c", script, tmp_path / name).stdout for python in pythons)
        assert "www" in written
        assert read == written
