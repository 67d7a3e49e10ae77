"""`why` on a server that chooses a new port for each transfer, with curl and vsftpd."""

import re
import shlex
from itertools import count

import pytest
from helpers import needs
from helpers.patience import wait_for
from helpers.router.restricted_host import ADDRESSES, restricted_host

pytestmark = pytest.mark.kernel

NAME = "one.example.com"
FOUR, SIX = ADDRESSES["one"]
POLICY = f"allow:\n- {NAME}:21\n- {NAME}:ping\n- two.example.com:443"
VSFTPD = "listen_ipv6=YES\nlisten=NO\nrun_as_launching_user=YES\nanonymous_enable=YES\nseccomp_sandbox=NO\n"
DATA_PORTS = count(30_000, 100)


def downloads(host, address, folder):
    """Tell whether curl gets a file. The server takes a port that it has never used."""
    port, world = next(DATA_PORTS), host.site.world
    (folder / "file").write_text("content")
    (folder / "conf").write_text(f"{VSFTPD}anon_root={folder}\npasv_min_port={port}\npasv_max_port={port}\n")
    server = world.popen("vsftpd", str(folder / "conf"))
    try:
        wait_for(lambda: world.run("ss", "-Hltn", "sport = 21").stdout, "the FTP server")
        host.look_up("one")
        known = f"{NAME}:21:{f'[{address}]' if ':' in address else address}"
        curl = "curl", "-sm20", "--noproxy", "*", "--resolve", known, f"ftp://{NAME}/file"
        if host.machine.run(*curl, check=False).stdout == "content":
            return True
    finally:
        server.kill()
        server.wait()
    wait_for(lambda: port in refused_ports(host), "the record of the refusal")
    return False


def refused_ports(host):
    return [row.get("port") for row in host.site.admin("GET", "/v1/seen?endpoint=host")]


def why(host, *words):
    return host.site.dnsproxy("why", *words, "--config", host.site.config, check=False).stdout


def paste_last_command(host, said):
    host.site.dnsproxy(*shlex.split(re.findall("for good: dnsproxy (.*)", said)[-1]))


@pytest.mark.parametrize(("way", "address"), [("config/host", FOUR), ("our firewall", SIX)])
def test_after_several_high_ports_the_entry_without_ports_is_offered_and_works(way, address, tmp_path):
    needs.programs("vsftpd", "curl")
    with restricted_host(way) as host:
        # vsftpd binds its data port to the address, which in IPv6 has to be on an interface.
        host.site.world.run("ip", "address", "add", SIX, "dev", "lo", "nodad")
        host.site.await_refusal_log()
        assert host.edit(POLICY) == ""
        assert not downloads(host, address, tmp_path)
        said = why(host, "host")
        assert "all its ports" not in said
        paste_last_command(host, said)

        assert not downloads(host, address, tmp_path)
        said = why(host, "host")
        assert re.match(rf'- "{NAME}:30\d00/TCP"', said.splitlines()[1]), "the narrow entry comes first"
        assert re.search(rf'- "{NAME}"   # .*that opens all its ports', said)
        for other in f"{NAME}:22", "two.example.com:30000":
            assert "all its ports" not in why(host, other, "-e", "host")
        paste_last_command(host, said)

        assert downloads(host, address, tmp_path)
        assert host.open_services(host.look_up("two")[0]) == {"443/tcp", "443/udp"}
