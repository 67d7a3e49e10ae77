"""Single services and users under real systemd, set up as docs/host.md says.

The tests are the life of one server, in order, on each release of Debian. It begins with systemd-resolved and
a free host, and passes through all four combinations of systemd-resolved and `firewall.host`.
"""

import re
from contextlib import contextmanager

import pytest
from system.box import Box, wait_for
from system.containers import fetch
from system.image import BUSYBOX
from system.services import ADDRESSES, GATEWAY, NAMES, PEER, UNITS, WAN, Debian12, Debian13

SERVICES = "nginx", "backup", "worker"
SETTINGS = "/etc/dnsproxy/dnsproxy.yaml"
QUADLET = "/etc/containers/systemd/quadlet.container"
HIDING_OF_0_4 = """\
TemporaryFileSystem=/run/systemd/resolve:ro
BindReadOnlyPaths=-/run/systemd/resolve/stub-resolv.conf -/run/systemd/resolve/resolv.conf
"""
# Prints the reply code for a name, or `none`, for each pair of a source address and a server with its port.
ASK = """
import socket, sys
name, *ways = sys.argv[1:]
labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
query = bytes.fromhex("123401000001000000000000") + labels + bytes.fromhex("0000010001")
for way in ways:
    source, server, port = way.split(",")
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
            asking.settimeout(2)
            asking.bind((source, 0))
            asking.sendto(query, (server, int(port)))
            print({0: "answered", 3: "denied", 5: "denied"}[asking.recv(512)[3] & 15])
    except OSError:
        print("none")
"""
# A service that answers a datagram by sending one to another machine, through the socket that systemd made.
RELAY = f"""
import socket
given = socket.socket(fileno=3)
while True:
    _, sender = given.recvfrom(9)
    try:
        given.sendto(b"x", ("{ADDRESSES["host"]}", 9))
        given.sendto(b"sent", sender)
    except PermissionError:
        given.sendto(b"refused", sender)
"""


@pytest.fixture(
    scope="module",
    params=[Debian13, pytest.param(Debian12, marks=pytest.mark.packaging)],
    ids=["debian13", "debian12"],
)
def booted(request, tmp_path_factory):
    with Box(tmp_path_factory.mktemp("units") / "box") as box:
        machine = request.param(box)
        machine.boot()
        yield machine


# For what does not depend on the release. pytest groups tests by the position of their machine in `params`.
on_debian13_only = pytest.mark.parametrize("booted", [Debian13], ids=["debian13"], indirect=True)


@pytest.fixture
def server(booted):
    yield booted
    print(booted.run("journalctl", "--boot", "--output=cat", "--lines=60").stdout)


def unwrapped(text):
    return " ".join(text.split())


def assert_is_named(server, *words):
    """Both `status` and `doctor` fail, and have the words."""
    status = unwrapped(server.sh("dnsproxy status", code=1))
    assert all(word in status for word in ("NOT ENFORCING", *words))
    said = unwrapped(server.sh("dnsproxy doctor", code=1))
    assert all(word in said for word in words)


def assert_is_sound(server):
    assert not re.search("(?m)^(FAIL|warn +(units|services))", server.sh("dnsproxy doctor"))


def test_two_commands_restrict_nginx(server):
    server.assert_free(*SERVICES, "alice", "host")
    assert "AUDITING" in server.follow("host.md", "One service")
    server.record("nginx")
    assert "enforcing" in server.follow("host.md", "Restrict the service")
    server.assert_restricted("nginx")
    server.assert_free("backup", "worker", "alice", "host")
    assert "default/nginx" in server.sh("dnsproxy why nginx", code=1)
    server.assert_ends_well("host.md", "ready for DNS, but not enforcing")


@on_debian13_only
def test_a_second_init_changes_and_restarts_nothing(server):
    processes = server.show("MainPID"), server.show("MainPID", "nginx")
    said = server.sh("dnsproxy init unit nginx")
    assert not re.search("(?m)^(wrote|changed)", said)
    server.take_steps(said)
    assert (server.show("MainPID"), server.show("MainPID", "nginx")) == processes


def inside_nginx(server, command):
    """Run a command with the mounts and the control group of the running nginx."""
    group, master = server.show("ControlGroup", "nginx"), server.show("MainPID", "nginx")
    return server.sh(f"(echo 0 >/sys/fs/cgroup{group}/cgroup.procs; nsenter --mount -t {master} {command})")


def set_search_domain(server, domain):
    server.sh(f"resolvectl domain wan {domain}")
    line = f"search {domain}\n"
    wait_for(lambda: line in inside_nginx(server, "cat /etc/resolv.conf"), "the service's resolv.conf", 20)


def write_drop_in_of_0_4(server):
    drop_in = f"{UNITS}/nginx.service.d/dnsproxy.conf"
    server.write(drop_in, server.sh(f"grep -v dnsproxy-resolv {drop_in}") + HIDING_OF_0_4)
    server.sh("systemctl daemon-reload; systemctl restart nginx; dnsproxy reload")


@on_debian13_only
def test_a_drop_in_of_0_4_still_restricts_and_init_renews_it(server):
    write_drop_in_of_0_4(server)
    server.assert_restricted("nginx")
    server.init("unit nginx")
    assert "dnsproxy-resolv" in server.show("Wants", "nginx")


def test_resolv_conf_follows_the_hosts_while_the_socket_stays_hidden(server):
    set_search_domain(server, "example.net")
    server.sh("systemctl restart systemd-resolved")
    set_search_domain(server, "example.com")
    assert inside_nginx(server, "find /run -name 'io.systemd.Resolve*'") == ""
    assert inside_nginx(server, f"visit nginx host {ADDRESSES['host']}").split() == [
        "ok",
        "denied",
        "refused",
    ]
    server.sh("resolvectl revert wan")
    wait_for(lambda: "example.com" not in inside_nginx(server, "cat /etc/resolv.conf"), "the former text", 20)


def test_a_timer_and_a_template_with_a_dynamic_user(server):
    lookups = "cat /etc/resolv.conf; getent hosts localhost $(uname -n) | wc -l; getent ahostsv4 _gateway"
    before = server.run_as("worker", lookups)
    server.init("unit backup.timer worker@")
    assert server.run_as("worker", lookups) == before
    server.learn("backup")
    server.learn("worker")
    server.assert_restricted(*SERVICES)
    server.assert_free("alice", "host")


@on_debian13_only
def test_init_leaves_alone_what_it_would_harm(server):
    plain = "[Service]\nExecStart=/bin/true\n"
    server.write(f"{UNITS}/login.service", f"{plain}User=alice\nPAMName=login\n")
    server.write(f"{UNITS}/early.service", f"[Unit]\nBefore=middle.service\n{plain}")
    server.write(f"{UNITS}/middle.service", f"[Unit]\nBefore=network-online.target\n{plain}")
    server.write(f"{UNITS}/share.service", "[Service]\nExecStart=/bin/mount /srv\n")
    server.write(f"{UNITS}/my-job@.service", plain)
    server.write(rf"{UNITS}/system-my\x2djob.slice", "[Slice]\nMemoryMax=1G\n")
    server.write(f"{UNITS}/app.service", f"[Service]\nExecStart=docker run --rm {BUSYBOX} true\n")
    server.write(QUADLET, f"[Container]\nImage={BUSYBOX}\n")
    reasons = {
        "app": "dnsproxy init docker",
        "quadlet": "dnsproxy init docker",
        "dbus-org.freedesktop.resolve1": "systemd-resolved.service looks names up",
        "login": "dnsproxy init user alice",
        "early": "starts before network-online.target",
        "share": "may mount file systems",
        "my-job@": "would lose the limits",
    }
    files = server.sh("systemctl daemon-reload; find /etc/systemd /etc/dnsproxy")
    for unit, reason in reasons.items():
        assert reason in unwrapped(server.sh(f"dnsproxy init unit {unit}", code=2))
    assert server.sh("find /etc/systemd /etc/dnsproxy") == files


@on_debian13_only
def test_the_socket_of_a_service_follows_its_policy(server):
    def relay():
        ask = "exec 3<>/dev/udp/127.0.0.1/7001; echo >&3; timeout 20 dd bs=9 count=1 status=none <&3"
        return server.sh(ask)

    server.write("/etc/relay.py", RELAY)
    server.write(f"{UNITS}/relay.socket", "[Socket]\nListenDatagram=0.0.0.0:7001\n")
    server.write(f"{UNITS}/relay.service", "[Service]\nDynamicUser=yes\nExecStart=python3 /etc/relay.py\n")
    server.sh("systemctl daemon-reload; systemctl start relay.socket")
    assert relay() == "sent"
    server.init("unit relay")
    server.sh("dnsproxy learn relay --apply")
    assert relay() == "refused"

    server.sh(f"""
        rm {UNITS}/relay.socket.d/dnsproxy.conf; systemctl daemon-reload
        systemctl stop relay.service relay.socket; systemctl start relay.socket; dnsproxy reload
    """)
    assert relay() == "sent"
    assert_is_named(server, "relay.socket")
    server.follow("host.md", "Free the service", nginx="relay")
    server.sh("systemctl stop relay.socket relay.service")


@on_debian13_only
def test_status_and_doctor_name_the_ways_around(server):
    login = f"{UNITS}/backup.service.d/login.conf"
    server.write(login, "[Service]\nUser=alice\nPAMName=runuser-l\n")
    server.sh(f"""
        rm {UNITS}/nginx.service.d/dnsproxy.conf
        sed -i /BindReadOnlyPaths/d {UNITS}/worker@.service.d/dnsproxy.conf
        systemctl daemon-reload; systemctl restart nginx
    """)
    server.assert_free("nginx")
    assert_is_named(
        server,
        "nginx.service running outside system-dnsproxy-nginx.slice",
        "worker@.service, whose lookups go through nss-resolve",
        "backup.service, which PAMName= moves out of its slice",
    )
    server.sh(f"rm {login}; systemctl daemon-reload")
    server.init("unit nginx worker@")


def test_a_reload_of_systemd_alone_updates_the_status(server):
    def is_named():
        return "PAMName=" in server.sh("dnsproxy status || true")

    drop_in = f"{UNITS}/nginx.service.d/login.conf"
    server.sh("dnsproxy reload")
    server.write(drop_in, "[Service]\nPAMName=runuser-l\n")
    server.sh("systemctl daemon-reload")
    wait_for(is_named, "the way around the policy")
    server.sh(f"rm {drop_in}; systemctl daemon-reload")
    wait_for(lambda: not is_named(), "its end")


@contextmanager
def backup_with(server, settings):
    """Give the restricted job further settings, as one may have had when an earlier release set it up."""
    drop_in, reload = f"{UNITS}/backup.service.d/more.conf", "systemctl daemon-reload; dnsproxy reload"
    server.write(drop_in, f"[Service]\n{settings}\n")
    server.sh(reload)
    try:
        yield
    finally:
        server.write("/etc/backup.sh", "")
        server.sh(f"rm {drop_in}; {reload}")


@on_debian13_only
def test_a_service_that_is_a_container_is_not_called_restricted(server):
    server.load_busybox()
    assert server.visit("backup", ADDRESSES["host"]) == ["refused"]
    container = f"docker run --rm {BUSYBOX} wget -qO- {ADDRESSES['host']}"
    with backup_with(server, f"ExecStart=\nExecStart={container}"):
        assert server.run_as("backup", "") == "ok\n"
        assert_is_named(server, "backup.service, which runs a container", "dnsproxy init docker")


@on_debian13_only
def test_su_is_named_as_a_way_around(server):
    assert "each of default/backup, default/nginx can use root's rights" in server.sh(
        "dnsproxy status -o json"
    )
    visit = f"visit {ADDRESSES['host']}"
    assert server.run_as("backup", f"su alice -c '{visit}'; runuser -u alice -- {visit}") == "ok\nrefused\n"
    server.sh("dnsproxy reload")
    assert_is_named(server, "backup.service, which runs programs as alice", "dnsproxy init user alice")
    assert "dnsproxy init user alice" in unwrapped(server.sh("dnsproxy init unit backup"))

    # No script shows this one, so only its session does.
    server.write("/etc/runner.py", "import subprocess; subprocess.run(['su', 'alice', '-c', 'sleep 100'])")
    with backup_with(server, "Type=exec\nExecStart=\nExecStart=python3 /etc/runner.py"):
        server.sh("systemctl start backup")
        wait_for(lambda: server.succeeds("pgrep", "-u", "alice", "sleep"), "the session", 30)
        assert "runs programs as alice" in unwrapped(server.sh("dnsproxy doctor", code=1))
        server.sh("systemctl stop backup; loginctl terminate-user alice")


@on_debian13_only
def test_the_services_own_packet_filter_is_named_and_left_alone(server):
    own_filter = f"IPAddressDeny=any\nIPAddressAllow=127.0.0.53 {ADDRESSES['backup']}"
    advice = "IPAddressAllow=127.0.0.1"
    with backup_with(server, own_filter):
        assert f"add `{advice}`" in unwrapped(server.sh("dnsproxy init unit backup", code=2))
        # A loss is reported only if no other query has arrived lately.
        server.sh("systemctl stop dnsproxy; dnsproxy firewall off; systemctl start dnsproxy; dnsproxy status")
        assert server.visit("backup", NAMES["backup"]) == ["denied"]
        cause = "IPAddressDeny= of backup.service drops them"
        wait_for(lambda: cause in server.journal(), "the report of the lost queries", 30)
        said = unwrapped(server.sh("dnsproxy doctor", code=1))
        assert f"add `{advice}`" in said
        assert "iptables-legacy" not in said
    with backup_with(server, f"{own_filter}\n{advice}"):
        assert server.visit("backup", NAMES["backup"], NAMES["host"]) == ["ok", "denied"]
        wait_for(lambda: server.succeeds("dnsproxy", "status"), "the report to end", 30)
        assert "IPAddressDeny" not in server.sh("dnsproxy status")


def test_the_hosts_policy_is_that_of_all_other_programs(server):
    server.sh(f"cp {SETTINGS} /root/free-host.yaml")
    server.take_steps(server.follow("host.md", "1. Start"))
    server.record("host")
    assert "enforcing" in server.follow("host.md", "3. Restrict it")
    server.assert_restricted(*SERVICES, "host")


def test_a_user(server):
    server.sh("cp /etc/nsswitch.conf /root")
    server.take_steps(server.follow("host.md", "One user"))
    server.learn("alice")
    server.assert_restricted(*SERVICES, "alice", "host")
    hosts = NAMES["alice"], NAMES["host"], ADDRESSES["host"]
    assert server.visit_with_subordinate_id("alice", *hosts) == ["ok", "denied", "refused"]
    assert server.run_as("backup", f"su alice -c 'visit {' '.join(hosts)}'") == "ok\ndenied\nrefused\n"
    server.assert_ends_well("host.md")


@on_debian13_only
def test_doctor_gives_the_step_for_nsswitch(server):
    server.sh("cp /root/nsswitch.conf /etc")
    assert_is_named(server, "nss-resolve", "/etc/nsswitch.conf, run `dnsproxy init user alice`")
    server.init("user alice")


def assert_cannot_pose_as_another(server):
    source = "from dnsproxy.rules.units import *; print(source_prefixes('default/backup')[0][0])"
    of_backup = server.run("/opt/dnsproxy/bin/python", "-c", source).stdout.strip()
    server.write("/etc/ask.py", ASK)
    servers = "127.0.0.53,53", "127.0.0.54,53", "127.0.0.1,337"
    # The daemon's own lookups go from the loopback to the stub of systemd-resolved.
    ways = [f"{source},{asked}" for source in ("127.0.0.1", "127.0.0.53", WAN) for asked in servers]
    for client in "worker", "alice":
        own = server.run_as(client, f"python3 /etc/ask.py {NAMES[client]} 127.0.0.1,127.0.0.53,53")
        assert own == "answered\n"
        for name in NAMES["backup"], NAMES["host"]:
            script = f"python3 /etc/ask.py {name} {' '.join(ways)} {of_backup},127.0.0.1,337"
            replies = server.run_as(client, script).split()
            assert len(replies) == len(ways) + 1
            assert "answered" not in replies, (client, name)
    assert (
        server.run_as("host", f"python3 /etc/ask.py {NAMES['backup']} {of_backup},127.0.0.1,337") == "none\n"
    )


def test_nobody_borrows_an_address_or_passes_for_the_daemon(server):
    assert_cannot_pose_as_another(server)


def test_wireguard_as_the_default_route(server):
    with server.wireguard():
        # The tunnel's program is one of the host, whose policy lacks the peer.
        server.run_as("worker", f"curl --max-time 1 {NAMES['worker']} || true")
        server.paste_proposal("host", PEER)
        wait_for(lambda: server.visit("worker", NAMES["worker"]) == ["ok"], "the next handshake", 60)
        assert server.visit("nginx", NAMES["nginx"], NAMES["worker"]) == ["ok", "failed"]
        for client in "backup", "alice":
            assert server.visit(client, NAMES[client], NAMES["worker"]) == ["ok", "denied"]
        # The rules of wg-quick drop the reset of a refused connection, so its client waits.
        address = ADDRESSES["worker"]
        assert server.run_as("alice", f"curl --silent --max-time 1 {address}; echo $?") in ("7\n", "28\n")
        assert f"{address} is closed" in server.sh("dnsproxy why alice", code=1)


def test_without_systemd_resolved_and_after_a_reboot(server):
    server.sh(
        "systemctl disable --now systemd-resolved; systemctl mask systemd-resolved; rm /etc/resolv.conf"
    )
    server.write("/etc/resolv.conf", f"nameserver {GATEWAY}\n")
    server.write("/etc/backup.sh", f"visit {ADDRESSES['host']} {NAMES['backup']}")
    server.reboot()
    assert server.await_backup().split() == ["refused", "ok"]
    server.assert_restricted(*SERVICES, "alice", "host")
    assert_is_sound(server)

    server.sh(f"cp /root/free-host.yaml {SETTINGS}; mv /etc/dnsproxy/policies.d/*host.yaml /root")
    server.sh("systemctl restart dnsproxy")
    server.assert_restricted(*SERVICES, "alice")
    server.assert_free("host")


@on_debian13_only
def test_a_quadlet_is_restricted_only_in_the_hosts_network(server):
    def run_quadlet(network):
        container = f"Image={BUSYBOX}\nNetwork={network}\nVolume=/root/fetch:/fetch\nExec=sh /fetch"
        job = "Type=oneshot\nStandardOutput=append:/run/quadlet.out\nStandardError=journal"
        server.write(QUADLET, f"[Container]\n{container}\n[Service]\n{job}\n")
        server.sh("rm -f /run/quadlet.out; systemctl daemon-reload; systemctl start quadlet")
        return server.sh("cat /run/quadlet.out").split()[:2]

    server.load_busybox("podman")
    server.write("/root/fetch", fetch(NAMES["backup"], ADDRESSES["host"]))
    assert run_quadlet("host") == ["ok", "ok"]
    policy = "/etc/dnsproxy/policies.d/unit-quadlet.yaml"
    server.sh(f"""
        dnsproxy init unit quadlet
        sed -i '/mode:/d; s/allow:.*/allow: [{NAMES["backup"]}]/' {policy}; dnsproxy reload
    """)
    assert run_quadlet("host") == ["ok", "refused"]

    server.sh("ufw route allow in on podman0")
    assert run_quadlet("podman") == ["ok", "ok"]
    said = unwrapped(server.sh("dnsproxy reload; dnsproxy status", code=1))
    assert "quadlet.service, which runs a container" in said
    server.sh("dnsproxy init unit quadlet.service --undo")


def test_a_new_range_of_subordinate_ids_counts_without_a_reload(server):
    assert server.visit_with_subordinate_id("alice", ADDRESSES["host"]) == ["refused"]
    server.sh("usermod --add-subuids 300000-300999 alice; dnsproxy status")

    def visit(uid):
        return server.sh(f"setpriv --reuid {uid} visit {ADDRESSES['host']}").strip()

    wait_for(lambda: visit(300_000) == "refused", "the new range", 20)
    assert [visit(uid) for uid in (299_999, 300_999, 301_000)] == ["ok", "refused", "ok"]


def test_while_the_daemon_is_stopped(server):
    server.sh("systemctl stop dnsproxy")
    server.assert_free("host")
    for client in "backup", "worker", "alice":
        assert server.visit(client, ADDRESSES[client], ADDRESSES["host"]) == ["ok", "refused"]


def test_a_boot_at_which_the_daemon_fails(server):
    server.sh(f"""
        useradd bob; dnsproxy init user bob; sed -i /mode:/d /etc/dnsproxy/policies.d/user-bob.yaml
        dnsproxy firewall save
        systemctl unmask systemd-resolved; systemctl enable systemd-resolved
        ln -sf ../run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
        echo 'typo: 1' >>{SETTINGS}
    """)
    server.write("/etc/backup.sh", f"visit {ADDRESSES['host']}")
    server.reboot()
    assert server.show("ActiveState") == "failed"
    assert server.await_backup() == "refused\n"
    for client in "worker", "alice":
        assert server.visit(client, ADDRESSES["host"]) == ["refused"]
    server.assert_free("host")
    assert server.visit_with_subordinate_id("bob", ADDRESSES["host"]) == ["refused"]
    server.sh("dnsproxy init user bob --undo; grep 100000-165535 /var/lib/dnsproxy-boot/30-users.nft")
    assert server.visit_with_subordinate_id("bob", ADDRESSES["host"]) == ["ok"]
    assert server.visit_with_subordinate_id("alice", ADDRESSES["host"]) == ["refused"]

    server.sh(f"sed -i /^typo/d {SETTINGS}; systemctl start dnsproxy; systemctl restart nginx")
    server.assert_restricted(*SERVICES, "alice")
    server.assert_free("host")
    assert_cannot_pose_as_another(server)


def test_beside_docker_and_ufw(server):
    assert "Status: active" in server.sh("ufw status")
    server.load_busybox()
    server.write("/root/fetch", fetch(NAMES["host"], ADDRESSES["nginx"]))
    assert server.sh(f'docker run --rm {BUSYBOX} sh -c "$(cat /root/fetch)"').split() == ["ok", "ok"]
    server.sh("ufw reload")
    server.assert_restricted(*SERVICES, "alice")


def test_one_step_frees_a_service(server):
    write_drop_in_of_0_4(server)
    server.follow("host.md", "Free the service")
    server.assert_free("nginx")
    server.sh("systemctl restart nginx")
    server.assert_free("nginx")
    server.assert_restricted("backup")
    assert_is_sound(server)


def test_removal_leaves_the_services_running_and_free(server):
    server.init("unit nginx")
    master = server.show("MainPID", "nginx")
    assert "`systemctl restart nginx.service`" in unwrapped(server.follow("install.md", "Remove the service"))
    server.follow("install.md", "Remove the program")
    assert server.show("MainPID", "nginx") == master
    server.assert_free(*SERVICES, "alice", "host")
    server.sh("systemctl restart nginx")
    assert "dnsproxy" not in server.sh("nft list tables; systemctl cat nginx backup worker@")
    assert "dnsproxy" not in server.sh(f"ls {UNITS}")
