"""A server that runs the programs, and that is also the router of a device.

device ── lan ── server ── wan ── the box, with the internet
"""

from concurrent.futures import ThreadPoolExecutor

import yaml
from system.box import wait_for
from system.programs.debian import Chroot, MachineWithPrograms, busybox
from system.programs.internet import DNS
from system.programs.zone import SEARCH_DOMAIN
from system.systemd import ROOT

PLACES = "host", "tv"  # the names of their endpoints
DEVICE_MAC = "02:00:00:00:00:20"  # as in router.md
AUTHORITY = "/etc/ssl/certs/ca-certificates.crt"
RESOLVED = "[Resolve]\nLLMNR=no\nMulticastDNS=no\n"
# A connection that has ended leaves the kernel's table at once, as it seems to at the real times.
FORGET_CONNECTIONS = """
net.netfilter.nf_conntrack_udp_timeout = 1
net.netfilter.nf_conntrack_udp_timeout_stream = 1
net.netfilter.nf_conntrack_tcp_timeout_time_wait = 1
net.netfilter.nf_conntrack_tcp_timeout_close = 1
"""


class Office:
    """The server has booted, with all programs and without dnsproxy."""

    def __init__(self, box, internet, programs):
        self._box, self.internet, self._programs = box, internet, programs
        self._units = list(dict.fromkeys(unit for program in programs for unit in program.units))
        self._connect_device()
        self.server = MachineWithPrograms(box, ("wan", "lan"), self._plug_in, installed=False)
        self.device = Chroot(box, "device", "device")
        self.places = dict(zip(PLACES, (self.server, self.device), strict=True))
        for name, place in self.places.items():
            place.write(AUTHORITY, internet.authority)
            place.write("/etc/systemd/resolved.conf", RESOLVED)
            for program in self.programs_of(name):
                for path, text in program.files.items():
                    place.write(path, text)
        self._set_up_server()
        self.server.boot()
        self._start_device()

    def _connect_device(self):
        """The device hangs on a switch, so that it keeps its link while the server reboots."""
        self._box.sh(f"""
            ip netns add device; ip link add switch up type bridge
            ip link add port up master switch type veth peer eth0 address {DEVICE_MAC} netns device
            ip -n device -batch - <<END
                link set lo up
                link set eth0 up
                address add 192.168.1.20/24 dev eth0
                address add 2001:db8:1::20/64 dev eth0 nodad
                route add default via 192.168.1.1
                route add ::/0 via 2001:db8:1::1
END
        """)

    def _plug_in(self):
        self._box.sh(f"""
            ip link set lan up master switch
            ip link set wan up; ip address add {DNS}/24 dev wan; ip address add 2001:db8::53/64 dev wan nodad
            ip route add 192.168.1.0/24 via 93.184.215.2; ip route add 2001:db8:1::/64 via 2001:db8::2
        """)

    def _set_up_server(self):
        server = self.server
        server.network(
            "wan", "Address=93.184.215.2/24", f"Gateway={DNS}", "Address=2001:db8::2/64",
            "Gateway=2001:db8::53", f"DNS={DNS}", f"Domains={SEARCH_DOMAIN}",
        )  # fmt: skip
        server.network("lan", "Address=192.168.1.1/24", "Address=2001:db8:1::1/64", "IPForward=yes")
        server.write("/etc/sysctl.d/conntrack.conf", FORGET_CONNECTIONS)
        self._box.run("cp", busybox(), f"{ROOT}/usr/local/bin")
        server.offline("systemctl", "mask", "postgresql", "unbound-resolvconf", "e2scrub_reap")
        server.offline("systemctl", "enable", *self._units)

    def _start_device(self):
        device = self.device
        device.write("/etc/systemd/resolved.conf", f"{RESOLVED}DNS={DNS}\nDomains={SEARCH_DOMAIN}\n")
        device.sh("ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf")
        device.start("resolved", "/lib/systemd/systemd-resolved")
        device.start("unbound", "unbound -d")
        wait_for(lambda: device.sh("ss -Hlnu src 127.0.0.53 or sport = 5353").count("\n") == 2, "the device")

    def restart_programs(self):
        """Have all programs ask for their names again, as the guides say before an audit."""
        self.server.run("systemctl", "restart", *self._units)
        for name in "resolved", "unbound":
            self._box.stop(f"device-{name}")
        self._start_device()

    def programs_of(self, place):
        return [program for program in self._programs if place == "host" or program.behind_router]

    def output(self, place, script):
        """Return what a script prints in a place, with its errors."""
        name = f"/root/script{abs(hash(script))}"  # systemd-run would replace the variables in an argument
        self.places[place].write(name, script)
        done = self.places[place].program("bash", "-e", name)
        return (done.stdout + done.stderr).strip()

    def failures(self, selects=lambda _: True):
        """Use each program once in each of its places. Return the outputs that are not the right result."""
        runs = [(place, program) for place in PLACES for program in filter(selects, self.programs_of(place))]
        with ThreadPoolExecutor(4) as pool:
            outputs = pool.map(lambda run: self.output(run[0], run[1].script), runs)
        return {
            f"{place}: {program.name}": output
            for (place, program), output in zip(runs, outputs, strict=True)
            if output != program.result
        }

    def init(self, arguments):
        """Run `init`, and then the steps that it prints."""
        said = self.server.sh(f"dnsproxy init {arguments}")
        self.server.sh(said.partition("\nNext:\n")[2].partition("\n\n")[0])

    def allow(self, entries):
        """Write a policy for both places by hand."""
        policies = [
            {
                "apiVersion": "dnsproxy/v1",
                "kind": "EgressPolicy",
                "metadata": {"name": f"by-hand-{place}"},
                "spec": {"endpointSelector": {"matchLabels": labels}, "allow": list(dict.fromkeys(entries))},
            }
            for place, labels in zip(
                PLACES, ({"reserved:host": ""}, {"reserved:endpoint": "tv"}), strict=True
            )
        ]
        self.server.write("/etc/dnsproxy/policies.d/by-hand.yaml", yaml.safe_dump_all(policies))
        self.server.sh("dnsproxy reload")

    def delete_lines(self, places):
        """Delete lines of the policies, each given as FILE:LINE."""
        scripts = {}
        for place in places:
            file, _, line = place.rpartition(":")
            scripts[file] = scripts.get(file, "") + f"{line}d;"
        for file, script in scripts.items():
            self.server.run("sed", "-i", script, file)
        self.server.sh("dnsproxy reload")
