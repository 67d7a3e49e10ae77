"""A restricted host with the real Avahi: the advice for `.local` names works when it is pasted."""

import shlex
import socket
from contextlib import suppress

import pytest
from helpers import needs
from helpers.patience import PATIENCE, wait_for
from helpers.router.firewall_world import control_group
from helpers.router.home import connects, document, native
from helpers.router.sites import site
from helpers.router.unit_site import command

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

PRINTER, HOST = "192.0.2.53", "192.0.2.1"


def start_avahi(machine, name):
    settings, log = machine.directory / f"{name}.conf", machine.directory / f"{name}.log"
    settings.write_text(f"[server]\nhost-name={name}\nenable-dbus=no\n")
    machine.popen(
        "avahi-daemon", "--no-drop-root", "--no-chroot", "--no-rlimits", f"--file={settings}", log=log
    )
    wait_for(lambda: "startup complete" in log.read_text(), "Avahi")


def finds_host(machine, timeout):
    with socket.socket(socket.AF_UNIX) as connection, suppress(TimeoutError):
        connection.settimeout(timeout)
        connection.connect(f"/proc/{machine.pid}/root/run/avahi-daemon/socket")
        connection.sendall(b"RESOLVE-HOSTNAME-IPV4 pi.local\n")
        return HOST in connection.recv(1024).decode()
    return False


@pytest.fixture
def host(tmp_path):
    needs.programs("avahi-daemon", "nsd")
    with control_group(tmp_path) as group, site() as made, made.serve(80), made.serve():
        for machine in made.router, made.world:
            machine.run("mount", "-t", "tmpfs", "tmpfs", "/run")
        made.nsd({"local": "nas A 198.51.100.1"})
        made.router.resolver("192.0.2.53")
        made.write(document("Endpoint", "host") + native("host", "nas.local:80"), firewall={"host": True})
        made.start(group)
        start_avahi(made.world, "printer")
        start_avahi(made.router, "pi")
        yield made


def paste(host, line):
    command(host, *shlex.split(line, comments=True)[1:])


def test_the_advice_opens_multicast_dns_and_then_one_port_of_the_device(host):
    def why(target):
        return host.admin("GET", f"/v1/why?endpoint=host&target={target}")

    def advice_of_allow(*options):
        done = command(host, "allow", "printer.local:80", "-e", "host", *options, check=False)
        assert done.returncode
        return done.stderr.splitlines()[-1].strip()

    assert why("nas.local:80")["fine"]
    assert why("db.cluster.local:80")["entry"] == '"db.cluster.local:80/TCP"'
    assert not finds_host(host.world, 0.5)
    for_avahi = why("printer.local:80")["advice"]
    printed = for_avahi.replace("--save", f"--save --config {host.config}")
    assert advice_of_allow() == printed
    assert command(host, "why", "printer.local:80", "-e", "host", check=False).stdout.count(printed) == 1
    assert for_avahi.partition("   #")[0] in command(host, "doctor", "-o", "json", check=False).stdout
    paste(host, for_avahi)
    wait_for(lambda: finds_host(host.world, PATIENCE), "the answer of the host")

    assert not connects(host.router, PRINTER, 80)
    assert why("printer.local:80")["entry"] == f'"{PRINTER}:80/TCP"'
    paste(host, advice_of_allow("--save"))
    assert connects(host.router, PRINTER, 80)
    assert not connects(host.router, PRINTER, 443)
    assert why("printer.local:80")["fine"]
    assert "no neighbour answers" in why("absent.local:80")["answer"]
