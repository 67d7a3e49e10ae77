"""sets.md and containers.md on Debian unstable, which users will have next: the release part `newest`."""

import re

import pytest
from helpers.guides.sets_guide import RESTRICT, blocks
from system.box import wait_for
from system.cache import UNSTABLE
from system.sets_host import GATEWAY, LISTED, MATCHED, OTHER, RESOLVER_FILES, SITES, USUAL, DockerHost

pytestmark = pytest.mark.release

# These public addresses are local to the box, which has no way out.
GATEWAY6, WAN6, SITE6 = "2606:2800:1::53", "2606:2800:1::2", "2606:2800:1::80"


class NewestHost(DockerHost):
    release = UNSTABLE


@pytest.fixture
def host(box, capsys):
    host = NewestHost(box)
    versions = host.sh("dpkg-query --show systemd python3 nftables docker.io podman")
    with capsys.disabled():
        print(f"\nDebian unstable has {' '.join(versions.split())}")
    return host


def test_the_guide_for_sets(host):
    before = host.sh(RESOLVER_FILES)
    # `--now` would not restart Docker, so that gets its setting first, as containers.md shows it.
    host.write("/etc/docker/daemon.json", f'{{"dns": ["{GATEWAY}"]}}')
    host.sh("systemctl restart docker")
    host.start()
    host.step("4. List the names")
    host.save_policy("names", blocks(RESTRICT, "yaml")[0])
    host.step("Load the file of rules")
    host.assert_restricted(LISTED, MATCHED, USUAL)
    host.assert_ends_well("sets.md")
    host.sh("systemctl enable nftables")
    host.reboot()
    host.assert_restricted(LISTED, MATCHED, USUAL)
    host.undo()
    assert host.sh(RESOLVER_FILES) == before


@pytest.mark.parametrize("engine", ["docker", "podman"])
def test_the_guide_for_containers(host, engine):
    def fetches(options, *hosts):
        return host.container_fetches(options, *hosts, engine=engine)

    if engine == "podman":  # Docker's rules would drop the packets of its containers.
        host.sh("systemctl disable docker docker.socket")
        host.reboot()
    host.load_busybox(engine)
    host.sh(f"{engine} network create apps")
    host.init(f"docker --engine {engine}")
    assert fetches("--network apps --name job --label dnsproxy.mode=audit", USUAL) == ["ok"]
    entry = wait_for(lambda: re.search(rf"{USUAL}:80/\w+", host.sh("dnsproxy learn job")), "the record")[0]
    label, targets = f"--label dnsproxy.allow={entry}", (USUAL, OTHER, SITES[OTHER])
    for network in "", "--network apps":
        assert fetches(f"{network} {label}", *targets) == ["ok", "denied", "refused"]
        assert fetches(network, *targets) == ["ok", "ok", "ok"]
    host.assert_ends_well("containers.md")
    host.reboot()
    assert fetches(f"--network apps {label}", *targets) == ["ok", "denied", "refused"]


def test_a_docker_network_without_ipv4_keeps_its_dns(box, host):
    """Docker has such networks since version 28."""
    box.sh(f"for address in {GATEWAY6} {SITE6}; do ip address add $address/64 dev wan nodad; done")
    box.stop("dns")
    zone = "--local=/#/", "--local-ttl=300", f"--host-record={USUAL},{OTHER},{SITE6}"
    box.start("dns", "dnsmasq", "-kRh", "--pid-file", "--conf-file=/dev/null", *zone)
    host.sh(f"""
        ip address add {WAN6}/64 dev wan nodad; ip route add default via {GATEWAY6}
        docker network create --ipv4=false --ipv6 six; docker network create four
    """)
    host.load_busybox()
    assert host.container_fetches("--network six", USUAL) == ["ok"]
    without_server = host.sh("dnsproxy init docker --root /tmp/trial")

    host.sh(f"resolvectl dns wan {GATEWAY} {GATEWAY6}")
    said = host.sh("dnsproxy init docker")
    host.take_steps(said)
    assert host.container_fetches("--network six", USUAL, OTHER) == ["ok", "ok"]
    restricted = f"--network six --label dnsproxy.allow={USUAL}:80"
    assert host.container_fetches(restricted, USUAL, OTHER, f"[{GATEWAY6}]") == ["ok", "denied", "refused"]
    assert host.container_fetches(restricted.replace("six", "four"), OTHER) == ["denied"]
    assert "has no IPv4" in without_server
    assert "has no IPv4" not in said
