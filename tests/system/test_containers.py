"""Labels as policies under a real Docker and a real Podman, behind a filter that passes only some GETs."""

import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from system.box import Box, require, wait_for
from system.containers import FILTER, OWN_CGROUP, Host, fetch
from system.image import BUSYBOX
from system.internet import BAD, DNS, GOOD, HOST
from system.websites import CURL_FOLDERS, PLAIN_PORT, refused_names, two_sites, visit

ALLOW = "--label=dnsproxy.allow=good.example:80"
NET = "--network=net"
TARGETS = "good.example", "bad.example", BAD
RESTRICTED, FREE, CLOSED = ["ok", "denied", "refused"], ["ok"] * 3, ["denied", "denied", "refused"]


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with Box(tmp_path_factory.mktemp("docker")) as first, Box(tmp_path_factory.mktemp("podman")) as second:
        hosts = {"docker": Host(first, "docker"), "podman": Host(second, "podman")}
        for host in hosts.values():
            host.engine("network", "create", "net")
        yield hosts


@pytest.fixture(params=["docker", "podman"])
def host(hosts, request):
    host = hosts[request.param]
    yield host
    host.box.sh(f"rm -f {FILTER}.*; {host.kind} ps -aq | xargs -r {host.kind} rm -f")
    wait_for(lambda: host.status()["endpoints"] == 1, "the end of all endpoints", 30)
    assert "forbidden" not in host.box.log("filter")
    assert "Traceback" not in host.box.log("dnsproxy")


docker_only = pytest.mark.parametrize("host", ["docker"], indirect=True)


def test_a_label_restricts_its_container_alone_and_neighbours_and_published_ports_work(host):
    host.serve("app", ALLOW, NET, "--publish=8080:80")
    host.serve("db", NET)
    assert host.fetch("db", *TARGETS, "app") == [*FREE, "ok"]
    assert host.fetch("app", GOOD, *TARGETS, "db") == ["refused", *RESTRICTED, "ok"]
    assert host.fetch("app", "secret.example") == ["denied"]
    assert "secret" not in host.box.log("internet-dns").lower()
    assert host.box.sh(f"ip netns exec internet curl -sm 30 {HOST}:8080") == "ok\n"
    assert (host.status()["state"], host.problems()) == ("enforcing", [])
    assert "bad.example:80/TCP # add it to the label" in host.dnsproxy("why", "bad.example:80", "-e", "app")

    host.engine("network", "create", "second")
    host.serve("cache", "--network=second")
    host.engine("network", "connect", "second", "app")
    host.engine("rename", "app", "Web_1")
    wait_for(lambda: host.fetch("Web_1", "cache", "db") == ["ok", "ok"], "both networks", 30)
    assert host.fetch("Web_1", *TARGETS) == RESTRICTED
    wait_for(lambda: "docker/Web_1" in host.dnsproxy("endpoints", "list"), "the new name", 30)


def test_a_service_is_audited_for_a_time_and_keeps_what_is_learned(host):
    service = "--label=com.docker.compose.project=shop", "--label=com.docker.compose.service=web"
    replicas = "shop-web-1", "shop-web-2"
    for name in replicas:
        host.serve(name, ALLOW, NET, *service)
        assert host.fetch(name, *TARGETS) == RESTRICTED
    assert "dnsproxy.allow" in host.dnsproxy("why", "web")
    numbers = re.findall(r"grant (\d+)", host.dnsproxy("audit", "web"))
    assert [host.fetch(name, "bad.example") for name in replicas] == [["ok"], ["ok"]]
    wait_for(lambda: "bad.example:80/TCP" in host.dnsproxy("learn", "web"), "the record", 30)
    for number in numbers:
        host.dnsproxy("grants", "revoke", number)
    assert [host.fetch(name, *TARGETS) for name in replicas] == [RESTRICTED] * 2
    assert "bad.example:80/TCP" in host.dnsproxy("learn", "web")


def test_the_label_deny_wins_over_allow_and_works_alone(host):
    host.serve("app", "--label=dnsproxy.allow=*.example:80", "--label=dnsproxy.deny=bad.example", NET)
    assert host.fetch("app", *TARGETS) == RESTRICTED
    place = "bad.example in the label dnsproxy.deny"
    assert f"# change {place}" in host.dnsproxy("why", "bad.example:80", "-e", "app")
    assert f"it is denied by {place}" in host.dnsproxy("allow", "bad.example", "-e", "app")
    assert (
        host.run(fetch(*TARGETS), f"--label=dnsproxy.deny=bad.example, {BAD}:80", NET).split() == RESTRICTED
    )


def test_a_container_whose_mac_address_is_listed_has_both_policies(host):
    host.serve("app", "--label=dnsproxy.allow=*.example:80", NET)
    host.serve("closed", "--label=dnsproxy.allow=", NET)
    assert host.fetch("app", *TARGETS) == FREE
    macs = [host.engine("exec", name, "cat", "/sys/class/net/eth0/address") for name in ("app", "closed")]
    file = "/etc/dnsproxy/policies.d/listed.yaml"
    host.box.write(file, f"clients: {json.dumps(macs)}\ndeny: [bad.example]")
    try:
        host.dnsproxy("reload")
        assert host.fetch("app", "good.example", "bad.example") == ["ok", "denied"]
        assert host.fetch("closed", *TARGETS) == CLOSED
    finally:
        host.box.sh(f"rm {file}; dnsproxy reload")


def test_of_two_sites_on_one_address_only_the_allowed_one_loads(host):
    def load(label, *urls, more=()):
        curl = [f"--volume={folder}:{folder}:ro" for folder in CURL_FOLDERS]
        return host.run(visit(*urls), NET, f"--label=dnsproxy.allow={label}", *more, *curl).split()

    tls = "https://good.example", "https://bad.example"
    http = f"http://good.example:{PLAIN_PORT}", f"http://bad.example:{PLAIN_PORT}"
    with (
        two_sites(host.box, GOOD, "ip", "netns", "exec", "internet"),
        refused_names(host.box, "/run/dnsproxy/admin.sock") as names,
    ):
        assert load("good.example:443", *tls) == ["good.example", "bad.example"]
        checked = f"good.example:443/TLS, good.example:{PLAIN_PORT}/HTTP"
        assert load(checked, *tls, *http) == ["good.example", "refused"] * 2
        wait_for(lambda: load(checked, tls[1]) and "bad.example." in names(), "the event", 30)
        annotated = load("good.example", *tls, http[1], more=["--label=dnsproxy.check-names=true"])
        assert annotated == ["good.example", "refused", "bad.example"], "other ports stay open"


@pytest.mark.parametrize("late", [False, True])
def test_30_containers_are_governed_from_their_first_packet(host, late):
    host.box.write(f"{FILTER}.delay", "0.3" if late else "0")
    subnet = f"10.9.{int(late)}"
    host.engine("network", "create", f"--subnet={subnet}.0/24", f"new{late}")
    options = "--rm", f"--network=new{late}"
    if host.kind == "podman":  # it stops its DNS server with the last container, and races with the next one
        host.serve("idle", options[1])
        # Its bridge takes the lowest MAC address of its ports, and each change cuts off running containers.
        bridge = host.engine("network", "inspect", "--format={{.NetworkInterface}}", f"new{late}")
        host.box.sh(f"ip link set {bridge} address 02:00:00:00:00:01")

    def first_act(number):
        address = f"--ip={subnet}.{10 + number}"
        if late:
            everything = "--label=dnsproxy.allow=*,0.0.0.0/0"
            assert host.run(fetch("bad.example"), *options, address, everything) == "ok"
        both = f"({fetch(BAD)}) >/tmp/bad & {fetch('good.example')}; wait; cat /tmp/bad"
        return host.run(both, *options, address, ALLOW).split()

    with ThreadPoolExecutor(5) as pool:
        assert list(pool.map(first_act, range(30))) == [["ok", "refused"]] * 30


@docker_only
def test_ipv6_and_a_bridge_with_a_name_of_its_own(host):
    host.box.sh("ip address add fd01::1 dev lo; ip address add fd01::2 dev lo; busybox httpd -h /run/www")
    name = "--opt=com.docker.network.bridge.name=apps"
    host.engine("network", "create", "--ipv6", "--subnet=fd02::/64", name, "dual")
    wait_for(lambda: '"apps"' in host.box.sh("nft list table inet dnsproxy"), "the bridge", 30)
    host.serve("app", "--network=dual", f"{ALLOW} [fd01::1]:80")
    wait_for(lambda: host.fetch("app", "[fd01::1]") == ["ok"], "the gateway's address", 30)
    assert host.fetch("app", "[fd01::2]", *TARGETS) == ["refused", *RESTRICTED]


def test_an_address_that_the_engine_reports_late_is_asked_for_again(host):
    host.box.write(f"{FILTER}.late", "0.3")
    # The next listing is up to 30 seconds away. So one container may be lucky, but not three in a row.
    for _ in range(3):
        assert host.run(f"timeout 10 wget -qO- http://{GOOD} 2>&1 | grep -o refused", ALLOW, NET) == "refused"


def test_a_label_opens_a_port_of_the_host_and_names_of_the_hosts_file(host):
    host.box.sh("for port in 8001 8002; do busybox httpd -p $port -h /run/www; done")
    host.serve("web", "--publish=8003:80", NET)
    # Docker's proxy accepts a connection and closes it again as long as it cannot reach the server.
    wait_for(lambda: host.box.succeeds("curl", "-fsm5", "127.0.0.1:8003"), "the published port", 60)
    name, options = "host.containers.internal", [NET, f"--add-host=fixed.corp:{BAD}"]
    if host.kind == "docker":
        name = "host.docker.internal"
        options.append(f"--add-host={name}:host-gateway")
    host.serve("app", f"--label=dnsproxy.allow={name}:8001, {name}:8003, fixed.corp:80", *options)
    targets = f"{name}:8001", f"{name}:8002", f"{name}:8003", "fixed.corp", GOOD
    assert host.fetch("app", *targets) == ["ok", "refused", "ok", "ok", "refused"]
    assert host.box.succeeds("dnsproxy", "why", f"{name}:8001", "-e", "app")
    assert not host.box.succeeds("dnsproxy", "why", f"{name}:8002", "-e", "app")
    assert host.run(fetch(f"{name}:8001"), "--label=dnsproxy.allow=*", *options) == "refused"


@docker_only
def test_a_pi_hole_on_the_same_bridge_gets_the_allowed_queries(host):
    def ask_pi_hole(*options):
        script = fetch("good.example", "ads.example", "bad.example", BAD)
        return host.run(script, "--network=hole", "--dns=10.7.0.53", *options).split()

    label = "--label=dnsproxy.allow=good.example:80, ads.example:80"
    host.engine("network", "create", "--subnet=10.7.0.0/24", "hole")
    host.serve("pihole", "--network=hole", "--ip=10.7.0.53")
    inside = "nsenter", "--net", "--target", host.engine("inspect", "--format={{.State.Pid}}", "pihole")
    zone = f"--server={DNS}", f"--host-record=ads.example,{BAD}"  # only the Pi-hole knows this name
    host.box.start("pihole", *inside, "dnsmasq", "-dqRh", "--conf-file=/dev/null", *zone)
    wait_for(lambda: host.box.succeeds("dig", "+time=1", "@10.7.0.53", "good.example"), "the Pi-hole", 30)
    host.box.write(f"{FILTER}.delay", "0.5")
    assert ask_pi_hole("--label=dnsproxy.allow=good.example:80") == ["ok", "denied", "denied", "refused"]
    assert ask_pi_hole(label) == ["ok", "ok", "denied", "ok"]
    assert "bad.example" not in host.box.log("pihole").lower()
    assert ask_pi_hole() == ["ok"] * 4

    # Docker 28 no longer has the kernel show packets between neighbours to the firewall.
    host.serve("app", "--network=hole", "--dns=10.7.0.53", label)
    assert host.fetch("app", "ads.example", "bad.example") == ["ok", "denied"]
    assert host.problems() == []
    try:
        host.box.sh("sysctl net.bridge.bridge-nf-call-iptables=0")
        host.serve("unseen", "--network=hole", "--dns=10.7.0.53", label)
        host.reports("docker/unseen queries 10.7.0.53 on its own bridge")
        assert "sysctl net.bridge.bridge-nf-call-iptables=1" in host.dnsproxy("status")
    finally:
        host.box.sh("sysctl net.bridge.bridge-nf-call-iptables=1")
    assert host.fetch("unseen", "ads.example", "bad.example") == ["ok", "denied"]
    host.box.stop("pihole")


@docker_only
def test_a_label_outlives_its_image_also_over_a_reboot(host):
    host.serve("app", ALLOW)
    assert host.fetch("app", *TARGETS) == RESTRICTED
    host.box.stop("dnsproxy")
    host.box.write(f"{FILTER}.imageless", "1")
    host.box.write("/run/boot_id", "0c1e9f52-6d0a-4b83-9a57-3f1d2c4b5a69\n")
    host.box.sh("mount --bind /run/boot_id /proc/sys/kernel/random/boot_id; docker restart app")
    host.start_daemon()
    assert host.fetch("app", *TARGETS) == RESTRICTED
    assert host.run(fetch(*TARGETS), "--name=new", ALLOW).split() == CLOSED
    host.reports(
        "docker/new: dnsproxy.allow: this label may be inherited from the image, "
        "so it can only restrict access; the image is gone"
    )


@docker_only
def test_an_engine_that_accepts_and_stays_mute_is_reported(host):
    host.serve("app", ALLOW)
    assert host.fetch("app", *TARGETS) == RESTRICTED
    host.box.stop("dnsproxy")
    host.box.write(f"{FILTER}.mute", "1")
    host.start_daemon()
    host.reports("no response within 5 s")
    assert host.fetch("app", *TARGETS) == RESTRICTED
    host.box.write(f"{FILTER}.mute", "0")
    assert host.run(fetch(*TARGETS), ALLOW).split() == RESTRICTED


def test_a_crash_loop_leaves_nothing(host):
    def kernel():
        return set(
            re.findall(r"(?:chain|set|map) \S+|10\.9\.9\.\d+", host.box.sh("nft list table inet dnsproxy"))
        )

    host.engine("network", "create", "--subnet=10.9.9.0/24", "loop")
    before = kernel()
    script = f"{fetch(*TARGETS)}; exit 1"
    host.run(script, "--detach", "--name=crash", "--restart=on-failure:3", "--network=loop", ALLOW)
    wait_for(lambda: host.engine("logs", "crash").split() == RESTRICTED * 4, "four runs", 60)
    assert kernel() - before
    host.engine("rm", "--force", "crash")
    wait_for(lambda: kernel() <= before, "an empty table", 30)
    assert [host.status()[key] for key in ("endpoints", "selectors", "names", "zombies")] == [1, 0, 0, 0]


def test_an_image_cannot_write_its_policy_and_an_error_closes(host):
    host.box.write("/run/own/Dockerfile", f"FROM {BUSYBOX}\nLABEL dnsproxy.allow=* dnsproxy.mode=audit")
    host.engine("build", "--tag=localhost/own", "/run/own")
    assert host.run(fetch(*TARGETS), "--name=own", image="localhost/own").split() == CLOSED
    host.reports("docker/own: dnsproxy.allow: this label may be inherited from the image")
    assert host.run(fetch(*TARGETS), ALLOW, image="localhost/own").split() == RESTRICTED
    assert host.run(fetch(*TARGETS), "--name=typo", f"{ALLOW},x.example:99999").split() == CLOSED
    host.reports("docker/typo: dnsproxy.allow: 'x.example:99999'")


@docker_only
def test_a_file_selects_a_service_that_compose_has_built_but_not_its_image(host):
    require("docker-compose")
    policy = """{apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {name: web, namespace: docker}, spec:
        {endpointSelector: {matchLabels: {com.docker.compose.service: web}}, allow: ["good.example:80"]}}"""
    host.box.write("/etc/dnsproxy/policies.d/web.yaml", policy)
    host.dnsproxy("reload")
    dockerfile = f"FROM {BUSYBOX}\nLABEL dnsproxy.allow=* com.docker.compose.service=web\nSTOPSIGNAL KILL"
    host.box.write("/run/shop/Dockerfile", dockerfile)
    host.box.write("/run/shop/compose.yaml", "services: {web: {build: .}}")
    host.box.sh("cd /run/shop; docker-compose up --detach")
    assert host.fetch("shop-web-1", *TARGETS) == RESTRICTED
    assert host.run(fetch(*TARGETS), image="shop-web").split() == CLOSED
    host.box.sh("rm /etc/dnsproxy/policies.d/web.yaml; dnsproxy reload")


@docker_only
def test_a_build_step_goes_on_as_before(host):
    host.box.write("/run/build/Dockerfile", f"FROM {BUSYBOX}\nRUN timeout 30 wget -O /got http://bad.example")
    host.box.sh("DOCKER_BUILDKIT=1 /usr/bin/docker build --tag=built /run/build")  # this one needs no buildx
    assert host.run("cat /got", image="built") == "ok"


@docker_only
@pytest.mark.parametrize("buildkit", [1, 0])
def test_why_knows_what_a_build_was_refused(host, buildkit):
    def allow(*lines):
        head = "apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {name: all, namespace: docker}\nspec:"
        host.box.write(path, "\n  ".join([head, "endpointSelector: {}", "allow:", *lines]))
        host.dnsproxy("reload")

    def builds():
        words = f"DOCKER_BUILDKIT={buildkit} /usr/bin/docker build --no-cache /run/build".split()
        return host.box.run("env", *words, check=False).returncode == 0

    path = "/etc/dnsproxy/policies.d/all.yaml"
    host.box.write("/run/build/Dockerfile", f"FROM {BUSYBOX}\nRUN timeout 30 wget -O /got http://bad.example")
    try:
        allow("- good.example:80")
        assert not builds()
        wait_for(lambda: host.status()["endpoints"] == 1, "the end of the step", 30)
        step = re.match(r"bad.example was refused .* to (docker/\S+), a .* has ended", host.dnsproxy("why"))[
            1
        ]
        assert "bad.example was refused" in host.dnsproxy("why", step)
        line = '- "bad.example:80/TCP"'
        assert f"{line} # under `allow` in {path}" in host.dnsproxy("why", "bad.example:80")
        allow("- bad.example:443")
        assert not builds()
        wait_for(lambda: host.status()["endpoints"] == 1, "the end of the step", 30)
        assert line in host.dnsproxy("why")
        allow(line)
        assert "allows that now" in host.dnsproxy("why")
        assert builds()
    finally:
        host.box.sh(f"rm {path}; dnsproxy reload")


@docker_only
def test_learn_prints_a_label_that_works_after_the_container_has_ended(host):
    assert host.run(fetch(*TARGETS), "--name=job", ALLOW, "--label=dnsproxy.mode=audit").split() == FREE
    label = wait_for(lambda: re.search(r'allow: (".*/TCP")', host.dnsproxy("learn", "job")), "the label", 30)[
        1
    ]
    assert label == '"good.example:80, bad.example:80/TCP"'
    script = fetch(*TARGETS, "other.example")
    assert host.run(script, f"--label=dnsproxy.allow={json.loads(label)}").split() == [*FREE, "denied"]


@docker_only
def test_a_container_whose_queries_come_from_the_host_is_named(host):
    # With a server on loopback, every Docker asks from the host, as Docker 28 does with any server.
    host.box.write("/etc/resolv.conf", "nameserver 127.0.0.53\n")
    try:
        host.serve("right", ALLOW, NET, "--dns=192.0.2.53")
        host.serve("free", NET)
        host.serve("lacks", ALLOW, NET)
        assert host.fetch("right", *TARGETS, "free") == [*RESTRICTED, "ok"]
        host.reports(message := "docker/lacks has its DNS queries sent from the host by Docker")
        assert len(host.problems()) == 1
        for command in ("status", "doctor", "why lacks", "why good.example -e lacks"):
            assert message in host.dnsproxy(*command.split())
    finally:
        host.box.write("/etc/resolv.conf", f"nameserver {DNS}\n")


def test_host_shared_and_macvlan_networks_are_not_called_enforced(host):
    host.engine("network", "create", "--driver=macvlan", "--opt=parent=uplink", "--subnet=10.8.0.0/24", "lan")
    host.serve("owner", ALLOW)
    for name, network, message in (
        ("onhost", "host", "shares the network of the host"),
        ("beside", "container:owner", "shares the network of owner"),
        ("onlan", "lan", "is not restricted in the network lan (macvlan)"),
    ):
        options = f"--name={name}", f"--network={network}", "--label=dnsproxy.allow=", "--stop-signal=KILL"
        host.run("exec sleep 999", "--detach", *options)
        host.reports(f"docker/{name} {message}")
    assert host.status()["state"] == "not enforcing"
    rows = json.loads(host.box.sh("dnsproxy endpoints list -o json"))
    assert [row["endpoint-id"] for row in rows if row["restricted"]] == ["docker/owner"]
    for command in ("list", "show onhost"):
        assert "docker/onhost shares the network of the host" in host.dnsproxy("endpoints", *command.split())
    assert (host.fetch("onhost", *TARGETS), host.fetch("beside", *TARGETS)) == (FREE, RESTRICTED)
    assert "bad.example is denied to docker/owner" in host.dnsproxy("why", "bad.example", "-e", "owner")
    host.engine("rm", "--force", "beside")


# The first repair follows new rules, as that of a large state does, and lasts until there is a file.
LONG_REPAIR = """
import asyncio, os
from dnsproxy.daemon import app
from dnsproxy.namemanager.reconciler import Reconciler

compare_at_once = Reconciler.compare_all

async def compare_all(self, *, read):
    while not os.path.exists("/run/repair-may-end"):
        await self.let_rules_pass()
        await self._courier.while_answers_pass(asyncio.sleep(0.05))
    await compare_at_once(self, read=read)

Reconciler.compare_all = compare_all
app.FIRST_REPAIR = 3600

from dnsproxy.cli import main
main()
"""


@docker_only
def test_a_container_that_comes_during_the_first_repair_has_its_own_policy_at_once(host):
    host.serve("former", "--label=dnsproxy.allow=*,0.0.0.0/0")
    assert host.fetch("former", *TARGETS) == FREE
    address = host.engine("exec", "former", "hostname", "-i")
    host.box.stop("dnsproxy")
    host.engine("rm", "--force", "former")
    script = f'{OWN_CGROUP}; exec "$0" -c "$1" run'
    host.box.start("dnsproxy", "sh", "-ec", script, sys.executable, LONG_REPAIR)
    try:
        wait_for(lambda: host.box.succeeds("test", "-S", "/run/dnsproxy/admin.sock"), "the admin API")
        both = f"({fetch(BAD)}) >/tmp/bad & {fetch('good.example')}; wait; cat /tmp/bad; hostname -i"
        assert host.run(both, ALLOW).split() == ["ok", "refused", address]
        assert host.status()["state"] == "starting"
    finally:
        host.box.write("/run/repair-may-end", "")
    wait_for(lambda: host.status()["state"] == "enforcing", "the end of the repair")


@docker_only
def test_the_last_state_stays_while_the_engine_is_away_also_over_a_restart(host):
    host.serve("app", ALLOW)
    host.serve("free")
    assert host.fetch("free", *TARGETS) == FREE
    host.box.stop("filter", "KILL")
    host.box.stop("dnsproxy", "KILL")
    host.start_daemon()
    host.reports("keeping the last known state: cannot reach the engine")
    assert (host.fetch("app", *TARGETS), host.fetch("free", *TARGETS)) == (RESTRICTED, FREE)

    host.box.stop(
        "dnsproxy"
    )  # the kernel alone keeps a newcomer from the freedom of the address's last owner
    address = host.engine("exec", "free", "hostname", "-i")
    host.engine("rm", "--force", "free")
    host.serve("next", ALLOW)
    assert host.engine("exec", "next", "sh", "-c", f"timeout 1 wget -qO- {BAD}; hostname -i") == address

    host.start_filter()
    host.start_daemon()
    assert host.fetch("next", *TARGETS) == RESTRICTED
    host.box.stop("dockerd")
    host.reports("keeping the last known state")
    host.engine.start()
    assert host.run(fetch(*TARGETS), ALLOW).split() == host.fetch("app", *TARGETS) == RESTRICTED
    wait_for(lambda: not host.problems(), "the end of the outage", 30)


@docker_only
def test_with_unknown_allow_a_dead_daemon_blocks_no_new_container(host):
    def restart(edit):
        host.box.run("sed", "-i", edit, "/etc/dnsproxy/dnsproxy.yaml")
        host.start_daemon()

    host.box.stop("dnsproxy")
    restart('s/"host":/unknown: allow, &/')
    host.serve("app", ALLOW)
    wait_for(lambda: host.fetch("app", *TARGETS) == RESTRICTED, "the policy", 30)
    host.box.stop("dnsproxy")
    host.engine("rm", "--force", "app")
    assert host.run(fetch(*TARGETS)).split() == FREE
    restart("s/unknown: allow,//")
