"""A host with a container engine, a small internet, and the daemon with `docker` in its settings."""

import json
import sys
from pathlib import Path

from system import internet
from system.box import wait_for
from system.docker import Docker, Podman
from system.image import BUSYBOX, busybox_image

from dnsproxy.errors import FAILURES

FILTER = "/run/filter.sock"
# `firewall.host` tells the daemon from other programs by this.
OWN_CGROUP = "own=$(findmnt -nft cgroup2 -o TARGET)/dnsproxy; mkdir -p $own; echo 0 >$own/cgroup.procs"


class Host:
    """`kind` is docker or podman. With `filtered`, the daemon reaches the engine through engine_proxy.py.

    `engine` goes into Docker's daemon.json, `settings` into the daemon's, and `policies` into a file.
    """

    def __init__(self, box, kind, *, filtered=True, engine=None, settings=None, policies=""):
        self.box, self.kind = box, kind
        internet.connect(box)
        engine = {"live-restore": True} | (engine or {})
        self.engine = Docker(box, **engine) if kind == "docker" else Podman(box)
        self.engine("load", "--input", busybox_image())
        self.settings = {
            "docker": {"host": f"unix://{FILTER}"} if filtered else {},
            "listen": ["127.0.0.1:5300"],
            "upstream": {"servers": [internet.DNS]},
            "policy": {"private": [internet.SERVERS]},
        } | (settings or {})
        box.write("/etc/dnsproxy/dnsproxy.yaml", json.dumps(self.settings))
        box.sh("mkdir -p /etc/dnsproxy/policies.d /run/dnsproxy")
        if policies:
            box.write("/etc/dnsproxy/policies.d/test.yaml", policies)
        if filtered:
            self.start_filter()
        self.start_daemon()

    def start_filter(self):
        engine = "/run/docker.sock" if self.kind == "docker" else Podman.SOCKET
        self.box.start("filter", sys.executable, Path(__file__).with_name("engine_proxy.py"), FILTER, engine)

    def start_daemon(self):
        daemon = self.box.start("dnsproxy", "sh", "-ec", f"{OWN_CGROUP}; exec dnsproxy run")
        wait_for(lambda: daemon.poll() is not None or '"ready"' in self.box.log("dnsproxy"), "the daemon", 60)
        assert daemon.poll() is None, self.box.log("dnsproxy")

    def status(self):
        return json.loads(self.box.sh("curl -s --unix-socket /run/dnsproxy/admin.sock localhost/v1/status"))

    def problems(self):
        """Return the messages of the findings that are errors, or worse."""
        return [each["message"] for each in self.status()["findings"] if each["severity"] in FAILURES]

    def reports(self, text):
        """Wait until the status has a text."""
        wait_for(lambda: text in json.dumps(self.status()), f"{text!r} in the status", 30)

    def dnsproxy(self, *arguments):
        """Return the output of a command, on one line."""
        done = self.box.run("dnsproxy", *arguments, check=False)
        return " ".join((done.stdout + done.stderr).split())

    def run(self, script, *options, image=BUSYBOX):
        return self.engine("run", *options, image, "sh", "-c", script)

    def serve(self, name, *options):
        """Start a container that says `ok` on port 80."""
        self.run("exec httpd -f -h /www", "--detach", f"--name={name}", "--stop-signal=KILL", *options)

    def fetch(self, name, *hosts):
        return self.engine("exec", name, "sh", "-c", fetch(*hosts)).split()


def fetch(*hosts):
    """Return a script that prints a word for each web server: ok, refused, denied (its name) or the error."""
    words = "*refused*) echo refused;; *'bad address'*) echo denied;; ok) echo ok;; *) echo failed:$out"
    return "; ".join(
        f"out=$(timeout 30 wget -qO- http://{host} 2>&1); case $out in {words}; esac" for host in hosts
    )
