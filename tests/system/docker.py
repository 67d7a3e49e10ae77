"""A real Docker engine in a box."""

import json
from functools import partial

from helpers.guides.guide_end import assert_ends_well
from system.box import require, wait_for


class Docker:
    """Starts dockerd with `settings` as its daemon.json. Call it like the command: `docker("ps", "-q")`."""

    def __init__(self, box, **settings):
        require("dockerd", "docker", "iptables")
        self.box = box
        box.write("/etc/docker/daemon.json", json.dumps(settings))
        self.start()

    def start(self):
        """Start the engine, also again after `box.stop("dockerd")`."""
        engine = self.box.start("dockerd", "dockerd")
        wait_for(lambda: engine.poll() is not None or self.box.succeeds("docker", "ps"), "dockerd")
        assert engine.poll() is None, self.box.log("dockerd")

    def __call__(self, *arguments, **options):
        return self.box.run("docker", *arguments, **options).stdout.strip()

    def load(self, *archives):
        for archive in archives:
            self("load", "--input", archive, timeout=600)

    def assert_ends_well(self, page, *mentioned):
        """Check the end of a guide that runs the daemon in the container `dnsproxy`."""
        dnsproxy = partial(self, "exec", "dnsproxy", "dnsproxy", check=False)
        assert_ends_well(page, dnsproxy, self.box.sh("docker logs dnsproxy 2>&1"), mentioned)


class Podman:
    """Starts Podman's API service on its usual socket. Call it like the command."""

    SOCKET = "/run/podman/podman.sock"
    SETTINGS = """
        [containers]
        default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
        [engine]
        runtime = "runc"
        cgroup_manager = "cgroupfs"
        events_logger = "file"
        [network]
        network_backend = "netavark"
    """

    def __init__(self, box):
        require("podman", "runc", "iptables", "/usr/lib/podman/netavark", "/usr/lib/podman/aardvark-dns")
        self.box = box
        box.write("/etc/containers/containers.conf", self.SETTINGS)
        box.sh("mkdir -p /run/podman; podman ps")
        box.start("podman", "podman", "system", "service", "--time=0", f"unix://{self.SOCKET}")
        wait_for(lambda: box.succeeds("test", "-S", self.SOCKET), "Podman's socket")

    def __call__(self, *arguments, **options):
        return self.box.run("podman", *arguments, **options).stdout.strip()
