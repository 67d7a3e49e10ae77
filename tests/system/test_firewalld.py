"""The real firewalld and ufw on a router, set up by the printed commands and by docs/dns-servers.md."""

import re
from itertools import product
from pathlib import Path

import dns.exception
import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.home import (
    BLUE,
    BLUE6,
    BY_RED,
    BY_UPSTREAM,
    OFFICE,
    PROXY,
    ask,
    connects,
    document,
    native,
    passes,
)
from helpers.router.home import home as make_home
from helpers.router.own_rulesets import ALLOWLIST, CLOSED, CONTAINERS, JOBS, NO_DNS, TEMPLATE, UPSTREAM
from helpers.router.sites import asking_the_proxy
from system.cache import debian

MANUAL = Path(__file__).parents[2] / "docs" / "dns-servers.md"
PACKAGES = "firewalld", "dbus", "libpam-systemd", "systemd-sysv", "ufw", "iptables", "procps"


def enter_debian(home):
    """Give the router's network a Debian with files of its own. Return a way to run scripts there."""
    folder = home.directory / "debian"
    folder.mkdir()
    root = folder / "root"
    layers = f"lowerdir={debian('trixie', *PACKAGES)},upperdir={folder}/changes,workdir={folder}/work"
    mounting = f"""
        mount -t tmpfs tmpfs {folder}; mkdir {root} {folder}/changes {folder}/work
        mount -t overlay overlay -o {layers} {root}
        mount -t proc proc {root}/proc; mount --rbind /dev {root}/dev; mkdir -p {root}/run/dbus
    """
    home.router.run("sh", "-ec", mounting)
    enter = "chroot", str(root)

    def run(script, check=True):
        return home.router.run(*enter, "sh", "-ec", script, check=check, timeout=PATIENCE).returncode == 0

    return run


def start_firewalld(home):
    run, enter = enter_debian(home), ("chroot", str(home.directory / "debian/root"))
    home.router.popen(*enter, "dbus-daemon", "--system", "--nofork", "--nopidfile")
    wait_for(lambda: run("test -S /run/dbus/system_bus_socket", check=False), "D-Bus")
    home.router.popen(*enter, "firewalld", "--nofork", "--nopid")
    wait_for(lambda: run("firewall-cmd --state", check=False), "firewalld")
    return run


def test_the_printed_command_lets_queries_in_and_the_manual_lets_connections_out():
    with make_home() as home, home.office():

        def losses():
            return home.admin("GET", "/v1/status")["lost-queries"]

        def doctor():
            return home.dnsproxy("doctor", "--config", home.config, check=False).stdout

        home.apply(native("app", "*.good.test:443"))
        run = start_firewalld(home)
        with pytest.raises((OSError, dns.exception.Timeout)):
            ask(home.app, "www.good.test", PROXY, timeout=1)
        assert ask(home.app, "www.good.test", BLUE) == BY_UPSTREAM  # firewalld accepts all behind NAT
        (loss,) = wait_for(losses, "the loss")
        run(loss["fix"])
        wait_for(lambda: not losses(), "the report to end")
        assert ask(home.app, "www.good.test", PROXY) == BY_UPSTREAM
        with pytest.raises((OSError, dns.exception.Timeout)):  # the outside interface is in the same zone
            ask(home.world, "www.good.test", PROXY, timeout=1)
        run("firewall-cmd --permanent --zone=work --change-interface=office; firewall-cmd --reload")
        assert ask(home.app, "www.good.test", PROXY) == BY_UPSTREAM

        assert not connects(home.app, BY_UPSTREAM)
        assert "another table drops connections from br0" in doctor()
        run(re.search(r"```sh\n(firewall-cmd .*?)```", MANUAL.read_text(), re.DOTALL)[1])
        for tcp, server in product((False, True), (PROXY, BLUE, BLUE6)):
            assert ask(home.app, "www.good.test", server, tcp=tcp) == BY_UPSTREAM
            assert ask(home.app, "denied.test", server, tcp=tcp) == "NXDOMAIN"
        assert connects(home.app, BY_UPSTREAM)
        assert not connects(home.app, "203.0.113.66")
        assert not passes(home.guest, OFFICE)
        assert not re.search(r"(?m)^(FAIL|WARN)", doctor())


def test_the_commands_for_ufw_open_one_connection_or_the_way_out():
    with make_home() as home, home.office():
        run = enter_debian(home)
        run("ufw logging off; ufw --force enable; ufw allow in on br0 to any port 53")
        home.apply(native("app", "*.good.test:443", BY_RED))
        assert ask(home.app, "www.good.test", PROXY) == BY_UPSTREAM
        run(home.advice_of_why("www.good.test:443"))
        assert connects(home.app, BY_UPSTREAM)
        assert not passes(home.app, BY_RED)
        assert not passes(home.guest, BY_UPSTREAM)

        run("ufw --force delete 2")
        said = home.dnsproxy("doctor", "--config", home.config, check=False).stdout
        run(re.search(r"ufw route allow(?:.*(?:;|&&)\n)*.*", said)[0])
        assert connects(home.guest, BY_RED)
        assert not passes(home.guest, OFFICE)


def leave_to_own_rules(home):
    """Restrict the router and its network by rules of the user's. Return a way to get the findings."""
    home.router.run("sh", "-ec", TEMPLATE + CONTAINERS.replace('"client"', '"br0"'))
    policies = ""
    for name, labels, sets in (("host", {"reserved:host": ""}, ALLOWLIST), ("lan", {"app": "lan"}, JOBS)):
        spec = {"endpointSelector": {"matchLabels": labels}, "set": list(sets), "allow": ["*.good.test"]}
        policies += document("EgressPolicy", name, **spec)
    home.configure(policies, firewall={}, listen=["127.0.0.1:53", f"{PROXY}:53"])
    home.amend(upstream=asking_the_proxy(home), sets={"with_ports": [*ALLOWLIST, *JOBS]})
    (home.policies / "endpoints.yaml").write_text(document("Endpoint", "lan", addresses=["10.10.0.0/24"]))
    home.start()
    return lambda: home.admin("GET", "/v1/status")["findings"]


def assert_restricted(home):
    for machine, server in ((home.router, "127.0.0.1"), (home.app, PROXY)):
        assert ask(machine, "www.good.test", server) == BY_UPSTREAM
        assert connects(machine, BY_UPSTREAM)
        assert not passes(machine, BY_RED)


@pytest.mark.long
def test_own_rules_work_beside_firewalld_after_the_printed_fix():
    with make_home() as home:
        findings = leave_to_own_rules(home)
        run = start_firewalld(home)
        finding, of_dns = findings()
        assert of_dns["code"] == NO_DNS
        run(of_dns["fix"])
        assert (finding["code"], finding["subject"]) == (CLOSED, "default/lan")
        assert ask(home.app, "www.good.test", PROXY) == BY_UPSTREAM
        assert not connects(home.app, BY_UPSTREAM)
        run(finding["fix"])
        assert findings() == []
        assert_restricted(home)


@pytest.mark.long
def test_own_rules_work_beside_ufw_after_the_printed_fixes():
    with make_home() as home:
        findings = leave_to_own_rules(home)
        run = enter_debian(home)
        run("ufw default deny outgoing; ufw --force enable")
        found = findings()
        assert sorted(finding["code"] for finding in found) == [NO_DNS, UPSTREAM, CLOSED, CLOSED]
        for finding in found:
            run(finding["fix"])
        assert findings() == []
        assert_restricted(home)
