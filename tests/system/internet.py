"""A small internet for a box: a DNS server and web servers, in a namespace behind its default route."""

from system.box import require, wait_for

HOST, DNS = "198.51.100.1", "198.51.100.53"  # the box itself, and the server in its resolv.conf
SERVERS = "203.0.113.0/24"  # not public: name it in `policy.private`
GOOD, BAD = "203.0.113.1", "203.0.113.2"  # good.example and bad.example; both say `ok` on port 80


def connect(box):
    """Give the box its internet. `box.log("internet-dns")` has the queries that arrive there."""
    require("dnsmasq", "busybox")
    box.sh(f"""
        ip netns add internet
        ip link add uplink up type veth peer eth0 netns internet
        ip address add {HOST}/24 dev uplink
        for address in {DNS}/24 {GOOD} {BAD}; do ip -n internet address add $address dev eth0; done
        ip -n internet link set eth0 up
        ip -n internet route add default via {HOST}
        ip route add default via {DNS}
        echo nameserver {DNS} >/etc/resolv.conf
    """)
    box.write("/run/www/index.html", "ok\n")
    there = ("ip", "netns", "exec", "internet")
    zone = ("--local=/#/", f"--host-record=good.example,{GOOD},30", f"--host-record=bad.example,{BAD},30")
    box.start("internet-dns", *there, "dnsmasq", "-dqRh", "--conf-file=/dev/null", *zone)
    box.start("internet-web", *there, "busybox", "httpd", "-f", "-h", "/run/www")
    wait_for(lambda: box.succeeds("busybox", "wget", "-qO-", "http://good.example"), "the internet")
