"""The router shares an address with a second one, by the real keepalived with a virtual MAC address."""

import pytest
from system.box import Box, require, wait_for
from system.installations import Installation

SHARED, PEER = "10.1.0.254", "10.1.0.2"
# The other router and the client are on a switch, whose other port leads to our interface `client`.
NETWORK = f"""
    for name in peer switch; do ip netns add $name; done
    ip -n client link set eth0 netns switch
    ip -n switch link add br0 up type bridge mcast_snooping 0
    ip -n switch link set eth0 up master br0
    for name in client peer; do
        ip -n switch link add to-$name up master br0 type veth peer eth0 netns $name
        ip -n $name link set eth0 up
    done
    ip -n peer address add {PEER}/24 dev eth0
    ip -n client address add 10.1.0.5/24 dev eth0
    ip -n client route add default via {SHARED}
    sysctl -w net.ipv4.conf.client.arp_announce=2  # Or the client learns our real MAC address as well.
"""
KEEPALIVED = """
vrrp_instance lan {{
    version 3
    interface {interface}
    use_vmac
    virtual_router_id 51
    priority {priority}
    advert_int 0.3
    virtual_ipaddress {{
        {shared}/24
    }}
}}
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The tests are the life of this router, in order. The other router has the higher priority."""
    require("keepalived")
    with Box(tmp_path_factory.mktemp("vrrp") / "box") as box:
        site = Installation(box, "router")
        site.server = SHARED
        box.sh(NETWORK)
        start_keepalived(box, "ours", "client", 100)
        wait_for(lambda: is_active(site), "the shared address", 30)
        yield site


def start_keepalived(box, name, interface, priority, *runner):
    box.write(f"/run/{name}.conf", KEEPALIVED.format(interface=interface, priority=priority, shared=SHARED))
    files = f"--use-file=/run/{name}.conf", f"--pid=/run/{name}.pid", f"--vrrp_pid=/run/{name}-vrrp.pid"
    box.start(name, *runner, "keepalived", "--dont-fork", "--log-console", "--no-syslog", "--vrrp", *files)


def is_active(site):
    return SHARED in site.sh("ip address")


def findings(site, code):
    return [finding for finding in site.status()["findings"] if finding["code"] == code]


def test_an_unlisted_virtual_interface_is_named(site):
    wait_for(lambda: site.traffic().forbidden_connection, "a way around the firewall", 30)
    (finding,) = findings(site, "outside-firewall")
    assert "vrrp.51" in finding["fix"]


def test_clients_are_served_through_an_interface_that_appears_after_the_start(site):
    site.box.stop("ours")
    site.sh("sed -i 's/inside: ./&vrrp*, /' dnsproxy.yaml")
    site.restart()
    start_keepalived(site.box, "ours", "client", 100)
    wait_for(lambda: is_active(site) and site.traffic() == site.meant, "the policy's verdicts", 20)
    assert site.status()["findings"] == []


def test_an_address_behind_another_inside_interface_still_counts_as_forged(site):
    list_counter = "nft list chain inet dnsproxy dnsproxy/forged"
    before = site.sh(list_counter)
    site.sh("ip link set other-end up; ip route add 10.1.0.5 dev other")
    site.sh(f"ip netns exec client busybox ping -c1 -W1 {SHARED} || true; ip route delete 10.1.0.5")
    assert site.sh(list_counter) != before


def test_the_other_router_is_named_and_the_fix_leaves_one_active(site):
    start_keepalived(site.box, "theirs", "eth0", 200, "ip", "netns", "exec", "peer")
    (finding,) = wait_for(lambda: findings(site, "vrrp-refused"), "the finding", 20)
    assert finding["subject"] == PEER
    assert is_active(site), "a stranger must not take the address away"
    site.sh(finding["fix"])
    wait_for(lambda: not is_active(site), "the standby", 20)
    wait_for(lambda: not findings(site, "vrrp-refused"), "the end of the finding", 20)


def test_a_policy_that_restricts_the_other_router_is_named(site):
    site.sh("sed -i 's/{matchLabels.*/{}/' policies/policy.yaml; dnsproxy reload")
    (finding,) = wait_for(lambda: findings(site, "vrrp-refused"), "the finding", 20)
    explained = site.box.run("sh", "-c", finding["fix"], check=False)
    assert "router-10-1-0-2" in explained.stdout, explained.stderr
    wait_for(lambda: is_active(site), "two active routers", 20)
    site.box.sh(explained.stdout.partition("for good: ")[2].splitlines()[0])
    wait_for(lambda: not is_active(site), "the standby", 20)


def test_the_standby_takes_over(site):
    site.box.stop("theirs")
    wait_for(lambda: is_active(site) and site.traffic() == site.meant, "the policy's verdicts", 20)
