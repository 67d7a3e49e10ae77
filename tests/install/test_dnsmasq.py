"""Whom a running dnsmasq asks and serves, by its command line and its files."""

import subprocess
from contextlib import contextmanager

import pytest

from dnsproxy.cli import init
from dnsproxy.install import dnsmasq
from dnsproxy.install.setups import SETTINGS
from dnsproxy.sources import inputs

FILES = {"stub": "nameserver 127.0.0.53\n", "real": "nameserver 192.0.2.1\n"}


@pytest.fixture
def running(tmp_path, monkeypatch):
    """Return a context manager for the ID of a process that has these options and files."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(dnsmasq, "SETTINGS", "dnsmasq.conf")
    monkeypatch.setattr(dnsmasq, "RESOLV_CONF", "stub")
    (tmp_path / "d").mkdir()

    @contextmanager
    def start(options, files):
        for name, text in (FILES | files).items():
            (tmp_path / name).write_text(text)
        (tmp_path / "wait").write_text("echo; read line")
        command = ["sh", "wait", *options.split()]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            process.stdout.readline()
            yield process.pid

    return start


@pytest.mark.parametrize(
    ("options", "files", "expected"),
    [
        ("", {}, True),
        ("-r real", {}, False),
        ("-kRh", {}, False),
        ("-rreal -u Robert", {}, False),
        ("-uRobert", {}, True),
        ("--resolv-file=real --resolv-file stub", {}, True),
        ("--no-resolv -S 127.0.0.53#53", {}, True),
        ("", {"dnsmasq.conf": "#no-resolv\nserver=192.0.2.1\n"}, True),
        ("", {"dnsmasq.conf": "no-resolv  # Mine.\nserver=192.0.2.1\n"}, False),
        ("-R", {"dnsmasq.conf": "server=/vpn.example/127.0.0.53\n"}, False),
        ("-C other", {"dnsmasq.conf": "no-resolv\n", "other": "conf-file=other\n"}, True),
        ("-7 d,.dpkg-old", {"d/mine": 'resolv-file = "real"\n'}, False),
        ("-7 d,.dpkg-old", {"d/mine.dpkg-old": "no-resolv\n", "d/mine~": "no-resolv\n"}, True),
        ("", {"dnsmasq.conf": "conf-dir=d/,*.conf\n", "d/a.conf": "no-resolv\n"}, False),
        ("", {"dnsmasq.conf": "conf-dir=d/,*.conf\n", "d/a.txt": "no-resolv\n"}, True),
    ],
)
def test_whether_it_asks_systemd_resolved(running, options, files, expected):
    with running(options, files) as pid:
        assert dnsmasq.asks_resolved(pid) == expected


LAN = "192.168.1.1"  # the address of br-lan
OFF_LOOPBACK = "except-interface=lo\nbind-dynamic\ninterface=br-lan\n"
SERVERS = {
    "libvirt": ("--conf-file=default.conf --leasefile-ro", {"default.conf": OFF_LOOPBACK}, True),
    "NetworkManager": (f"--conf-file=/dev/null --except-interface=lo --listen-address={LAN}", {}, True),
    "LXC": (f"--conf-file= --listen-address {LAN} --except-interface=lo --interface=br-lan", {}, True),
    "short options": ("-C /dev/null -zI lo -i br-*", {}, True),
    "a list of addresses": (f"-C /dev/null -I lo -a 10.9.0.1,{LAN}", {}, True),
    "another network": ("--conf-file=/dev/null --except-interface=lo --interface=docker0", {}, False),
    "the system's": ("", {"dnsmasq.conf": "interface=br-lan\n"}, False),
    "the system's beside systemd-resolved": ("", {"dnsmasq.conf": OFF_LOOPBACK}, False),
    "one that includes the system's": ("-C own", {"own": f"conf-file=dnsmasq.conf\n{OFF_LOOPBACK}"}, False),
    "started by hand": ("--conf-file=own", {"own": "interface=br-lan\n"}, False),
}


@pytest.mark.parametrize(("options", "files", "is_for_guests"), SERVERS.values(), ids=SERVERS)
def test_a_server_that_ends_with_its_network_does_not_become_the_upstream(
    run, running, tmp_path, monkeypatch, options, files, is_for_guests
):
    monkeypatch.setattr(init, "_owners", lambda _: [4711])
    with running(f"-r real {options}", files) as pid:
        monkeypatch.setattr(init, "_other_dns_servers", lambda: {pid: "dnsmasq"})
        for command in "router --inside br-lan", "host":
            assert "Next" in run(command, dns_listeners=frozenset([LAN]))
    settings = inputs.settings(tmp_path / SETTINGS)
    upstream = [server.address for server in settings.upstream.servers]
    assert (upstream, settings.dns.servers) == (([], [LAN]) if is_for_guests else ([LAN], []))
    assert settings.firewall.resolver_users == [4711]
