"""Booted machines that begin with an earlier release's package, and clients that watch them change."""

import json
import re
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

from system import packages
from system.box import wait_for
from system.sets_host import LISTED, OTHER, POLICIES, ROUTER, SITES, Host, commands_after
from system.systemd import ENTER, ROOT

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


class OwnPrograms:
    """The client that is the machine itself."""

    name = "host"

    def __init__(self, box, machine):
        self._box, self._machine = box, machine

    def keep_trying(self):
        self._machine.add_unit("trying", TRYING_UNIT)
        self._machine.sh("systemctl daemon-reload; systemctl start trying")

    def reaches(self, *targets):
        assert self._machine.show("ActiveState", "trying") == "active"
        return self._machine.reaches(*targets)

    def start_steady_client(self):
        """Return the place that has the client's /run, and the process."""
        self._machine.write("/root/client.py", STEADY_CLIENT.read_text())
        command = "systemd-run", "--quiet", "--wait", "--pipe", "python3", "/root/client.py"
        return self._machine, self._box.start(self.name, *ENTER, *command, "127.0.0.1", LISTED)


class Television:
    """The client behind the machine."""

    name = "tv"

    def __init__(self, box, machine):
        self._box, self._machine = box, machine

    def keep_trying(self):
        self._trying = self._box.start("trying", "ip", "netns", "exec", "tv", "bash", "-c", KEEP_TRYING)

    def reaches(self, *targets):
        assert self._trying.poll() is None
        return self._machine.tv_reaches(*targets)

    def start_steady_client(self):
        """Return the place that has the client's /run, and the process."""
        command = "ip", "netns", "exec", "tv", "env", "--ignore-environment", sys.executable, STEADY_CLIENT
        return self._box, self._box.start(self.name, *command, ROUTER, LISTED)


class Upgraded(Host):
    """A machine with an earlier release, and clients that keep sending to a forbidden address.

    A subclass chooses those clients. Its `set_up` runs `init`, which leaves them free until `restrict`.
    """

    kinds_of_clients = ()

    def __init__(self, box, release):
        self._release = release
        self._clients = [kind(box, self) for kind in self.kinds_of_clients]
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

    def upgrade(self):
        """Install the working tree, under a version that is higher than that of any release."""
        self._replace_package(packages.newer_deb(), packages.NEWER)

    def go_back(self):
        self._replace_package(packages.released_deb(self._release), self._release.version)

    def _replace_package(self, package, version):
        said = self.install_package(package)
        assert "warning" not in said.replace("dpkg: warning: downgrading", "")
        self.assert_runs(version)

    def assert_runs(self, version):
        """Expect that the daemon has this version, and that `status` succeeds."""
        self.sh("dnsproxy status")
        assert json.loads(self.run("dnsproxy", "status", "-o", "json").stdout)["version"] == version

    def forbidden_packets(self):
        return int(re.search(r"packets (\d+)", self._box.sh("nft list counter ip seen forbidden"))[1])

    def start_enforcing(self, files):
        for client in self._clients:
            client.keep_trying()
        self.set_up()
        self._box.sh("nft reset counters")
        wait_for(self.forbidden_packets, "a packet of a client that is still free", 30)
        for name, text in files.items():
            self.write(f"{POLICIES}/{name}.yaml", text)
        self.restrict()
        for client in self._clients:
            wait_for(lambda client=client: client.reaches(FORBIDDEN) == [False], "the restriction", 30)
        self._box.sh("nft reset counters")
        self.assert_runs(self._release.version)

    def assert_enforces(self, *allowed):
        expected = [True] * len(allowed) + [False, False]
        for client in self._clients:
            assert client.reaches(*allowed, OTHER, FORBIDDEN) == expected, client.name
        assert self.forbidden_packets() == 0

    def units(self):
        return self.run("sh", "-c", "grep -r '' /etc/systemd/system/dnsproxy* | sort").stdout

    @contextmanager
    def steady_traffic(self):
        """Expect that no query and no connection of any client fails during the block."""
        with ExitStack() as stack:
            for client in self._clients:
                stack.enter_context(self._steady_traffic_of(client))
            yield

    @contextmanager
    def _steady_traffic_of(self, client):
        def rounds():
            assert process.poll() is None, self._box.log(client.name) + self.journal()
            return int(place.run("cat", "/run/rounds", check=False).stdout or 0)

        place, process = client.start_steady_client()
        wait_for(rounds, "the first round")
        yield
        so_far = rounds()
        wait_for(lambda: rounds() > so_far + 1, "further rounds")
        place.run("touch", "/run/stop")
        assert process.wait(60) == 0, self._box.log(client.name)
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

    kinds_of_clients = (OwnPrograms,)

    def set_up(self):
        said = self.sh("dnsproxy init sets --now")
        self.sh(commands_after("Then point this machine at the proxy", said))

    def repeat_init(self):
        self.sh("dnsproxy init sets --now")

    def restrict(self):
        self.sh("dnsproxy reload; systemctl enable --now dnsproxy-rules")


class Router(Upgraded):
    """The client is a television behind the machine, under the firewall of `init router`."""

    kinds_of_clients = (Television,)

    def set_up(self):
        self.init("router --inside lan")

    def repeat_init(self):
        self.init("router")

    def restrict(self):
        self.sh("dnsproxy reload")
