"""Machines without systemd: "Run it in the foreground" of docs/sets-recipes.md, its network, and a router."""

import re
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from ipaddress import ip_address
from itertools import cycle
from pathlib import Path

import pytest
import trustme
from helpers.guides import readme
from helpers.guides.guide_end import assert_ends_well
from helpers.guides.sets_guide import NETWORK, ONE_MACHINE, RECIPES, block, blocks, policy_for_ready_rules
from system.box import require, wait_for
from system.docker import Docker
from system.image import RUN, TREE, project_image
from system.sets_host import (
    CLONE,
    DYNDNS,
    GATEWAY,
    LATER,
    USUAL,
    VIDEO,
    WAN,
    Host,
    connect_to,
    follow,
    start_daemon,
)
from system.systemd import ROOT

from dnsproxy.state.journal import Batch
from dnsproxy.state.store import Store
from dnsproxy.wire.names import from_text

SECTION = "Run it in the foreground"
START, POINT, REFUSE, GO_BACK = blocks(SECTION, "sh")
LISTED, MATCHED, OTHER = "example.com", "en.wikipedia.org", "example.org"
GIT, DOCS = "git.example.com", "docs.example.com"  # for one machine of a network
SITES = {name: f"93.184.216.{number}" for number, name in enumerate((LISTED, MATCHED, OTHER, GIT, DOCS), 1)}
PRIVATE = {"mock.wikipedia.org": "192.0.2.7", "other.wikipedia.org": "192.0.2.8"}
# The sites that a busy host has visited in a week, and those that it has yet to visit.
VISITED = {f"old{number}.wikipedia.org": str(ip_address("20.0.0.1") + number) for number in range(8000)}
UNVISITED = {f"new{number}.wikipedia.org": str(ip_address("21.0.0.1") + number) for number in range(200)}
STATE = f"nft list ruleset; cat /etc/resolv.conf; find /etc /run /var {CLONE} ! -name 'box-*' | sort"
LOSS = """
table ip loss {
    chain queries { type filter hook input priority 0; udp dport 53 numgen inc mod 7 0 counter drop; }
    chain answers { type filter hook output priority 0; udp sport 53 numgen inc mod 9 4 counter drop; }
}
"""


@pytest.fixture
def host(box):
    """A box with an internet, a DynDNS provider, and those files of a clone that the section uses."""
    require("dnsmasq", "busybox", "nft", "make", "dig")
    box.sh(f"""
        mkdir {CLONE}; cd {TREE}; cp -a Makefile pyproject.toml requirements config {CLONE}
        ln -s {sys.prefix} {CLONE}/.venv
        ip netns add internet
        ip link add wan up type veth peer eth0 netns internet
        ip -n internet link set eth0 up; ip -n internet link set lo up
        ip -n internet address add {GATEWAY}/24 dev eth0
        ip -n internet route add local 93.184.216.0/24 dev lo
        ip address add {WAN}/24 dev wan; ip route add default via {GATEWAY}
    """)
    # As in a container, the file is a mount point, which cannot be replaced.
    box.write("/run/resolv.conf", f"search wikipedia.org\nnameserver {GATEWAY}\n")
    box.sh("mount --bind /run/resolv.conf /etc/resolv.conf")

    there, authority = ("ip", "netns", "exec", "internet"), trustme.CA()
    records = (f"--host-record={name},{address},300" for name, address in (SITES | DYNDNS | PRIVATE).items())
    box.write("/run/sites", "".join(f"{address} {name}\n" for name, address in (VISITED | UNVISITED).items()))
    options = "-kRh", "--pid-file", "--conf-file=/dev/null", "--local=/#/", "--addn-hosts=/run/sites"
    box.start("dns", *there, "dnsmasq", *options, *records)
    box.start("echo", *there, "busybox", "nc", "-ll", "-p", "7", "-e", "cat")
    box.write("/run/ca.pem", authority.cert_pem.bytes().decode())
    box.write(
        "/run/provider.pem", authority.issue_cert(*DYNDNS).private_key_and_cert_chain_pem.bytes().decode()
    )
    box.start(
        "provider", *there, sys.executable, Path(__file__).with_name("provider.py"), "/run/provider.pem"
    )
    wait_for(lambda: reaches(box, OTHER) == [True], "the internet")
    return box


def reaches(host, *targets):
    return [host.succeeds(*connect_to(target)) for target in targets]


def dnsproxy(host, *words):
    (export,) = re.findall("export .*", REFUSE)
    return follow(host, f"{export}; dnsproxy {' '.join(words)}", check=False)


def test_the_section_from_the_sets_to_the_way_back(host):
    host.write("/etc/dyndns-password", "secret\n")
    host.sh("chmod 600 /etc/dyndns-password")
    before = host.sh(STATE)
    start_daemon(host, START)

    assert f"elements = {{ {SITES[LISTED]} " in follow(host, POINT)
    follow(host, POINT)  # A reader who repeats the step must not lose the copy.
    assert reaches(host, LISTED, OTHER, SITES[OTHER]) == [True, False, True]

    assert "your firewall rules restrict default/host" in follow(host, REFUSE)
    assert reaches(host, SITES[MATCHED], OTHER, SITES[OTHER]) == [False] * 3
    assert reaches(host, LISTED, MATCHED, "en") == [True] * 3

    assert "update" not in host.log("provider")
    follow(host, "sed -i 's/enabled: false/enabled: true/' config/host/policies.d/dyndns.yaml")
    wait_for(lambda: WAN in dnsproxy(host, "domains", "list"), "the address")
    wait_for(lambda: f"hostname=home.example.de&myip={WAN}" in host.log("provider"), "the update")
    mentioned = ["the previous servers are used"]
    assert_ends_well(RECIPES.name, lambda *words: dnsproxy(host, *words), host.log("daemon"), mentioned)

    host.stop("daemon", "INT")
    start_daemon(host, START)  # resolv.conf now leads to the proxy itself.
    assert reaches(host, MATCHED, SITES[OTHER]) == [True, False]

    host.stop("daemon", "INT")
    follow(host, GO_BACK)
    assert host.sh(STATE) == before
    assert reaches(host, LISTED, OTHER) == [True, True]


def add_machines(host):
    """Put a laptop and a desktop behind the host's interface lan0."""
    host.sh(f"""
        ip link add lan0 up type bridge; ip address add 10.88.0.1/24 dev lan0
        echo 1 >/proc/sys/net/ipv4/ip_forward; ip -n internet route add 10.88.0.0/24 via {WAN}
    """)
    for name, address in ("laptop", "10.88.0.5"), ("desktop", "10.88.0.6"):
        host.write(f"/etc/netns/{name}/resolv.conf", "nameserver 10.88.0.1\n")
        host.sh(f"""
            ip netns add {name}; ip link add {name} up master lan0 type veth peer eth0 netns {name}
            ip -n {name} link set eth0 up; ip -n {name} address add {address}/24 dev eth0
            ip -n {name} route add default via 10.88.0.1
        """)


def test_a_network_shares_the_sets_and_one_of_its_machines_gets_more_names(host):
    def reached_by(machine, *targets):
        return [host.succeeds("ip", "netns", "exec", machine, *connect_to(target)) for target in targets]

    def save_policy(name, text):
        host.write(f"{CLONE}/config/host/policies.d/{name}.yaml", text)
        assert "are in effect" in dnsproxy(host, "reload")

    of_network, of_laptop = map(policy_for_ready_rules, ("The policy", ONE_MACHINE))
    add_machines(host)
    follow(
        host, """rm config/host/*/dyndns.yaml; sed -i '/^listen/s/]/, "10.88.0.1:53"]/' config/host/*.yaml"""
    )
    start_daemon(host, START)
    follow(host, POINT + REFUSE)

    save_policy("names", of_network)
    follow(host, f"cat >>config/host/rules.nft <<'END'\n{block(NETWORK, 'nft')}END\n{REFUSE}")
    assert reached_by("desktop", LISTED, OTHER, SITES[OTHER]) == [True, False, False]
    assert reaches(host, MATCHED, SITES[OTHER]) == [True, False]

    save_policy("laptop", of_laptop)
    assert reached_by("desktop", GIT, SITES[GIT]) == [False, False]
    assert reached_by("laptop", GIT, LISTED, DOCS, SITES[DOCS]) == [True, True, False, False]
    assert reached_by("desktop", GIT, SITES[GIT]) == [False, True], "the set is shared"

    (export,) = re.findall("export .*", REFUSE)
    assert "laptop.yaml" in follow(host, f"{export}; {block(ONE_MACHINE, 'sh')}")
    assert reached_by("laptop", DOCS, SITES[OTHER]) == [True, False]
    assert reached_by("desktop", DOCS) == [False]
    assert "your firewall rules restrict" in dnsproxy(host, "status")
    mentioned = ["the previous servers are used"]
    assert_ends_well(RECIPES.name, lambda *words: dnsproxy(host, *words), host.log("daemon"), mentioned)


def test_a_router_restricts_a_device_without_systemd(host):
    def laptop_reaches(*targets):
        return [host.succeeds("ip", "netns", "exec", "laptop", *connect_to(target)) for target in targets]

    add_machines(host)
    assert '"Without systemd"' in follow(host, ".venv/bin/dnsproxy init router --inside lan0")
    host.write("/etc/dnsproxy/policies.d/laptop.yaml", f"clients: [10.88.0.5]\nallow: [{LISTED}]\n")
    assert laptop_reaches(SITES[OTHER]) == [True]

    follow(host, ".venv/bin/dnsproxy firewall close")
    assert laptop_reaches(SITES[OTHER]) == [False]

    start_daemon(host, ".venv/bin/dnsproxy run")
    assert laptop_reaches(LISTED, OTHER, SITES[OTHER]) == [True, False, False]
    assert follow(host, ".venv/bin/dnsproxy status").split()[:2] == ["state", "ENFORCING:"]


def test_the_advice_can_be_pasted(host):
    start_daemon(host, START)
    lookups = f"dig @127.0.0.1 {' '.join(PRIVATE)} >/dev/null; nft list set inet allowlist allowed4"
    assert "elements" not in host.sh(lookups)

    why = re.search("goes into no set: see `(.*)` address=192.0.2.7", host.log("daemon"))[1]
    assert '"entry": null' in host.sh(f"{why} -o json"), "scripts get an entry only if something blocks"
    host.sh(re.search("for good: (.*)", host.sh(why))[1])
    assert re.findall(r"192[\d.]+", host.sh(lookups)) == ["192.0.2.7"]

    for command in ("status", "doctor"):
        said = dnsproxy(host, command)
        assert "`nameserver 127.0.0.1`" in said
        assert "init sets" not in said

    host.stop("daemon", "INT")
    for command in ("run", "doctor"):
        as_in_container = f"setpriv --bounding-set -net_admin .venv/bin/dnsproxy {command}"
        said = follow(host, f"{as_in_container} -c config/host/dnsproxy.yaml 2>&1", check=False)
        assert "--cap-add NET_ADMIN" in said
        assert not re.search("as root|systemctl|install nftables", said)


def test_a_container_without_ipv6_gets_no_error(host):
    host.sh("echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6")
    start_daemon(host, START)
    assert "ERROR" not in follow(host, POINT + REFUSE + "dnsproxy doctor")


@pytest.mark.parametrize("mode", ["enforce", "audit"])
def test_doctor_without_root_does_not_take_the_redirect_for_the_upstream_server(host, mode):
    follow(host, f"echo 'mode: {mode}' >>config/host/policies.d/names.yaml; rm config/host/*/dyndns.yaml")
    start_daemon(host, START)
    follow(host, "nft -f config/host/rules.nft")
    doctor = ".venv/bin/dnsproxy doctor --config config/host/dnsproxy.yaml"

    said = follow(host, f"setpriv --bounding-set -net_admin,-net_raw {doctor}", check=False)
    assert "this proxy itself" not in said
    assert "cannot query the upstream servers" in said
    assert "over UDP answers" in follow(host, doctor, check=False)


class ResolvedHost(Host):
    """Its programs ask systemd-resolved whatever resolv.conf says, as on Fedora."""

    more_packages = ("bind9-dnsutils",)


def test_the_section_beside_systemd_resolved(box):
    host = ResolvedHost(box)
    box.sh(f"cp -r {TREE}/config {ROOT}")
    host.sh(f"sed -i s/{LISTED}/{USUAL}/ /config/host/policies.d/names.yaml; nft -f /config/host/sets.nft")
    host.sh("systemd-run --unit=terminal -p Type=notify dnsproxy run --config /config/host/dnsproxy.yaml")
    assert "elements" in host.sh(POINT.replace(LISTED, USUAL))

    # The reader has overlooked the sentence on local resolvers, and follows the advice of `status`.
    wait_for(lambda: "127.0.0.53 is a local resolver" in host.sh("dnsproxy status || true"), "the advice", 30)
    host.sh(f"sed -i 's/servers: ../servers: [{GATEWAY}]/' /config/host/dnsproxy.yaml")
    host.sh(f"echo '  - {LATER}' >>/config/host/policies.d/names.yaml; dnsproxy reload")
    assert host.reaches(LATER) == [True]  # Now systemd-resolved has an address that is in no set.

    host.sh(REFUSE)
    assert host.reaches(USUAL, LATER, VIDEO) == [True, True, False]

    host.sh(f"systemctl stop terminal\n{GO_BACK}")
    assert host.reaches(VIDEO) == [True]


def test_the_readmes_first_example_fills_a_set_and_blocks_nothing(host):
    start_daemon(host, readme.FIRST_TERMINAL)

    commands = readme.LOOK_UP, readme.LIST_SET, readme.LOOK_UP_OTHER
    printed = "".join(f"$ {command}\n{follow(host, command)}" for command in commands)

    assert printed.expandtabs(4) == readme.RESULT
    assert reaches(host, OTHER) == [True]

    def paste(command, **options):
        return follow(host, f"{readme.FOR_OTHER_COMMANDS}; cd /; {command}", **options)

    assert paste("dnsproxy check").rstrip().endswith(": ok")
    assert "/etc/dnsproxy/dnsproxy.yaml" not in paste("dnsproxy doctor 2>&1", check=False)
    paste(re.search("for good: (.*)", paste(f"dnsproxy why {OTHER}", check=False))[1])
    assert SITES[OTHER] in host.sh(f"dig @127.0.0.1 {OTHER} >/dev/null; nft list set inet allowlist allowed4")


def store_a_week(host, folder):
    """Give the daemon the state of a week, in which the visits were spread evenly."""
    batch, key, now, hour = Batch(whole=True), "default/host", time.time(), 3600
    for number, (text, address) in enumerate(VISITED.items()):
        name, packed = from_text(text), ip_address(address).packed
        visited_at = now - 7 * 24 * hour * number / len(VISITED)
        expiry = visited_at + hour
        if expiry > now:
            batch.tables["lookups"].rows[key, name] = [(key, name, expiry, visited_at, hour, (packed,))]
        else:
            batch.tables["zombies"].rows[key, packed] = [(key, packed, expiry, expiry, (name,))]
    with closing(Store(folder)) as store:
        store.write(batch)
    host.sh(f"mkdir -p /var/lib/dnsproxy; cp -r {folder} /var/lib/dnsproxy/foreground")


def test_the_readmes_first_example_denies_a_name_after_a_week_and_fails_no_lookup(host, tmp_path):
    def addresses_in_the_set():
        return set(re.findall(r"\d+(?:\.\d+){3}", host.sh("nft list set inet allowlist allowed4")))

    def deny_and_reload():
        follow(host, f"echo 'deny: [{', '.join(denied)}]' >>config/host/policies.d/names.yaml")
        follow(host, ".venv/bin/dnsproxy reload --config config/host/dnsproxy.yaml")
        return addresses_in_the_set()

    store_a_week(host, tmp_path / "state")
    start_daemon(host, readme.FIRST_TERMINAL)
    assert follow(host, readme.LOOK_UP).startswith(SITES[LISTED])
    assert addresses_in_the_set() == {SITES[LISTED], *VISITED.values()}

    leased, *kept, idle = VISITED
    denied = leased, idle
    expected = {SITES[LISTED], *(VISITED[name] for name in kept)}
    with ThreadPoolExecutor() as pool:
        reloading = pool.submit(deny_and_reload)
        for known, new in zip(cycle(kept), cycle(UNVISITED)):
            answers = host.sh(f"dig +short +tries=1 @127.0.0.1 {known} {new}").split()
            assert answers == [VISITED[known], UNVISITED[new]]
            expected.add(UNVISITED[new])
            if reloading.done():
                break

    assert reloading.result().isdisjoint(VISITED[name] for name in denied)
    assert addresses_in_the_set() == expected
    assert host.sh(f"dig @127.0.0.1 {' '.join(denied)}").count("status: NXDOMAIN") == 2


def test_the_image_can_take_the_place_of_the_daemon(host):
    Docker(host).load(project_image())
    follow(host, "nft -f config/host/sets.nft")
    follow(host, RUN.replace("-v /etc/dnsproxy:", "-v $PWD/config/host:"))
    wait_for(lambda: "] ready" in host.sh("docker logs dnsproxy 2>&1"), "the proxy")

    follow(host, POINT + "nft -f config/host/rules.nft")

    assert reaches(host, LISTED, MATCHED, OTHER, SITES[OTHER]) == [True, True, False, False]


@pytest.mark.parametrize("has_systemctl", [False, True], ids=["no systemd", "an image with systemd"])
def test_init_writes_its_files_and_names_the_section(host, has_systemctl):
    # A service cannot see a clone in a home or in /tmp, so `init` would refuse to run from there.
    host.sh(f"cp -r {TREE}/dnsproxy {CLONE}; mkdir /opt/bin; ln -s {shutil.which('nft')} /opt/bin")
    if has_systemctl:
        host.sh("ln -s /bin/false /opt/bin/systemctl")

    said = follow(host, f"PATH=/opt/bin {CLONE}/.venv/bin/python -m dnsproxy init sets")

    (section,) = re.findall('see "(.*)" in docs/install.md', said)
    assert f"### {section}\n" in (TREE / "docs/install.md").read_text()
    assert ("systemctl" in said) == ("learn host --apply" in said) == has_systemctl
    assert host.succeeds("test", "-e", "/etc/systemd/system/dnsproxy.service")


def test_the_first_screen_of_the_readme_behind_a_link_that_loses_packets(host):
    there, servers = ("ip", "netns", "exec", "far"), ("93.184.217.1", "93.184.217.2")
    sites = {f"n{number}.wikipedia.org": f"93.184.216.{number}" for number in range(10, 110)}
    host.sh(f"""
        ip netns add far
        ip link add far up type veth peer eth0 netns far
        ip -n far link set eth0 up
        ip address add 93.184.217.9/24 dev far
        printf 'nameserver %s\\n' {" ".join(servers)} >/etc/resolv.conf
    """)
    records = [f"--host-record={name},{address},300" for name, address in (SITES | sites).items()]
    for server in servers:
        host.sh(f"ip -n far address add {server}/24 dev eth0")
        options = "-kRhz", "--pid-file", "--conf-file=/dev/null", "--local=/#/", f"--listen-address={server}"
        host.start(server, *there, "dnsmasq", *options, *records)
        wait_for(lambda: host.succeeds("dig", "+time=1", f"@{server}", LISTED), "a server")  # noqa: B023
    host.write("/run/loss.nft", LOSS)
    host.sh("ip netns exec far nft -f /run/loss.nft")

    start_daemon(host, readme.FIRST_TERMINAL)
    assert follow(host, f"{readme.LOOK_UP}; {readme.LIST_SET}").count(SITES[LISTED]) == 2
    for name, address in sites.items():
        lookup = f"dig +short +tries=1 @127.0.0.1 {name}"
        assert host.sh(f"{lookup}; nft get element inet allowlist allowed4 {{ {address} }}").startswith(
            address
        )
    drops = re.findall(r"packets (\d+)", host.sh("ip netns exec far nft list ruleset"))
    assert min(map(int, drops)) >= 10
    assert re.search(rf"{servers[0]}:53 ok \(\d+ ms\)", dnsproxy(host, "status"))
