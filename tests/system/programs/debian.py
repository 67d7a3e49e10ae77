"""One Debian image with all clients and servers of the suite, as a machine and as a plain root folder."""

import shutil

from system.box import require
from system.cache import debian
from system.systemd import PACKAGES, Machine

PROGRAM_PACKAGES = (
    "curl", "ca-certificates", "unbound", "nginx-light", "chrony", "openjdk-17-jdk-headless", "postgresql",
    "pgbouncer", "postfix", "haproxy", "rsyslog",
)  # fmt: skip


class MachineWithPrograms(Machine):
    packages = (*PACKAGES, *PROGRAM_PACKAGES)


class Chroot:
    """The image without systemd, in a folder of a box. Its programs cannot set the clock.

    They use the network namespace `namespace`, or else that of the box.
    """

    def __init__(self, box, name, namespace=None):
        self._box, self._name = box, name
        self.root = root = f"/run/{name}/root"
        image = debian(MachineWithPrograms.release, *MachineWithPrograms.packages)
        layers = f"lowerdir={image},upperdir=/run/{name}/changes,workdir=/run/{name}/work"
        box.sh(f"""
            mkdir -p /run/{name}/{{root,changes,work}}
            mount -t overlay overlay -o {layers} {root}
            mount --rbind /proc {root}/proc; mount --rbind /dev {root}/dev
            cp {busybox()} {root}/usr/local/bin
        """)
        network = ("nsenter", f"--net=/run/netns/{namespace}") if namespace else ()
        self._enter = (*network, "setpriv", "--bounding-set=-sys_time", "chroot", root)

    def write(self, path, text):
        self._box.write(self.root + path, text)

    def program(self, *command):
        return self._box.run(*self._enter, *command, check=False)

    def sh(self, script):
        return self._box.run(*self._enter, "bash", "-euc", script).stdout

    def start(self, name, command):
        """Start a server. Its output is in the box's log of the name `CHROOT-NAME`."""
        self._box.start(f"{self._name}-{name}", *self._enter, "bash", "-c", f"exec {command}")

    def log(self, name):
        return self._box.log(f"{self._name}-{name}")


def busybox():
    require("busybox")
    return shutil.which("busybox")
