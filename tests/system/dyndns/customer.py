"""A machine with a line to the provider of provider.py, and with dnsproxy on the provider's clock."""

import time
from contextlib import suppress
from datetime import datetime

import yaml
from helpers.router.sites import ask_admin
from system.box import wait_for
from system.dyndns.provider import AUTHORITY, PASSWORD, RESOLVER, ZONE

from dnsproxy.dyndns.pacing import FAMILY_WAIT, SECOND_LOOK

NETWORK4, NETWORK6 = "84.130.17.", "2003:c8::"
STEP = 301  # seconds of one jump. That is more than the default `interval`, so each jump leads to a pass.


def ipv4(number):
    return f"{NETWORK4}{number}"


def ipv6(number):
    return f"{NETWORK6}{number}"


class Customer:
    """The network namespace `host`, whose record has that name too. Its addresses end with 20 at first."""

    def __init__(self, provider, host, folder):
        self.provider, self.host, self.folder = provider, host, folder
        self.fqdn, self.password_file = f"{host}.{ZONE}", folder / "password"
        self._box, self._clock = provider.box, provider.clock
        self._running = set()
        self._at_home = "ip", "netns", "exec", host, "env", f"SSL_CERT_FILE={AUTHORITY}"
        self._at_home += f"DNSPROXY_CONFIG={folder}/settings.yaml", *self._clock.prefix

    def __enter__(self):
        self.provider.add_host(self.host)
        self._box.sh(f"""
            ip netns add {self.host}
            ip netns exec {self.host} sysctl -qw net.ipv6.conf.default.accept_dad=0
            ip link add line type veth peer name wan netns {self.host}
            sysctl -qw net.ipv6.conf.line.accept_dad=0
            ip address add {ipv4(1)}/24 dev line; ip address add {ipv6(1)}/64 dev line; ip link set line up
            ip -n {self.host} link set lo up; ip -n {self.host} link set wan up
        """)
        self._set_addresses(ipv4(20), ipv6(20))
        settings = {
            "listen": ["127.0.0.1:337"],
            "policy": {"directory": "policies"},
            "state": {"directory": "state"},
            "admin": {"socket": "admin.sock"},
        }
        (self.folder / "settings.yaml").write_text(yaml.safe_dump(settings))
        (self.folder / "policies").mkdir()
        self.password_file.touch(0o600)
        self.password_file.write_text(PASSWORD)
        return self

    def __exit__(self, *error):
        for name in self._running:
            self._box.stop(name)
            print(self._box.log(name))  # pytest shows this if the test has failed.
        self._box.sh(f"ip link del line; ip netns del {self.host}")

    def _set_addresses(self, *addresses):
        commands = []
        for address in addresses:
            family, length, gateway = ("-6", 64, ipv6(1)) if ":" in address else ("-4", 24, ipv4(1))
            ip = f"ip -n {self.host} {family}"
            commands += [
                f"{ip} address flush dev wan scope global",
                f"{ip} address add {address}/{length} dev wan",
                f"{ip} route replace default via {gateway}",
            ]
        self._box.sh("\n".join(commands))

    def reconnect(self, *addresses):
        """Give the line other addresses, and wait until the daemon has dealt with them."""
        began = self._now()
        self._set_addresses(*addresses)
        # The daemon looks at once, and again a little later. Its status has whole seconds.
        wait_for(lambda: self._time_of("lastLoop") > began + SECOND_LOOK - 1, "the second look")
        self._await_rest()

    def ask_through_dnsmasq(self, *options):
        """Put a further cache between this machine and the provider's resolver."""
        basics = "-dqRh", "--conf-file=/dev/null", f"--server={RESOLVER}"
        self._start("dnsmasq", "dnsmasq", *basics, *options)
        self._box.write(f"/etc/netns/{self.host}/resolv.conf", "nameserver 127.0.0.1\n")
        probe = (
            "ip",
            "netns",
            "exec",
            self.host,
            "dig",
            "+time=1",
            ZONE,
            "SOA",
        )  # dig hangs under libfaketime.
        wait_for(lambda: self._box.succeeds(*probe), "dnsmasq")

    def write_domain(self, **spec):
        document = {
            "apiVersion": "dyndns.contrib.strato.com/v1alpha1",
            "kind": "Domain",
            "metadata": {"name": "home"},
            "spec": {"fqdn": self.fqdn, "password": {"file": str(self.password_file)}} | spec,
        }
        (self.folder / "policies/domain.yaml").write_text(yaml.safe_dump(document))

    def _start(self, name, *command):
        self._box.start(name, *self._at_home, *command)
        self._running.add(name)

    def start(self, command="run"):
        self._start("daemon", "dnsproxy", command)
        self._await_rest()

    def stop(self, signal="TERM"):
        self._box.stop("daemon", signal)
        self._running.remove("daemon")

    def dnsproxy(self, *words, **options):
        return self._box.run(*self._at_home, "dnsproxy", *words, **options)

    def shown(self):
        return self.dnsproxy("domains", "show", self.fqdn, check=False).stdout

    def at_provider(self):
        """Return how many updates the provider has got so far, followed by the addresses in its zone."""
        return len(self.provider.requests(self.host)), *self.provider.addresses(self.host)

    def await_requests(self, count):
        wait_for(lambda: len(self.provider.requests(self.host)) >= count, f"request {count}")
        self._await_rest()

    def pass_minutes(self, minutes):
        for _ in range(minutes // 5):
            self._clock.jump(STEP)
            self._await_rest()

    def _await_rest(self):
        """Wait until nothing is due soon. A jump during a request would look like a timeout."""
        wait_for(lambda: self._time_of("nextRun") > self._now() + FAMILY_WAIT, "the end of a pass")

    def _now(self):
        return time.time() + self._clock.ahead

    def _time_of(self, field):
        """Return a time from the record's status, or 0. The request also wakes the daemon after a jump."""
        with suppress(OSError):  # It does not listen yet.
            code, records = ask_admin(self.folder / "admin.sock", "GET", "/v1/domains")
            if code == 200 and records and records[0]["status"][field]:
                return datetime.fromisoformat(records[0]["status"][field]).timestamp()
        return 0
