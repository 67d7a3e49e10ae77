"""Networks and resolvers that come and go, with the real NetworkManager: the release part `networks`."""

import pytest
from system.box import wait_for
from system.laptop import ANSWERS, GATEWAYS, HOTSPOT, POLICIES, SETTINGS, Laptop

pytestmark = pytest.mark.release

HOME = GATEWAYS["home"]
KEPT, NO_SERVER = f'set `upstream.servers` to ["{HOME}"]', "no other server is known in this network"


def point_at_proxy(laptop):
    """Replace the home server in resolv.conf. NetworkManager leaves a link alone."""
    laptop.sh(f"echo nameserver {HOME} >/etc/mine.conf; ln -sf mine.conf /etc/resolv.conf; dnsproxy reload")
    assert laptop.look_up() == ANSWERS["home"]
    laptop.write("/etc/mine.conf", "nameserver 127.0.0.1\n")
    laptop.await_status(KEPT)
    wait_for(lambda: laptop.look_up() == ANSWERS["home"], "an answer of the previous server", 15)


def test_resolv_conf_is_pointed_at_the_proxy(box):
    laptop = Laptop(box, "default")
    laptop.init("host")
    point_at_proxy(laptop)
    laptop.restrict("host")
    laptop.reboot()
    assert laptop.look_up() == ANSWERS["home"]
    assert KEPT in laptop.sh("dnsproxy status")
    assert KEPT in laptop.sh("dnsproxy doctor")
    assert laptop.look_up("provider.example") == "", "only the daemon may look this name up, as for DynDNS"
    join_daemon = "echo $$ >/sys/fs/cgroup/system.slice/dnsproxy.service/cgroup.procs"
    assert ANSWERS["home"] in laptop.sh(f"{join_daemon}; getent ahostsv4 provider.example")

    # A second uplink is no move, but leaving the first one is.
    laptop.sh("nmcli connection modify cafe ipv4.route-metric 1; nmcli connection up cafe; dnsproxy reload")
    assert laptop.look_up() == ANSWERS["home"]
    laptop.sh("nmcli connection down home")
    laptop.await_status(NO_SERVER)
    laptop.move("cafe", "home")
    assert NO_SERVER in laptop.sh("systemctl restart dnsproxy; dnsproxy status", code=1)
    assert NO_SERVER in laptop.sh("dnsproxy doctor", code=1)

    # Another program takes the port, and ends again.
    point_at_proxy(laptop)
    laptop.sh("systemd-run --unit other dnsmasq -kRz -a 127.0.0.1 --address=/example.com/93.184.216.9")
    wait_for(lambda: laptop.look_up() == "93.184.216.9", "the other program's answer", 30)
    assert NO_SERVER in laptop.sh("systemctl stop other; dnsproxy reload; dnsproxy status", code=1)

    # The advice works, also in audit mode, where a client keeps the server that it has asked.
    laptop.sh(
        f"rm {POLICIES}/restrict-host.yaml; sed -i.old 's/servers: \\[\\]/servers: [{HOME}]/' {SETTINGS}"
    )
    assert "upstream.servers" not in laptop.sh("dnsproxy reload; dnsproxy status")
    assert laptop.look_up() == ANSWERS["home"]

    # The proxy itself has port 53, and the next network uses the same addresses.
    laptop.sh(f"sed s/:337/:53/ {SETTINGS}.old >{SETTINGS}; systemctl restart dnsproxy")
    point_at_proxy(laptop)
    assert KEPT in laptop.sh("dnsproxy check")
    box.sh("ip link set home address 02:00:00:00:00:99")
    laptop.move("home", "home")
    laptop.look_up()
    laptop.await_status(NO_SERVER)
    assert laptop.look_up() == ""


def test_the_host_keeps_dns_when_its_hotspot_ends(box):
    laptop = Laptop(box, "default")
    laptop.write(
        "/etc/NetworkManager/dnsmasq-shared.d/printer.conf", "address=/printer.example.com/93.184.216.7"
    )
    laptop.sh("nmcli connection up hotspot")
    wait_for(lambda: f"{HOTSPOT}:53" in laptop.sh("ss -lnu"), "the guests' dnsmasq", 30)
    laptop.init("router --inside hotspot")
    laptop.init("host")
    laptop.restrict("host")
    laptop.write(
        f"{POLICIES}/guest.yaml",
        "{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: guest}, spec: {addresses: [10.42.0.5]}}",
    )
    laptop.restrict("guest")
    answers = box.sh("ip netns exec guest dig +short printer.example.com www.example.com denied.example")
    assert answers.split() == ["93.184.216.7", ANSWERS["home"]]
    laptop.sh("nmcli connection down hotspot")
    wait_for(lambda: f"{HOTSPOT}:53" not in laptop.sh("ss -lnu"), "the end of that dnsmasq", 30)
    assert laptop.look_up() == ANSWERS["home"]


def test_only_a_move_outdates_cached_answers(box):
    laptop = Laptop(box, "systemd-resolved")
    laptop.sh("useradd alice; ip address add 2001:db8::1/64 dev home nodad")
    laptop.sh("dnsproxy init user alice; systemctl start dnsproxy")
    laptop.restrict("alice")
    laptop.sh("sed -i 's/^hosts:.*/hosts: dns/' /etc/nsswitch.conf")
    assert laptop.look_up("denied.example", "alice") == ""
    assert laptop.look_up("nas.example.com", "alice") == ANSWERS["home"]
    laptop.sh("""
        ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0
        ip link add veth1 up master docker0 type veth peer veth2; ip link set veth2 up
        echo 2 >/proc/sys/net/ipv6/conf/home/use_tempaddr
        ip address change 2001:db8::1/64 dev home nodad mngtmpaddr
    """)
    wait_for(lambda: laptop.sh("ip -6 address show temporary -tentative"), "a temporary address", 30)
    laptop.sh("resolvectl flush-caches; dnsproxy status")
    assert laptop.look_up("nas.example.com", "alice") == ANSWERS["home"]
    assert box.log("home").count("query[A] nas.example.com") == 1
    laptop.move("home", "cafe")
    wait_for(lambda: laptop.look_up("nas.example.com", "alice") == ANSWERS["cafe"], "the new address", 10)


def test_the_other_programs_of_an_exempt_user_are_explained(box):
    laptop = Laptop(box, "dnsmasq")
    wait_for(laptop.look_up, "NetworkManager's dnsmasq", 30)
    said = laptop.sh("dnsproxy init host")
    assert "other programs of that user cannot reach" in said
    laptop.take_steps(said)
    laptop.restrict("host")
    connect = "bash", "-c", "</dev/tcp/www.example.com/80"
    assert laptop.program("--uid=nobody", *connect).returncode == 1
    for target in ANSWERS["home"], "www.example.com":
        why = laptop.run("dnsproxy", "why", f"{target}:80", "-e", "host", check=False).stdout
        assert "nobody is in firewall.resolver_users" in why
    assert laptop.program(*connect).returncode == 0


def test_a_resolver_with_a_dynamic_user_comes_and_goes(box):
    laptop = Laptop(box, "default")
    laptop.sh("dnsproxy init host --upstream 127.0.0.2:5300")
    laptop.sh(f"sed -i '/host: true/a\\  resolver_users: [forwarder]' {SETTINGS}; systemctl start dnsproxy")
    laptop.restrict("host")
    missing = "there is no user 'forwarder'"
    laptop.await_status(missing)
    laptop.sh(f"systemd-run -u forwarder -p DynamicUser=yes dnsmasq -dRz -a 127.0.0.2 -p 5300 -S {HOME}")
    laptop.await_status(missing, present=False)
    assert laptop.look_up() == ANSWERS["home"]
    exemption = f"skuid {laptop.show('UID', 'forwarder')}"
    assert exemption in laptop.run("nft", "list", "ruleset").stdout
    laptop.sh("systemctl stop forwarder")
    laptop.await_status(missing)
    assert exemption not in laptop.run("nft", "list", "ruleset").stdout, "another service may get that ID"
