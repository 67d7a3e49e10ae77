"""Containers on a machine that is a router too, and whose own programs have a policy."""

import json

import pytest
from system.box import Box, wait_for
from system.containers import FILTER, Host, fetch
from system.internet import BAD, DNS, HOST

ALLOW = "--label=dnsproxy.allow=good.example:80"
TARGETS = "good.example", "bad.example", BAD
RESTRICTED, FREE = ["ok", "denied", "refused"], ["ok"] * 3
GOOD6, BAD6 = "2001:db8::11", "2001:db8::12"
POLICIES = """
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: everybody},
 spec: {addresses: [0.0.0.0/0, "::/0"]}}
---
{apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {name: host},
 spec: {endpointSelector: {matchLabels: {"reserved:host": ""}}, allow: ["good.example:80"]}}
"""


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    with Box(tmp_path_factory.mktemp("docker")) as box:
        box.sh("ip link add lan up type bridge; ip address add 192.168.1.1/24 dev lan")
        settings = {"firewall": {"inside": ["lan"], "host": True}}
        host = Host(box, "docker", settings=settings, policies=POLICIES)
        host.engine("network", "create", "net")
        yield host


@pytest.fixture
def host(machine):
    yield machine
    machine.box.sh(f"rm -f {FILTER}.*; docker ps -aq | xargs -r docker rm -f")
    assert "Traceback" not in machine.box.log("dnsproxy")


def first_acts(host, *options):
    """Return the results of three requests that a new container makes at once."""
    jobs = [f"({fetch(target)}) >/tmp/{number} &" for number, target in enumerate(TARGETS)]
    return host.run(f"{' '.join(jobs)} wait; cat /tmp/0 /tmp/1 /tmp/2", "--rm", *options).split()


@pytest.mark.parametrize("network", ["bridge", "net"])
def test_a_new_container_is_not_taken_for_everybody(host, network):
    host.box.write(f"{FILTER}.delay", "1")
    assert first_acts(host, ALLOW, f"--network={network}") == RESTRICTED
    assert first_acts(host, f"--network={network}") == FREE


def test_a_restricted_container_does_not_become_everybody_with_another_address(host):
    host.serve("app", ALLOW, "--cap-add=NET_ADMIN")
    assert host.fetch("app", BAD) == ["refused"]
    readdress = "ip address add 172.17.9.9/16 dev eth0; ip route change default via 172.17.0.1 src 172.17.9.9"
    host.engine("exec", "app", "sh", "-ec", readdress)
    assert host.engine("exec", "app", "sh", "-c", f"timeout 1 wget -qO- {BAD} || echo silent") == "silent"


def test_a_restricted_container_routes_for_others_while_the_host_has_a_route_through_it(host):
    host.serve("vpn", ALLOW, "--cap-add=NET_ADMIN")
    gateway = host.engine("exec", "vpn", "hostname", "-i")
    inside = f"nsenter -n -t {host.engine('inspect', '--format={{.State.Pid}}', 'vpn')}"
    host.box.sh(f"""
        ip netns add peer
        {inside} ip link add tunnel up type veth peer eth0 netns peer
        {inside} ip address add 10.8.0.1/24 dev tunnel
        {inside} sysctl net.ipv4.ip_forward=1
        ip -n peer address add 10.8.0.5/24 dev eth0
        ip -n peer link set eth0 up
        ip -n peer route add default via 10.8.0.1
        ip route add 10.8.0.0/24 via {gateway}
    """)
    try:
        on_peer = "ip", "netns", "exec", "peer", "busybox", "sh", "-c"
        assert host.box.run(*on_peer, f"timeout 10 wget -qO- {BAD}").stdout == "ok\n"
        assert host.box.run(*on_peer, fetch(*TARGETS)).stdout.split() == FREE
        assert host.fetch("vpn", *TARGETS) == RESTRICTED
    finally:
        host.box.sh("ip route delete 10.8.0.0/24; ip netns delete peer")
    host.box.sh(f"{inside} ip address add 172.17.9.9/16 dev eth0")
    as_everybody = f"{inside} curl -s --max-time 1 --interface 172.17.9.9 {BAD}"
    wait_for(lambda: not host.box.succeeds(*as_everybody.split()), "the end of the exception", 10)


def test_a_new_container_is_not_taken_for_everybody_over_ipv6(host):
    host.engine("network", "create", "--ipv6", "--subnet=fd02::/64", "dual")
    host.box.sh(f"""
        ip address add 2001:db8::1/64 dev uplink nodad
        for address in {GOOD6} {BAD6}; do ip -n internet address add $address/64 dev eth0 nodad; done
        ip -n internet route add default via 2001:db8::1
    """)
    host.box.write(f"{FILTER}.delay", "1")
    script = f"{fetch(f'[{BAD6}]')}; {fetch(f'[{GOOD6}]')}"
    label = f"--label=dnsproxy.allow=[{GOOD6}]:80"
    assert host.run(script, "--rm", "--network=dual", label).split() == ["refused", "ok"]
    assert host.run(script, "--rm", "--network=dual").split() == ["ok", "ok"]


def test_other_machines_on_a_bridge_of_the_engine_stay_with_everybody(host):
    host.box.sh("""
        ip netns add guest
        ip link add guest master docker0 up type veth peer eth0 netns guest
        ip -n guest address add 172.17.8.8/16 dev eth0
        ip -n guest link set eth0 up
        ip -n guest route add default via 172.17.0.1
    """)
    try:
        assert (
            host.box.run("ip", "netns", "exec", "guest", "busybox", "sh", "-c", fetch(BAD)).stdout == "ok\n"
        )
        assert host.box.sh("ip netns exec guest dig +short bad.example") == f"{BAD}\n"
        host.box.write(f"{FILTER}.delay", "1")
        assert first_acts(host, ALLOW) == RESTRICTED
    finally:
        host.box.sh("ip link delete guest; ip netns delete guest")


def test_a_cable_on_a_bridge_of_the_engine_needs_no_answer_of_the_engine(host):
    host.box.write(f"{FILTER}.mute", "1")
    host.box.sh("""
        ip netns add device
        ip link add wire up type veth peer eth0 netns device
        ip link add cable link wire up master docker0 type macvlan mode passthru
        ip -n device address add 172.17.7.7/16 dev eth0
        ip -n device link set eth0 up
        ip -n device route add default via 172.17.0.1
    """)
    try:
        on_device = "ip", "netns", "exec", "device", "busybox", "sh", "-c"
        assert host.box.run(*on_device, fetch(*TARGETS)).stdout.split() == FREE
    finally:
        host.box.sh("ip link delete wire; ip netns delete device")


def test_a_container_is_not_taken_for_everybody_before_the_first_listing(box):
    host = Host(box, "docker", policies=POLICIES)
    box.stop("dnsproxy")
    box.sh("dnsproxy firewall off; rm -r /var/lib/dnsproxy/*")
    box.write(f"{FILTER}.mute", "1")
    host.start_daemon()
    host.serve("app", ALLOW)
    assert host.engine("exec", "app", "sh", "-c", f"timeout 1 wget -qO- {BAD} || echo silent") == "silent"
    box.write(f"{FILTER}.mute", "0")
    assert host.fetch("app", *TARGETS) == RESTRICTED


def test_the_host_keeps_published_ports_and_gains_no_other(host):
    host.serve("web", "--publish=127.0.0.1:8080:80", "--publish=8081:80", "--network=net")
    host.serve("app", ALLOW, "--publish=127.0.0.1:8082:80")
    host.serve("hidden", "--expose=80")
    web, hidden = (host.engine("exec", name, "hostname", "-i") for name in ("web", "hidden"))
    assert host.fetch("hidden", *TARGETS) == FREE
    script = fetch("127.0.0.1:8080", f"{HOST}:8081", "localhost:8082", hidden, *TARGETS)
    assert host.box.run("busybox", "sh", "-c", script).stdout.split() == [*FREE, "refused", *RESTRICTED]
    assert "ports that its containers publish" in host.dnsproxy("why", f"{web}:80", "-e", "host")


def test_with_the_setting_that_doctor_gives_a_label_is_enough_and_others_are_untouched(box):
    host = Host(box, "docker", settings={"firewall": {"host": True}}, policies=POLICIES)
    # With a server on loopback, every Docker asks from the host, as Docker 28 does with any server.
    box.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
    advice = f'set "dns": ["{DNS}"] in /etc/docker/daemon.json and restart Docker'
    assert advice in host.dnsproxy("doctor")
    networks = {
        "own": (),
        "dual": ("--ipv6", "--subnet=fd02::/64"),
        "named": ("--opt=com.docker.network.bridge.name=apps",),
    }
    for name, options in networks.items():
        host.engine("network", "create", *options, name)
    host.serve("free", "--network=own")
    host.reports(message := "docker/free has no policy, but Docker sends its DNS queries from the host")
    assert message in host.dnsproxy("why", "bad.example", "-e", "free")
    host.engine("rm", "--force", "free")

    box.stop("dockerd")
    box.write("/etc/docker/daemon.json", json.dumps({"dns": [DNS]}))
    host.engine.start()
    assert f'set `docker.dns: ["{DNS}"]`' in host.dnsproxy("doctor")
    box.stop("dnsproxy")
    host.settings["docker"]["dns"] = [DNS]
    box.write("/etc/dnsproxy/dnsproxy.yaml", json.dumps(host.settings))
    host.start_daemon()

    for network in ("bridge", *networks):
        assert first_acts(host, ALLOW, f"--network={network}") == RESTRICTED
        host.serve(f"in-{network}", f"--network={network}")
        assert host.fetch(f"in-{network}", *TARGETS) == FREE
        before = host.status()["queries"]["queries"]
        assert host.fetch(f"in-{network}", f"only-{network}.example") == ["denied"]
        assert f"only-{network}.example" in box.log("internet-dns")
        assert host.status()["queries"]["queries"] == before
    host.serve("app", ALLOW, "--network=own")
    assert host.fetch("app", "in-own") == ["ok"]
    assert host.problems() == []
    assert "docker.dns" not in host.dnsproxy("doctor")


def test_containers_of_podman_do_not_get_the_names_of_the_host(box):
    host = Host(box, "podman", settings={"firewall": {"host": True}}, policies=POLICIES)
    host.engine("network", "create", "net")
    host.serve("db", "--network=net", "--publish=127.0.0.1:8080:80")
    host.serve("app", "--network=net", "--label=dnsproxy.allow=bad.example:80")
    assert host.fetch("db", *TARGETS, "app") == [*FREE, "ok"]
    assert host.fetch("app", "good.example", "bad.example", "db") == ["denied", "ok", "ok"]
    script = fetch("127.0.0.1:8080", *TARGETS)
    assert box.run("busybox", "sh", "-c", script).stdout.split() == ["ok", *RESTRICTED]
