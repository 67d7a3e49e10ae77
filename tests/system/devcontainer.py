"""A developer's machine in a box: the Docker and Compose of a Debian release, and the dev container CLI."""

from system import internet
from system.box import require, run, wait_for
from system.cache import UNSTABLE, cached, debian
from system.docker import Docker
from system.image import BUSYBOX, TREE, busybox_image, project_image

CLI = "@devcontainers/cli@0.93.0"
NODE = "nodejs=24"  # Debian's is too old for the CLI.

DOCKER_20, DOCKER_26, NEWEST_DOCKER = "bookworm", "trixie", UNSTABLE
PACKAGES = {
    DOCKER_20: ("docker.io", "iptables"),  # Its Compose is too old, so `docker-compose` is conda-forge's.
    DOCKER_26: ("docker.io", "docker-cli", "docker-compose", "iptables"),
    NEWEST_DOCKER: ("docker.io", "docker-cli", "docker-compose", "iptables"),
}

# These public addresses are local to the box, which has no way out.
SITES = {"example.com": ("20.0.0.1", "2606:2800:1::1"), "example.org": ("20.0.0.2", "2606:2800:1::2")}
HOST6, DNS6 = "2606:2800:1::ff", "2606:2800:1::53"


def devcontainer_cli():
    """Return a folder with the programs `devcontainer` and `node`."""
    require("micromamba")

    def make(folder):
        prefix = folder / "node"
        run("micromamba", "create", "--yes", "--prefix", prefix, "--channel=conda-forge", NODE, timeout=600)
        install = f'PATH="$0/bin:$PATH" npm install --global --prefix "$0" {CLI}'
        run("sh", "-c", install, prefix, timeout=600)

    return cached("devcontainer", (CLI, NODE), make) / "node" / "bin"


def start_machine(box, release, **settings):
    """Return the engine of a machine with an internet, our image, and a clone in ~/clone."""
    root = debian(release, *PACKAGES[release])
    images = project_image(), busybox_image()
    _connect(box)
    box.sh(f"mkdir ~/clone; cp -r {TREE}/config ~/clone")
    # From here on, the programs of the box are those of that release.
    box.sh(f"mount --bind -o ro {root}/usr /usr")
    docker = Docker(box, **settings)
    docker.load(*images)
    # The CLI reads these two files, which every real image has.
    files = "echo root:x:0:0::/root:/bin/sh >/etc/passwd; echo ID=busybox >/etc/os-release"
    docker("run", "--name=base", "--network=none", BUSYBOX, "sh", "-c", files)
    docker("commit", "base", "busybox")
    return docker


def _connect(box):
    """Give the box an internet with IPv6 and the SITES. `box.log("dns")` has the queries that arrive."""
    internet.connect(box)
    box.stop("internet-dns")
    box.sh(f"""
        ip address add {HOST6}/64 dev uplink nodad
        ip -n internet address add {DNS6}/64 dev eth0 nodad
        ip -n internet route add default via {HOST6}
    """)
    zone = ["--local=/#/"]
    for name, (address4, address6) in SITES.items():
        box.sh(f"ip -n internet address add {address4} dev eth0")
        box.sh(f"ip -n internet address add {address6} dev eth0 nodad")
        zone.append(f"--host-record={name},{address4},{address6},30")
    box.start("dns", "ip", "netns", "exec", "internet", "dnsmasq", "-dqRh", "--conf-file=/dev/null", *zone)
    wait_for(lambda: box.succeeds("busybox", "wget", "-qO-", "http://example.com"), "the internet")
