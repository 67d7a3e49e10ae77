"""A router and restricted host whose daemon does not start, as `init` has set it up. The tests share it."""

import json
import re
from functools import partial

import pytest
from system.box import Box, wait_for
from system.systemd import DNSPROXY, ROOT, Machine

DNS, BY_NAME, BY_ADDRESS, FORBIDDEN = "93.184.215.53", "93.184.216.1", "93.184.216.2", "93.184.216.3"
FORBIDDEN6 = "2a02:1::3"
DEVICES = {"tv": "192.168.1.20", "laptop": "192.168.1.21"}  # The laptop is only audited.
SETTINGS, POLICIES = "/etc/dnsproxy/dnsproxy.yaml", "/etc/dnsproxy/policies.d"
RULES = "/var/lib/dnsproxy-boot"
TV = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: tv, labels: {restricted: "yes"}}
spec: {addresses: [192.168.1.20]}
"""
POLICY = f"""
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: NAME}}
spec: {{endpointSelector: {{matchLabels: {{LABEL}}}}, allow: ["good.example:80", "{BY_ADDRESS}"MORE]}}
"""
# The rules for so many addresses are too long for an argument of nft.
MANY = "".join(f", 11.{number // 100}.{number % 100 * 2}.1" for number in range(11_000))
WORKER = f"[Service]\nType=oneshot\nExecStart=timeout 5 bash -c ': </dev/tcp/{FORBIDDEN}/80'\n"


class Router(Machine):
    more_packages = "wireguard-go", "wireguard-tools", "openssh-server"

    def __init__(self, box):
        super().__init__(box, ("wan", "lan"), self._plug_in)
        box.sh("ip route add local 93.184.216.0/24 dev lo; ip link add switch up type bridge")
        box.sh(f"ip address add {FORBIDDEN6} dev lo")
        for name, address in DEVICES.items():
            box.sh(f"""
                ip netns add {name}; ip link add to-{name} up master switch type veth peer eth0 netns {name}
                ip -n {name} link set eth0 up; ip -n {name} address add {address}/24 dev eth0
                ip -n {name} route add default via 192.168.1.1
                ip -n {name} address add fd01::{address[-2:]}/64 dev eth0 nodad
                ip -n {name} route add default via fd01::1
            """)
        box.start("web", "busybox", "httpd", "-f", "-h", "/run")
        zone = "--local=/#/", f"--host-record=good.example,{BY_NAME},300"
        box.start("dns", "dnsmasq", "-kRh", "--pid-file", "--conf-file=/dev/null", *zone)
        ipv6 = "Address=fd00::2/64", "Gateway=fd00::1"
        self.network("wan", "Address=93.184.215.2/24", f"Gateway={DNS}", f"DNS={DNS}", *ipv6)
        self.network("lan", "Address=192.168.1.1/24", "Address=fd01::1/64", "IPForward=yes")
        self.write("/etc/systemd/system/worker.service", WORKER)
        self.offline("ln", "-s", DNSPROXY, "/usr/local/bin")
        self.offline("useradd", "resolver")
        self.offline("useradd", "alice")
        self.boot()

    def _plug_in(self):
        self._box.sh(f"""
            ip link set lan up master switch; ip link set wan up; ip address add {DNS}/24 dev wan
            ip route add 192.168.1.0/24 via 93.184.215.2
            ip address add fd00::1/64 dev wan nodad; ip route add fd01::/64 via fd00::2
            for name in {" ".join(DEVICES)}; do ip -n $name neighbour flush all; done
        """)

    def reboot(self):
        super().reboot()
        self.run("/lib/systemd/systemd-networkd-wait-online", "--timeout=30")
        assert self.show("ActiveState", "dnsproxy-boot") != "failed", self.journal("dnsproxy-boot")

    def connects(self, client, address, port=80):
        """The client is a device, or a user of this machine."""
        connect = "timeout", "2", "bash", "-c", f": </dev/tcp/{address}/{port}"
        if client in DEVICES:
            return self._box.succeeds("ip", "netns", "exec", client, *connect)
        return self.program(f"--uid={client}", *connect).returncode == 0

    def free_clients(self):
        return [client for client in ("root", "alice", *DEVICES) if self.connects(client, FORBIDDEN)]

    def ssh_answers_through_a_vpn(self):
        """The machine calls the VPN's server, which is in the box."""
        self.sh(f"""
            cd /etc/wireguard; umask 077; wg genkey >own.key; wg genkey >peer.key
            printf '%s\\n' [Interface] PrivateKey=$(cat own.key) Address=10.9.0.2/24 [Peer] \\
                PublicKey=$(wg pubkey <peer.key) Endpoint={BY_ADDRESS}:51820 AllowedIPs=10.9.0.1/32 \\
                PersistentKeepalive=1 >wg0.conf
            printf '%s\\n' [Interface] PrivateKey=$(cat peer.key) ListenPort=51820 [Peer] \\
                PublicKey=$(wg pubkey <own.key) AllowedIPs=10.9.0.2/32 >peer.conf
        """)
        box = self._box
        box.start("peer", f"{ROOT}/usr/bin/wireguard-go", "--foreground", "peer")
        configure = f"{ROOT}/usr/bin/wg", "setconf", "peer", f"{ROOT}/etc/wireguard/peer.conf"
        wait_for(lambda: box.succeeds(*configure), "the peer", 30)
        box.sh("ip address add 10.9.0.1/24 dev peer; ip link set peer up")
        self.sh("systemctl start wg-quick@wg0")
        greeting = "timeout", "2", "bash", "-c", "head -c 3 </dev/tcp/10.9.0.2/22"
        return wait_for(lambda: box.run(*greeting, check=False).stdout, "the tunnel", 30) == "SSH"

    def assert_closed(self):
        assert self.show("ActiveState") != "active"
        assert self.free_clients() == ["alice", "laptop"]
        for client in "root", "tv":
            assert [self.connects(client, each) for each in (BY_ADDRESS, BY_NAME)] == [True, False]
            assert not self.connects(client, DNS, 53)
        assert self.connects("laptop", DNS, 53)
        # The Endpoint of the television has only its IPv4 address.
        wait_for(lambda: self.connects("laptop", FORBIDDEN6), "IPv6", 30)
        assert not self.connects("tv", FORBIDDEN6)
        assert self.connects("resolver", DNS, 53)
        assert not self.connects("resolver", FORBIDDEN)
        self.sh("systemctl start worker")  # It is only audited.


@pytest.fixture(scope="module")
def router(tmp_path_factory):
    with Box(tmp_path_factory.mktemp("failed-boot") / "box") as box:
        router = Router(box)
        router.sh("dnsproxy init router --inside lan; dnsproxy init host")
        router.sh(f"sed -i 's/^  host: true/&\\n  resolver_users: [resolver]/' {SETTINGS}")
        router.init("user alice")
        router.init("unit worker")
        assert router.free_clients() == ["root", "alice", "tv", "laptop"]

        # Nobody restarts the daemon or saves the rules after these edits.
        router.write(f"{POLICIES}/tv.yaml", TV)
        for name, label, more in ("tv", 'restricted: "yes"', MANY), ("host", '"reserved:host": ""', ""):
            policy = POLICY.replace("NAME", f"only-{name}").replace("LABEL", label).replace("MORE", more)
            router.write(f"{POLICIES}/only-{name}.yaml", policy)
        wait_for(lambda: router.free_clients() == ["alice", "laptop"], "the restrictions", 30)
        wait_for(lambda: router.succeeds("test", "-e", f"{RULES}/services.rule"), "the saved rules", 30)
        wait_for(lambda: router.show("ActiveState", "dnsproxy-save") == "inactive", "the last edit", 30)
        yield router


def test_with_broken_settings_only_enforced_clients_are_closed_until_the_daemon_runs(router):
    router.sh(f"echo 'typo: [' >>{SETTINGS}")
    router.reboot()
    router.assert_closed()
    assert router.ssh_answers_through_a_vpn()

    router.sh(f"sed -i /^typo/d {SETTINGS}; systemctl start dnsproxy")
    assert router.connects("root", "good.example")
    assert "machines" not in router.sh("nft list tables")
    assert router.free_clients() == ["alice", "laptop"]


def test_the_same_holds_with_a_broken_python_until_all_is_switched_off(router):
    def advice(*command):
        # A line that begins with `Process` only quotes the unit.
        line = r'(?m)(?:\]: |Status: ").*To lift all restrictions, run: ([^"\n]*)'
        return re.findall(line, router.run(*command, check=False).stdout)

    router.sh("journalctl --cursor-file=/run/cursor -n1; systemctl restart dnsproxy; journalctl --sync")
    assert not advice("journalctl", "--cursor-file=/run/cursor"), "an ordinary stop is no failure"
    router.sh("mv /opt/dnsproxy/lib /opt/dnsproxy/old")
    router.reboot()
    router.assert_closed()
    for unit in "dnsproxy", "dnsproxy-boot":
        wait_for(partial(advice, "systemctl", "status", "--full", unit), "the way out", 30)
    (way_out,) = set(advice("journalctl", "--boot", "--priority=warning"))
    router.sh(f"mv {RULES}/open-gates /root")  # Now the service counts as enforced.
    router.sh("systemctl restart 'dnsproxy-gate@*'", code=1)
    wait_for(partial(advice, "journalctl", "--boot", "--unit=dnsproxy-gate@*"), "the gate's advice", 30)

    # A kernel without the family `bridge` refuses that file, which comes before the one for machines.
    router.sh("systemctl stop dnsproxy; nft flush ruleset")
    router.sh(f"echo 'add table unknown dnsproxy' >{RULES}/20-bridges.nft")
    router.sh("systemctl restart dnsproxy-boot", code=1)
    assert router.free_clients() == ["alice", "laptop"]

    read_only = f"unshare --mount sh -c 'mount --bind -o ro {RULES} {RULES}; {way_out}'"
    assert "the next boot is closed again" in router.sh(read_only)
    assert router.connects("root", FORBIDDEN)
    router.sh("systemctl restart dnsproxy-boot", code=1)
    assert "dnsproxy firewall on" in router.sh(way_out)
    router.sh("systemctl start worker")
    assert router.free_clients() == ["root", "alice", "tv", "laptop"]
    router.sh("mv /opt/dnsproxy/old /opt/dnsproxy/lib; systemctl reset-failed; dnsproxy firewall on")
    assert router.free_clients() == ["alice", "laptop"]


def test_the_first_init_has_closed_the_folder_and_doctor_closes_an_older_one(router):
    def as_alice(*command):
        return router.run("setpriv", "--reuid=alice", "--regid=alice", "--init-groups", *command, check=False)

    secret = f"{POLICIES}/secret.yaml"
    router.write(secret, "{apiVersion: v1, kind: Secret, metadata: {name: p}, stringData: {password: hush}}")
    assert "Permission denied" in as_alice("cat", secret).stderr
    assert "group dnsproxy-files" in as_alice(DNSPROXY, "check").stderr
    router.sh("chgrp alice /run/dnsproxy/admin.sock")
    assert "default/tv" in as_alice(DNSPROXY, "endpoints", "list").stdout

    router.sh("chmod 755 /etc/dnsproxy; rm /etc/systemd/system/dnsproxy.service.d/private.conf")
    assert "hush" in as_alice("cat", secret).stdout
    rows = json.loads(router.program("dnsproxy", "doctor", "-o", "json").stdout)
    (finding,) = (row for row in rows if row["check"] == "secrets")
    assert finding["result"] == "fail"
    router.sh(finding["hint"])
    assert "Permission denied" in as_alice("cat", secret).stderr
    router.sh(f"dnsproxy check; rm {secret}; dnsproxy reload")


def test_the_service_cannot_write_what_root_loads(router):
    as_service = "nsenter", "-m", "-t", router.show("MainPID"), "-S", router.show("UID")
    assert router.run(*as_service, "find", RULES, "-writable").stdout == ""
    assert router.run(*as_service, "find", "/var/lib/dnsproxy/", "-writable").stdout
    assert "only-tv" not in router.run("grep", "-r", "", RULES).stdout, "no name of a document is in a rule"


def test_root_does_not_wait_for_a_pipe_in_the_place_of_the_last_policies(router):
    copy = "/var/lib/dnsproxy/last-rules.jsonl"
    unused = POLICY.replace("NAME", "unused").replace("LABEL", "app: none").replace("MORE", "")
    router.sh(f"systemctl stop dnsproxy; mv {copy} /root; mkfifo {copy}")
    router.write(f"{POLICIES}/unused.yaml", unused)  # Only such a policy makes root look at the copy.
    assert "enforced machines" in router.sh("timeout 20 dnsproxy firewall save")
    router.sh(f"rm {POLICIES}/unused.yaml; mv /root/last-rules.jsonl {copy}; systemctl start dnsproxy")


@pytest.mark.long
def test_an_added_endpoint_is_closed_until_it_is_removed(router):
    def reboot_without_daemon(order):
        before = router.sh(f"sha256sum {RULES}/40-machines.nft")
        router.sh(f"dnsproxy endpoints {order}")
        wait_for(lambda: router.sh(f"sha256sum {RULES}/40-machines.nft") != before, "the saved rules", 60)
        router.sh(f"echo 'typo: [' >>{SETTINGS}")
        router.reboot()
        assert router.show("ActiveState") != "active"
        free_clients = router.free_clients()
        router.sh(f"sed -i /^typo/d {SETTINGS}; systemctl start dnsproxy")
        return free_clients

    assert reboot_without_daemon(f"add guest {DEVICES['laptop']} --label restricted=yes") == ["alice"]
    assert reboot_without_daemon("remove guest") == ["alice", "laptop"]


@pytest.mark.long
def test_the_daemon_remembers_a_mac_address_although_it_starts_before_the_network(router):
    def at_the_television(script):
        router._box.run("ip", "netns", "exec", "tv", "sh", "-ec", script)

    at_the_television(f"ip address del {DEVICES['tv']}/24 dev eth0")  # Nobody can find it anew.
    router.reboot()
    wait_for(lambda: router.connects("laptop", FORBIDDEN6), "IPv6", 30)
    assert router.show("ActiveState") == "active"
    assert not router.connects("tv", FORBIDDEN6)
    at_the_television(f"ip address add {DEVICES['tv']}/24 dev eth0; ip route add default via 192.168.1.1")


@pytest.mark.long
def test_a_typo_in_a_selector_does_not_reach_the_saved_rules(router):
    router.sh(f"systemctl stop dnsproxy; sed -i s/restricted:/restrcted:/ {POLICIES}/only-tv.yaml")
    router.sh("systemctl disable dnsproxy; systemctl enable dnsproxy-boot")
    router.reboot()
    assert router.free_clients() == ["alice", "laptop"]
    router.sh(f"sed -i s/restrcted:/restricted:/ {POLICIES}/only-tv.yaml; systemctl enable --now dnsproxy")


@pytest.mark.long
def test_each_way_out_lifts_a_closed_boot(router):
    failing = "/etc/systemd/system/dnsproxy.service.d/failing.conf"
    router.write(failing, "[Service]\nExecStartPre=test ! -e /etc/fail\nRestart=no\n")
    everybody = ["root", "alice", "tv", "laptop"]

    def fail_a_boot(free):
        router.sh("touch /etc/fail")
        router.reboot()
        assert router.show("ActiveState") == "failed"
        assert router.free_clients() == free

    fail_a_boot(["alice", "laptop"])
    router.sh("dnsproxy firewall off --all")
    assert router.free_clients() == everybody
    fail_a_boot(everybody)
    router.sh("rm /etc/fail; dnsproxy firewall on")

    fail_a_boot(["alice", "laptop"])
    router.sh("dnsproxy init host --undo")
    assert router.free_clients() == ["root", "alice", "laptop"]
    fail_a_boot(["root", "alice", "laptop"])

    router.sh("dnsproxy uninstall --yes")
    assert router.free_clients() == everybody
    assert "dnsproxy" not in router.sh("nft list tables; ls /var/lib /etc/systemd/system")


@pytest.mark.long
def test_an_image_that_was_set_up_without_the_printed_steps_boots(tmp_path):
    with Box(tmp_path / "box") as box:
        image = Machine(box)
        box.sh(f"mount -t proc proc {ROOT}/proc; chroot {ROOT} {DNSPROXY} init dyndns; umount {ROOT}/proc")
        image.offline("systemctl", "enable", "dnsproxy-dyndns")
        image.offline("systemctl", "mask", "systemd-networkd-wait-online")
        image.boot()
        assert image.show("ActiveState", "dnsproxy-dyndns") == "active", image.journal("dnsproxy-dyndns")
        assert image.sh("stat -c '%a %G' /etc/dnsproxy") == "750 dnsproxy-files\n"
