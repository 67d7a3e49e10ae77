"""A machine with NetworkManager that moves between two networks, and can share its connection."""

import json

from system.box import wait_for
from system.systemd import DNSPROXY, Machine

SETTINGS, POLICIES = "/etc/dnsproxy/dnsproxy.yaml", "/etc/dnsproxy/policies.d"
GATEWAYS = {"home": "192.168.1.1", "cafe": "192.168.2.1"}
ANSWERS = {"home": "93.184.216.1", "cafe": "93.184.216.2"}  # for all names below example.com and example
HOTSPOT = "10.42.0.1"


class Laptop(Machine):
    """It boots at home. `dns` is NetworkManager's setting of that name."""

    more_packages = "network-manager", "libnss-systemd"

    def __init__(self, box, dns):
        # `halt` asks `ip link show` for the first link, and "home" is a keyword there.
        super().__init__(box, ("cafe", "home", "hotspot"), self._plug_in)
        self.box = box
        self._lookups = 0
        box.sh("ip route add local 93.184.216.0/24 dev lo; ip netns add guest")
        box.write("/etc/netns/guest/resolv.conf", f"nameserver {HOTSPOT}\n")
        box.start("web", "busybox", "httpd", "-f", "-h", "/run")
        for network, gateway in GATEWAYS.items():
            box.sh(f"ip address add {gateway} dev lo")
            options = "-kqRhz", "--log-facility=-", "--pid-file", "--conf-file=/dev/null", "--local-ttl=3600"
            zone = "--local=/#/", f"--address=/example.com/example/{ANSWERS[network]}"
            box.start(network, "dnsmasq", *options, f"--listen-address={gateway}", *zone)
            self._add_profile(network, f"method=manual\naddress1={gateway}0/24,{gateway}\ndns={gateway}")
        self._add_profile("hotspot", "method=shared")
        self.write("/etc/NetworkManager/conf.d/dns.conf", f"[main]\ndns={dns}\nrc-manager=symlink\n")
        self.offline("sh", "-c", f"rm /etc/systemd/system/dnsproxy*; ln -s {DNSPROXY} /usr/local/bin")
        self.offline("systemctl", "mask", "systemd-networkd", "systemd-networkd-wait-online")
        if dns != "systemd-resolved":
            self.offline("sh", "-c", "systemctl mask systemd-resolved; cd /etc; rm resolv.conf; >resolv.conf")
        self.boot()

    def _add_profile(self, name, ipv4):
        path = f"/etc/NetworkManager/system-connections/{name}.nmconnection"
        connection = f"id={name}\ntype=ethernet\ninterface-name={name}\nautoconnect=false"
        self.write(path, f"[connection]\n{connection}\n[ipv4]\n{ipv4}\n[ipv6]\nmethod=ignore\n")
        self.offline("chmod", "600", path)

    def _plug_in(self):
        for number, (network, gateway) in enumerate(GATEWAYS.items()):
            self.box.sh(f"ip link set {network} address 02:00:00:00:00:0{number} up")
            self.box.sh(f"ip address add {gateway}/24 dev {network}")
        self.box.sh(f"""
            ip link set hotspot netns guest; ip -n guest link set hotspot up
            ip -n guest address add 10.42.0.5/24 dev hotspot; ip -n guest route add default via {HOTSPOT}
        """)

    def boot(self):
        super().boot()
        self.sh("nm-online --wait-for-startup --quiet; nmcli connection up home")

    def move(self, former, network):
        self.sh(f"nmcli connection down {former}; nmcli connection up {network}")

    def look_up(self, name=None, user="root"):
        """Return the address of a name, or "". By default, the name is one that no cache has."""
        self._lookups += 1
        name = name or f"name{self._lookups}.example.com"
        return self.program(f"--uid={user}", "getent", "ahostsv4", name).stdout.partition(" ")[0]

    def restrict(self, endpoint):
        labels = {"reserved:host": ""} if endpoint == "host" else {"reserved:endpoint": endpoint}
        policy = {
            "apiVersion": "dnsproxy/v1",
            "kind": "EgressPolicy",
            "metadata": {"name": f"restrict-{endpoint}"},
            "spec": {"endpointSelector": {"matchLabels": labels}, "allow": ["*.example.com:80"]},
        }
        self.write(f"{POLICIES}/restrict-{endpoint}.yaml", json.dumps(policy))
        self.sh("dnsproxy reload")

    def await_status(self, text, *, present=True):
        def is_reached():
            return (text in self.run("dnsproxy", "status", check=False).stdout) == present

        wait_for(is_reached, f"{text!r} to {'enter' if present else 'leave'} the status", 30)
