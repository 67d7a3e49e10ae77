"""An earlier release's package gives way to this one on a booted machine, and nobody repeats `init`."""

import re
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from releases.scenario import LAST_RELEASE, RELEASE_0_12
from system import packages
from system.box import wait_for
from system.sets_host import LATER, LISTED, OTHER, POLICIES, ROUTER, SITES, Host, commands_after
from system.systemd import ENTER, ROOT

from dnsproxy import __version__

pytestmark = pytest.mark.packaging

STEADY_CLIENT = Path(__file__).with_name("steady_client.py")
FORBIDDEN = SITES[OTHER]
# The box has this table. It counts the packets that arrive at the forbidden address.
COUNTER = f"""
table ip seen {{
    counter forbidden {{ }}
    chain input {{ type filter hook input priority 0; ip daddr {FORBIDDEN} counter name forbidden; }}
}}
"""
KEEP_TRYING = f"while :; do echo >/dev/udp/{FORBIDDEN}/9; sleep 0.02; done 2>/dev/null"
# This unit runs from the first moment of a boot to the last.
TRYING_UNIT = f"[Unit]\nDefaultDependencies=no\n[Service]\nExecStart=bash -c '{KEEP_TRYING}'\n"
# This unit fails if its only lookup does, or the connection after it.
IMPATIENT_UNIT = f"""
[Unit]
Wants=network-online.target
After=network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=bash -c ': </dev/tcp/{LISTED}/7'
"""
SETS = '["4#inet#allowlist#allowed4", "6#inet#allowlist#allowed6"]'
# These files overlap, and the releases differ in the endpoints that they make of them.
HOST_FILES = {
    "audit": f"clients: [host]\nset: {SETS}\nallow: [{LISTED}]\n",
    "later": f"clients: [host]\nset: {SETS}\nallow: [{LATER}]\n",
}
TV_FILES = {
    "house": "clients: [10.1.0.0/24]\ndeny: [ads.example.net]\n",
    "players": f"clients: [10.1.0.20, 10.1.0.21]\nallow: [{LISTED}]\n",
    "tv": f"clients: [10.1.0.20]\nallow: [{LATER}]\n",
}
HOST_POLICY = f"""
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: host}}
spec:
  endpointSelector: {{matchLabels: {{"reserved:host": ""}}}}
  set: {SETS}
  allow: [{LISTED}, {LATER}]
"""
TV_POLICY = f"""
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {{name: tv, labels: {{kind: tv}}}}
spec: {{addresses: [10.1.0.20]}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: tv}}
spec:
  endpointSelector: {{matchLabels: {{kind: tv}}}}
  allow: [{LISTED}, {LATER}]
"""


class Upgraded(Host):
    """A machine with an earlier release, and a client that keeps sending to a forbidden address.

    A subclass chooses that client. Its `set_up` runs `init`, which leaves the client free until `restrict`.
    Its `start_steady_client` returns the place that has the client's /run, and the process.
    """

    def __init__(self, box, release):
        self._release = release
        super().__init__(box)

    def prepare(self):
        self._box.run("nft", "--file", "-", input=COUNTER)
        self._box.write("/run/www/index.html", "ok\n")
        self._box.start("web", "busybox", "httpd", "-f", "-h", "/run/www")
        self.write("/etc/dpkg/dpkg.cfg.d/quick", "force-unsafe-io\n")
        self.add_unit("impatient", IMPATIENT_UNIT)

    def add_unit(self, name, text):
        self.write(f"/etc/systemd/system/{name}.service", text)
        self.offline("systemctl", "add-wants", "multi-user.target", f"{name}.service")

    def install(self):
        self.install_package(packages.released_deb(self._release))

    def install_package(self, package):
        self._box.run("cp", package, f"{ROOT}/root/dnsproxy.deb")
        return self.sh("dpkg --install /root/dnsproxy.deb")

    def forbidden_packets(self):
        return int(re.search(r"packets (\d+)", self._box.sh("nft list counter ip seen forbidden"))[1])

    def start_enforcing(self, files):
        self.set_up()
        self._box.sh("nft reset counters")
        wait_for(self.forbidden_packets, "a packet of the client that is still free", 30)
        for name, text in files.items():
            self.write(f"{POLICIES}/{name}.yaml", text)
        self.restrict()
        wait_for(lambda: self.client_reaches(FORBIDDEN) == [False], "the restriction", 30)
        self._box.sh("nft reset counters")

    def assert_enforces(self, *allowed):
        assert self.client_reaches(*allowed, OTHER, FORBIDDEN) == [True] * len(allowed) + [False, False]
        assert self.forbidden_packets() == 0

    def units(self):
        return self.run("sh", "-c", "grep -r '' /etc/systemd/system/dnsproxy* | sort").stdout

    @contextmanager
    def steady_traffic(self):
        """Expect that no query and no connection of the client fails during the block."""

        def rounds():
            assert client.poll() is None, self._box.log("client") + self.journal()
            return int(place.run("cat", "/run/rounds", check=False).stdout or 0)

        place, client = self.start_steady_client()
        wait_for(rounds, "the first round")
        yield
        so_far = rounds()
        wait_for(lambda: rounds() > so_far + 1, "further rounds")
        place.run("touch", "/run/stop")
        assert client.wait(60) == 0, self._box.log("client")
        place.run("rm", "/run/stop", "/run/rounds")

    def assert_booted_well(self):
        state = self.run("systemctl", "is-system-running", "--wait", check=False).stdout
        assert state == "running\n", self.sh("systemctl list-units --failed")
        assert self.show("ActiveState", "impatient") == "active"
        assert self.show("ActiveState", "dnsproxy-wait") == "active", "the network has waited for the daemon"
        assert self.show("ExecMainStatus", "dnsproxy-wait") == "0", "124 would be its timeout"
        assert self.show("NRestarts") == "0"
        assert "ordering cycle" not in self.run("journalctl", "--boot").stdout


class WithSets(Upgraded):
    """The client is the machine itself, under the rules of `init sets`."""

    def prepare(self):
        super().prepare()
        self.add_unit("trying", TRYING_UNIT)

    def set_up(self):
        said = self.sh("dnsproxy init sets --now")
        self.sh(commands_after("Then point this machine at the proxy", said))

    def repeat_init(self):
        self.sh("dnsproxy init sets --now")

    def restrict(self):
        self.sh("dnsproxy reload; systemctl enable --now dnsproxy-rules")

    def client_reaches(self, *targets):
        assert self.show("ActiveState", "trying") == "active"
        return self.reaches(*targets)

    def start_steady_client(self):
        self.write("/root/client.py", STEADY_CLIENT.read_text())
        command = "systemd-run", "--quiet", "--wait", "--pipe", "python3", "/root/client.py"
        return self, self._box.start("client", *ENTER, *command, "127.0.0.1", LISTED)


class Router(Upgraded):
    """The client is a television behind the machine, under the firewall of `init router`."""

    def set_up(self):
        self._trying = self._box.start("trying", "ip", "netns", "exec", "tv", "bash", "-c", KEEP_TRYING)
        self.init("router --inside lan")

    def repeat_init(self):
        self.init("router")

    def restrict(self):
        self.sh("dnsproxy reload")

    def client_reaches(self, *targets):
        assert self._trying.poll() is None
        return self.tv_reaches(*targets)

    def start_steady_client(self):
        command = "ip", "netns", "exec", "tv", "env", "--ignore-environment", sys.executable, STEADY_CLIENT
        return self._box, self._box.start("client", *command, ROUTER, LISTED)


@pytest.mark.parametrize(
    ("kind", "files"), [(WithSets, HOST_FILES), (Router, TV_FILES)], ids=["host", "router"]
)
def test_an_upgrade_with_short_files_and_the_way_back(box, kind, files):
    def replace_package(package, version):
        with machine.steady_traffic():
            said = machine.install_package(package)
        assert "warning" not in said.replace("dpkg: warning: downgrading", "")
        assert version in machine.sh("dnsproxy status")

    def reboot():
        machine.reboot()
        machine.assert_booted_well()
        machine.assert_enforces(SITES[LATER], LISTED, LATER)

    machine = kind(box, LAST_RELEASE)
    machine.start_enforcing(files)
    machine.assert_enforces(LISTED, LATER)
    assert LAST_RELEASE.version in machine.sh("dnsproxy status")

    replace_package(packages.deb(), __version__)
    machine.assert_enforces(SITES[LATER])  # The client has looked that address up before the upgrade.
    reboot()

    machine.repeat_init()  # The changelog asks for this step, so the old program meets the new units.
    replace_package(packages.released_deb(LAST_RELEASE), LAST_RELEASE.version)
    if kind is WithSets:  # The television's endpoint has another name there, so it has to ask again.
        machine.assert_enforces(SITES[LATER])
    machine.assert_enforces(LISTED, LATER)
    reboot()


@pytest.mark.parametrize(
    ("kind", "files"),
    [(WithSets, {"audit": HOST_POLICY}), (Router, {"tv": TV_POLICY})],
    ids=["host", "router"],
)
def test_an_upgrade_and_a_reboot_with_the_units_of_0_12_0(box, kind, files):
    machine = kind(box, RELEASE_0_12)
    machine.start_enforcing(files)
    machine.assert_enforces(LISTED)
    assert RELEASE_0_12.version in machine.sh("dnsproxy status")
    units, invocation = machine.units(), machine.show("InvocationID")

    with machine.steady_traffic():
        assert "warning" not in machine.install_package(packages.deb())
    assert machine.show("InvocationID") != invocation
    assert __version__ in machine.sh("dnsproxy status")
    machine.assert_enforces(LISTED, LATER)

    machine.reboot()
    machine.assert_booted_well()
    machine.assert_enforces(SITES[LATER], LISTED)  # The client has looked that address up before the reboot.
    assert __version__ in machine.sh("dnsproxy status")
    assert machine.units() == units

    # The upgrade alone has closed a boot at which the daemon fails.
    machine.sh("cp /etc/dnsproxy/dnsproxy.yaml /root; echo 'typo: [' >>/etc/dnsproxy/dnsproxy.yaml")
    machine.reboot()
    assert machine.show("ActiveState") == "failed"
    assert machine.show("ActiveState", "dnsproxy-boot") != "failed"
    machine.assert_enforces()

    machine.sh("cp /root/dnsproxy.yaml /etc/dnsproxy; systemctl start dnsproxy")
    if kind is Router:
        machine.repeat_init()
        assert machine.show("ActiveState", "dnsproxy-save.path") == "active"
        assert "up to date" in machine.sh("dnsproxy doctor || true")
    machine.assert_enforces(LISTED)
