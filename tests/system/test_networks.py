"""Networks and resolvers that come and go, with the real NetworkManager: `make test-networks`."""

import pytest
from system.box import wait_for
from system.laptop import ANSWERS, GATEWAYS, POLICIES, SETTINGS, Laptop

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
    laptop.restrict_host()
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
    laptop.sh(f"rm {POLICIES}/mine.yaml; sed -i.old 's/servers: \\[\\]/servers: [{HOME}]/' {SETTINGS}")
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
