"""A real Docker engine in a box."""

import json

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
