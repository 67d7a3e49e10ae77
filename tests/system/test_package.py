"""The Debian package under real systemd: installation, upgrades and removal."""

from contextlib import contextmanager
from pathlib import Path

import pytest
from releases.scenario import RELEASE_0_12
from system import packages
from system.box import Box, wait_for
from system.packages import NAME, NEWER
from system.systemd import DNSPROXY, ROOT, Machine, Server

from dnsproxy import __version__

# Public addresses, since the policies of `init` permit no others. They are local to the box.
GATEWAY, WAN = "93.184.215.53", "93.184.215.2"
GOOD, BAD, GRANTED = "www.example.com", "other.example.com", "granted.example.com"
SITES = {GOOD: "93.184.216.1", BAD: "93.184.216.2", GRANTED: "93.184.216.3"}
APT = "DEBIAN_FRONTEND=noninteractive apt-get --yes --quiet --no-install-recommends -o Dpkg::Use-Pty=0"
SETTINGS = "/etc/dnsproxy/dnsproxy.yaml"
POLICY = f"""
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: host}}
spec:
  endpointSelector: {{matchLabels: {{"reserved:host": ""}}}}
  allow: ["{GOOD}:80", "{GOOD}:7"]
"""


class Debian12(Machine):
    def __init__(self, box, *, installed=False):
        super().__init__(box, connect=self._plug_in, installed=installed)
        box.sh("ip route add local 93.184.216.0/24 dev lo")
        box.write("/run/www/index.html", "ok\n")
        box.start("web", "busybox", "httpd", "-f", "-h", "/run/www")
        box.start("echo", "busybox", "nc", "-ll", "-p", "7", "-e", "cat")
        self.network("wan", f"Address={WAN}/24", f"Gateway={GATEWAY}", f"DNS={GATEWAY}", "LLMNR=no")
        self.write("/root/client.py", Path(__file__).with_name("steady_client.py").read_text())
        box.sh(f"cp {packages.deb()} {ROOT}/root/first.deb; cp {packages.newer_deb()} {ROOT}/root")
        self.write("/etc/dpkg/dpkg.cfg.d/quick", "force-unsafe-io\n")
        self.offline("systemctl", "mask", "docker.socket", "docker", "containerd", "ssh", "podman-restart")

    def _plug_in(self):
        self._box.sh(f"ip link set wan up; ip address add {GATEWAY}/24 dev wan")
        records = (f"--host-record={name},{address}" for name, address in SITES.items())
        options = "-kRhz", "--pid-file", "--conf-file=/dev/null", "--local=/#/"
        self._box.start("dns", "dnsmasq", *options, f"--listen-address={GATEWAY}", *records)

    def start(self):
        self.boot()
        wait_for(lambda: self.reaches(GOOD, BAD) == [True, True], "the network")

    def reaches(self, *hosts):
        connect = "import socket, sys; socket.create_connection((sys.argv[1], 80), 20)"
        return [self.program("python3", "-c", connect, host).returncode == 0 for host in hosts]

    def restrict(self):
        assert "AUDITING" in self.init("host")
        self.write("/etc/dnsproxy/policies.d/audit.yaml", POLICY)
        self.sh("systemctl reload dnsproxy")
        self.assert_restricted()

    def assert_restricted(self):
        assert self.reaches(GOOD, BAD, SITES[BAD]) == [True, False, False]

    def assert_free(self):
        assert self.reaches(GOOD, BAD, SITES[BAD]) == [True, True, True]
        assert "dnsproxy" not in self.sh("nft list tables")

    @contextmanager
    def restart_under_traffic(self):
        """Expect that the block restarts the service, and that no query and no connection fails."""

        def rounds():
            assert self.show("ActiveState", "client") == "active", self.journal("client") + self.journal()
            return int(self.run("cat", "/run/rounds", check=False).stdout or 0)

        self.sh(
            f"rm -f /run/stop /run/rounds; systemd-run -qu client python3 /root/client.py {GATEWAY} {GOOD}"
        )
        wait_for(rounds, "the first round")
        before = self.show("InvocationID")
        yield
        assert self.show("InvocationID") not in (before, "")
        so_far = rounds()
        wait_for(lambda: rounds() > so_far + 1, "further rounds")
        self.sh("touch /run/stop")
        wait_for(lambda: self.show("ActiveState", "client") == "inactive", "the end of the client")

    def files_of_dnsproxy(self):
        return self.sh(
            "find /etc /usr /var/lib /var/log /run -name '*dnsproxy*' -not -path '/run/systemd/*'"
        ).split()


class Debian13(Debian12):
    release, packages = Server.release, Server.packages


@pytest.mark.parametrize("kind", [Debian12, pytest.param(Debian13, marks=pytest.mark.packaging)])
def test_install_enforce_upgrade_and_purge(box, kind):
    host = kind(box)
    host.start()
    host.sh(f"{APT} install /root/first.deb")
    assert "dnsproxy" not in host.sh("systemctl list-unit-files; systemctl list-units --all; ls /etc")
    host.assert_free()
    assert host.sh(f"dpkg --verify {NAME}") == ""
    host.restrict()
    host.write("/etc/systemd/system/worker.service", "[Service]\nExecStart=sleep infinity\n")
    host.init("unit worker")
    host.sh("systemctl start worker")
    assert "dnsproxy-gate@worker" in host.show("Requires", "worker")
    worker = host.show("MainPID", "worker")
    assert worker != "0"

    with host.restart_under_traffic():
        host.sh(f"{APT} install /root/newer.deb")
    assert NEWER in host.sh("dnsproxy status")
    host.assert_restricted()

    # The rules that close a boot are loaded without the program.
    assert "a boot is closed" in host.sh("dnsproxy firewall save")
    host.sh(f"echo 'typo: [' >>{SETTINGS}; {APT} remove {NAME}")
    host.assert_free()
    assert host.show("MainPID", "worker") == worker, "neither the upgrade nor the removal has stopped it"
    assert host.succeeds("test", "-s", SETTINGS)
    assert not host.succeeds("test", "-e", f"/usr/lib/{NAME}")
    host.halt()
    host.start()
    host.assert_free()
    assert "dnsproxy" not in host.sh("systemctl start worker; systemctl list-units --failed")

    host.sh(f"{APT} purge {NAME}")
    assert host.files_of_dnsproxy() == []


class WithAppArmor(Debian13):
    more_packages = ("apparmor",)


@pytest.mark.packaging
def test_the_apparmor_profile_compiles_and_gives_way_to_the_administrators(box):
    """The machine cannot load a profile, so this does not show its effect."""
    host, profile = WithAppArmor(box), f"/etc/apparmor.d/{NAME}"
    host.start()
    host.sh(f"{APT} install /root/first.deb")
    host.sh(f"apparmor_parser --skip-kernel-load --skip-cache {profile}")
    launcher = host.sh("readlink -f /usr/bin/dnsproxy").strip()
    assert f" {launcher} " in host.sh(f"cat {profile}")
    host.sh(f"{APT} remove {NAME}")
    assert not host.succeeds("test", "-e", profile)

    host.write("/etc/apparmor.d/dnsproxy", f'profile dnsproxy "{launcher}" flags=(unconfined) {{ userns, }}')
    host.sh(f"{APT} install /root/first.deb")
    assert not host.succeeds("test", "-e", profile)


@pytest.fixture(scope="module")
def taken_over(tmp_path_factory):
    """Debian 12, where the package has replaced an installation of 0.12.0 by pip."""
    with Box(tmp_path_factory.mktemp("takeover") / "box") as box:
        host = Debian12(box, installed=True)
        box.sh(f"""
            cd {ROOT}/opt/dnsproxy/lib/python3.11/site-packages
            rm -r dnsproxy {ROOT}/etc/systemd/system/dnsproxy*
            tar -xf {RELEASE_0_12.source}
            ln -s {DNSPROXY} {ROOT}/usr/local/bin
        """)
        host.start()
        host.restrict()
        assert RELEASE_0_12.version in host.sh("dnsproxy status")
        host.sh(f"""
            dnsproxy allow {GRANTED}:80 -e host --for 1h
            echo '# my edit' | tee -a {SETTINGS} /etc/systemd/system/dnsproxy-boot.service
            {APT} install /root/first.deb
            rm -r /opt/dnsproxy
        """)
        yield host


@pytest.mark.packaging
def test_the_package_takes_over_from_pip_with_settings_and_state(taken_over):
    host = taken_over
    assert __version__ in host.sh("/usr/local/bin/dnsproxy status")
    assert host.sh("grep -r /opt/ /etc/systemd/system", code=1) == ""
    assert host.sh(f"tail -qn1 {SETTINGS} /etc/systemd/system/dnsproxy-boot.service") == "# my edit\n" * 2
    host.assert_restricted()
    assert host.reaches(GRANTED) == [True]
    host.init("host")
    assert "dnsproxy-hold" not in host.show("Wants"), "`init` still knows the units that nobody has edited"


@pytest.mark.packaging
def test_an_error_in_the_settings_keeps_the_old_process(taken_over):
    host = taken_over
    before = host.show("InvocationID")
    said = host.sh(f"echo 'typo: 1' >>{SETTINGS}; dpkg-reconfigure {NAME}; sed -i '$d' {SETTINGS}")
    assert "typo" in said
    assert "systemctl restart dnsproxy.service" in said
    assert host.show("InvocationID") == before
    host.assert_restricted()


@pytest.mark.packaging
def test_the_service_follows_the_system_to_the_python_of_debian_13(taken_over):
    host = taken_over
    host._box.sh(f"cp -r {packages.python_of_trixie()} {ROOT}/root/trixie")
    host.write(
        "/root/script", f"{APT} install /root/trixie/*.deb; {APT} purge 'python3.11*' 'libpython3.11*'"
    )
    # Not in a unit, since the upgrade has systemd start itself again.
    host.run("env", "PATH=/usr/sbin:/usr/bin", "bash", "-e", "/root/script", timeout=600)
    assert host.sh(f"readlink /proc/{host.show('MainPID')}/exe") == "/usr/bin/python3.13\n"
    assert host.succeeds("test", "-e", f"/usr/lib/{NAME}/site/dnsproxy/__pycache__/config.cpython-313.pyc")
    assert host.succeeds("test", "-f", "/etc/dnsproxy/schemas/settings.json")
    host.sh("dnsproxy status")
    host.assert_restricted()


@pytest.mark.packaging
def test_removal_waits_until_the_machine_has_another_dns_server(taken_over):
    host = taken_over
    # The second restart gets a socket whose port it needs for another address.
    for address in "127.0.0.1:53", "0.0.0.0:53":
        host.sh(f"""
            systemctl stop systemd-resolved; rm /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf
            sed -i 's/^listen:.*/listen: ["{address}"]/; s/servers: \\[\\]/servers: [{GATEWAY}]/' {SETTINGS}
            systemctl restart dnsproxy
        """)
        assert "/etc/resolv.conf" in host.sh(f"{APT} purge {NAME}", code=100)
        host.sh("dnsproxy status")
        host.assert_restricted()
    assert "/etc/resolv.conf" in host.sh(f"echo 'typo: [' >>{SETTINGS}; {APT} purge {NAME}", code=100)
    host.sh(f"echo nameserver {GATEWAY} >/etc/resolv.conf; {APT} purge {NAME}")
    host.assert_free()
    assert host.files_of_dnsproxy() == []
