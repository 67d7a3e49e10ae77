"""The guide "Sets for your own firewall" with real traffic. Settings, policies and rules are its blocks."""

from __future__ import annotations

import json
import re
import socket
import sys

import pytest
import yaml
from helpers.commands.answers import messages
from helpers.guides.sets_guide import ADMIT, CONTAINER, RECIPES, RELEASED, RESTRICT, VPN, block, blocks
from helpers.patience import PATIENCE, wait_for
from helpers.router import sites
from helpers.router.firewall_world import control_group
from helpers.router.home import connects, document
from helpers.router.sites import stop_server

pytestmark = pytest.mark.kernel

# Documentation prefixes count as private anyway. These are not allocated, and the site has no way out.
TODAY, TOMORROW = "3000:1::", "3000:2::"
ZONE = f"""
updates A 198.51.100.10
updates AAAA 2001:db8:1::10
other A 198.51.100.11
other AAAA 2001:db8:1::11
video A 198.51.100.10
video AAAA 2001:db8:1::10
a.cdn.video A 198.51.100.20
mine.video A 198.51.100.30
covered.video A 198.51.101.7
*.house AAAA {TODAY}5
*.house AAAA {TOMORROW}5
"""
both_guides = pytest.mark.parametrize("guide", [RECIPES, RELEASED], ids=["today", "0.5.0"])


@pytest.fixture
def site():
    with sites.site() as made, made.serve() as made.web:
        yield made


@pytest.fixture
def group(tmp_path):
    """A control group for the daemon. Ask for it before `site`, so that the daemon ends first."""
    with control_group(tmp_path) as made:
        yield made


def load(site, rules):
    site.router.run("nft", "-f", "-", stdin=f"flush ruleset\n{rules}")


def set_up(site, recipe, *listen, guide=RECIPES):
    settings = yaml.safe_load(block("Set up", "yaml", RELEASED))
    settings["listen"] += listen
    if recipe == CONTAINER:
        settings["sets"] = {"with_ports": re.findall(r'`"([46]#inet#jobs#\w+)"`', RECIPES.read_text())}
    site.write(block(recipe, "yaml", guide), **settings)
    (site.policies / "endpoints.yaml").unlink()
    load(site, block(recipe, "nft", guide))


def command(site, *arguments):
    return site.dnsproxy(*arguments, "--config", site.config, check=False)


def said(site, *arguments):
    return " ".join(command(site, *arguments).stdout.split())


def change_policy(site, text):
    (site.policies / "policy.yaml").write_text(text)
    assert command(site, "reload").returncode == 0


def resolve(namespace, server, name):
    name += ".example.com"
    return namespace.run("dig", "+short", f"@{server}", name, "A", name, "AAAA").stdout.split()


def reaches(namespace, address):
    try:
        sites.open_connection(namespace, address).close()
    except (ConnectionRefusedError, PermissionError):
        return False
    return True


def renumber(site, machine, prefix):
    """Replace the IPv6 prefix on the link between the router and a machine."""
    for namespace, peer, host in (site.router, machine, 1), (machine, site.router, 5):
        namespace.run("ip", "-6", "address", "flush", "dev", peer.name, "scope", "global")
        namespace.address(peer.name, f"{prefix}{host}/64")
    machine.run("ip", "-6", "route", "replace", "default", "via", f"{prefix}1")
    if machine is site.world:
        site.router.run("ip", "-6", "route", "replace", "2001:db8:1::/64", "via", f"{prefix}5")


def test_restrict_a_container(site):
    site.nsd({"example.com": ZONE})
    set_up(site, CONTAINER, "10.1.0.1:53")
    load(site, block(CONTAINER, "nft").replace("jobs0", "client"))
    site.start()
    assert not reaches(site.client, "198.51.100.10")
    assert [reaches(site.client, each) for each in resolve(site.client, "10.1.0.1", "updates")] == [True] * 2
    assert not resolve(site.client, "10.1.0.1", "other")
    assert not reaches(site.client, "2001:db8:1::11")

    change_policy(
        site, block(CONTAINER, "yaml").replace("matchName: updates.example.com", "other.example.com:443")
    )
    with site.serve(8443):
        for address in resolve(site.client, "10.1.0.1", "other"):
            assert [connects(site.client, address, port) for port in (443, 8443)] == [True, False]
    assert "your firewall rules" in said(site, "status")
    assert command(site, "status").returncode == 0


@pytest.mark.parametrize("listen", [["10.1.0.1:53"], []], ids=["with a listener", "without"])
def test_a_container_that_asks_another_server_is_sent_to_the_proxy(site, listen):
    site.nsd({"example.com": ZONE})
    set_up(site, CONTAINER, *listen)
    load(site, block(CONTAINER, "nft").replace("jobs0", "client"))
    site.start()
    site.await_refusal_log()
    site.client.run("dig", "+tries=1", "@192.0.2.53", "updates.example.com", check=False)
    advice = "make 10.1.0.1 its DNS server, as with DHCP or `docker run --dns 10.1.0.1`"
    wait_for(lambda: advice in said(site, "why", "10.1.0.5"), "the advice")
    assert ('add "10.1.0.1:53" to `listen`' in said(site, "why", "10.1.0.5")) == (not listen)


@both_guides
@pytest.mark.parametrize("recipe", [VPN, ADMIT])
def test_doctor_does_not_advise_our_firewall_for_a_recipe(site, recipe, guide):
    site.nsd({"example.com": ZONE})
    set_up(site, recipe, guide=guide)
    load(site, block(recipe, "nft").partition("\tchain")[0] + "}")
    site.start()
    advice = said(site, "doctor")
    assert "load your own rules" in advice
    assert "this host itself is not restricted" in advice
    assert not re.search(r"firewall\.(host|inside)", advice)


@pytest.mark.parametrize("resolve_line", ["", '  resolve: ["*"]\n'], ids=["without resolve", "with resolve"])
def test_doctor_warns_if_a_host_that_its_sets_restrict_asks_another_server(site, resolve_line):
    site.nsd({"example.com": ZONE})
    set_up(site, RESTRICT, guide=RELEASED)
    policy = document(
        "EgressPolicy",
        "updates",
        endpointSelector={"matchLabels": {"reserved:host": ""}},
        set=re.findall(r"[46]#inet#\w+#\w+", block(RESTRICT, "yaml", RELEASED))[:2],
        allow=["updates.example.com"],
    )
    (site.policies / "policy.yaml").write_text(policy + resolve_line)
    site.start()
    advice = said(site, "doctor")
    assert "names 192.0.2.53, which is not this proxy" in advice
    assert "no policy restricts this host" not in advice
    assert "this host itself is not restricted" not in advice
    assert ("its ways to other servers are not tested" in advice) == bool(resolve_line)


def test_no_command_advises_our_firewall_beside_the_users_rules(site):
    site.nsd({"example.com": ZONE})
    set_up(site, CONTAINER, "10.1.0.1:53")
    load(site, block(CONTAINER, "nft").replace("jobs0", "client"))
    site.start()
    policy = block(CONTAINER, "yaml")
    change_policy(site, policy + "  - 198.51.100.40:80\n")
    for words, advice in (
        (["check"], "in your own firewall rules"),
        (["audit", "10.1.0.5"], "your firewall rules decide the ports"),
        (["allow", "other.example.com:443/TLS", "-e", "10.1.0.5"], "without /TLS"),
    ):
        done = command(site, *words)
        assert advice in done.stdout + done.stderr
        assert not re.search(r"firewall\.(host|inside)", done.stdout + done.stderr)

    command(site, "grants", "revoke", "1")
    change_policy(site, policy + "mode: audit\n")
    assert not reaches(site.client, resolve(site.client, "10.1.0.1", "other")[0])
    assert "other.example.com" in said(site, "learn", "10.1.0.5")


def test_the_rules_of_a_recipe_do_not_hide_that_others_are_missing(site):
    site.nsd({"example.com": ZONE})
    set_up(site, CONTAINER, "10.1.0.1:53")
    (site.policies / "admit.yaml").write_text(block(ADMIT, "yaml"))
    load(site, block(CONTAINER, "nft") + block(ADMIT, "nft"))
    site.start()
    assert "no firewall rule" not in said(site, "status")
    site.router.run("nft", "flush chain inet jobs forward")
    status = command(site, "status")
    assert status.returncode == 1
    assert "no firewall rule uses 4#inet#jobs#allowed4 or 6#inet#jobs#allowed6" in status.stdout


def test_a_router_does_not_vouch_for_the_users_rules(site):
    site.nsd({"example.com": ZONE})
    set_up(site, RESTRICT, "10.1.0.1:53", guide=RELEASED)
    site.amend(firewall={"inside": ["client"]})
    site.start()
    status = said(site, "status")
    assert "cannot tell what they do with default/host" in status  # This router has no default route.
    assert "nothing else" not in status

    site.amend(listen=["127.0.0.1:53", "10.1.0.1:53", "10.2.0.1:53"])
    assert "restart dnsproxy after a change of `listen`" in said(site, "doctor")


def test_restrict_a_host_as_in_release_0_5(site):
    site.nsd({"example.com": ZONE})
    set_up(site, RESTRICT, guide=RELEASED)
    resolv_conf = site.directory / "resolv.conf"
    resolv_conf.write_text("nameserver 127.0.0.1\n")
    site.start()

    def connect_by_name(name):
        program = f"import socket; socket.create_connection(('{name}.example.com', 443), 5)"
        shell = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
        in_own_mounts = "unshare", "--mount", "sh", "-c", shell, str(resolv_conf)
        return site.router.run(*in_own_mounts, sys.executable, "-c", program, check=False)

    assert "SETS ONLY" in said(site, "status")
    assert not reaches(site.router, "198.51.100.10")
    for prefix in TODAY, TOMORROW:
        assert connect_by_name("updates").returncode == 0
        assert "gaierror" in connect_by_name("other").stderr
        renumber(site, site.world, prefix)
        load(site, block(RESTRICT, "nft", RELEASED))
        wait_for(lambda: reaches(site.router, "198.51.100.10") and reaches(site.router, "2001:db8:1::10"))
        assert not reaches(site.router, "198.51.100.11")
        assert not reaches(site.router, "2001:db8:1::11")
    assert "is in the sets of default/host" in said(site, "why", "updates.example.com")
    assert "goes into the sets" in said(site, "why", "--files", "updates.example.com")
    closed = command(site, "why", "198.51.100.11", "-o", "json")
    assert (closed.returncode, json.loads(closed.stdout)["fine"]) == (1, False)
    assert "is not in the sets of default/host" in closed.stdout


@both_guides
def test_route_names_through_a_vpn(site, guide):
    site.nsd({"example.com": ZONE})
    # A cable stands in for the tunnel. Like a tunnel, it delivers all packets without asking for neighbours.
    far_end = site.lab.namespace("wg0")
    site.lab.link(far_end, site.router, ["10.9.0.1/24", "fd00:9::1/64"], ["10.9.0.2/24", "fd00:9::2/64"])
    for namespace, link in (far_end, "router"), (site.router, "wg0"):
        namespace.run("ip", "link", "set", link, "address", "02:00:00:00:09:09", "arp", "off")
    for network in sites.PRIVATE:
        far_end.run("ip", "route", "add", "local", network, "dev", "lo")
    set_up(site, VPN, "10.1.0.1:53", guide=guide)
    site.router.run("sh", "-ec", block(VPN, "sh"))
    site.start()

    def is_tunnelled(address):  # Only the usual route leads to a server on port 443.
        if reaches(site.client, address):
            return False
        sites.open_connection(site.client, address, 8443).close()
        return True

    with far_end.call(
        lambda: socket.create_server(("::", 8443), family=socket.AF_INET6, dualstack_ipv6=True)
    ):
        routed = resolve(site.client, "10.1.0.1", "video") + resolve(site.client, "10.1.0.1", "a.cdn.video")
        others = resolve(site.client, "10.1.0.1", "other")
        assert [is_tunnelled(address) for address in routed + others] == [True] * 3 + [False] * 2
        renumber(site, site.client, TOMORROW)
        load(site, block(VPN, "nft"))
        wait_for(lambda: all(map(is_tunnelled, routed)))
        assert not any(map(is_tunnelled, others))

    site.router.run("ip", "link", "delete", "wg0")
    assert [reaches(site.client, address) for address in routed + others] == [False] * 3 + [True] * 2
    why = said(site, "why", "video.example.com:7", "-e", "10.1.0.5")
    # The policy of the older recipe has no `mode: sets`, so its answer speaks of the sets.
    assert ("cannot tell whether your firewall rules do" if guide == RECIPES else "rules decide") in why


def test_the_vpn_recipe_denies_the_names_by_which_devices_switch_to_encrypted_dns(site):
    site.nsd({"example.com": ZONE, "icloud.com": "mask A 198.51.100.11"})
    set_up(site, VPN, "10.1.0.1:53")
    site.start()

    def ask_for_relay():
        return site.client.run("dig", "@10.1.0.1", "mask.icloud.com").stdout

    assert "status: NOERROR" in ask_for_relay()
    change_policy(site, "---\n".join(blocks(VPN, "yaml")))
    assert "status: NXDOMAIN" in ask_for_relay()
    assert resolve(site.client, "10.1.0.1", "other")
    routed, _ = resolve(site.client, "10.1.0.1", "video")
    assert routed in site.router.run("nft", "list set inet vpn routed4").stdout
    assert command(site, "status").returncode == 0


@both_guides
def test_admit_a_dyndns_name(site, guide):
    old, new = ("198.51.100.1", "2001:db8:1:0:1::5"), ("198.51.100.2", "2001:db8:1:0:2::5")
    site.world.address("router", f"{old[1]}/128", f"{new[1]}/128")

    def publish(addresses):
        return site.nsd({"example.com": f"{ZONE}home 1 A {addresses[0]}\nhome 1 AAAA {addresses[1]}"})

    def log_in(source):
        target = "2001:db8:53::1" if ":" in source else "192.0.2.1"
        return site.world.call(lambda: socket.create_connection((target, 22), 5, (source, 0)))

    def admitted():
        found = []
        for source in old + new:
            try:
                log_in(source).close()
            except ConnectionRefusedError:
                continue
            found.append(source)
        return tuple(found)

    def warnings():
        return messages(site.admin("GET", "/v1/status"), "set-warning")

    server = publish(old)
    set_up(site, ADMIT, guide=guide)
    site.amend(upstream={"attempt": 0.5, "timeout": 1.0})
    site.start(patch=sites.QUICK)
    options = {"family": socket.AF_INET6, "dualstack_ipv6": True, "backlog": 4096}
    with site.router.call(lambda: socket.create_server(("::", 22), **options)) as sshd:
        wait_for(lambda: old[0] in site.router.run("nft", "list", "table", "inet", "admit").stdout)
        with log_in(old[0]) as session, sshd.accept()[0] as served:
            wait_for(lambda: admitted() == old)
            assert resolve(site.router, "127.0.0.1", "other") == ["198.51.100.11", "2001:db8:1::11"]
            assert resolve(site.router, "127.0.0.1", "home") == list(old)
            stop_server(site, server)
            server = publish(new)
            wait_for(lambda: admitted() == new)
            session.sendall(b"still here")
            served.settimeout(PATIENCE)
            assert served.recv(99) == b"still here"

        stop_server(site, server)
        wait_for(lambda: new[0] in str(warnings()))
        assert f"home.example.com gets no valid answer, so its sets keep {new[1]}" in said(site, "status")
        resolve(site.router, "127.0.0.1", "home")  # No stale answer may bring the old addresses back.
        assert admitted() == new

        server = site.nsd({"example.com": "a broken zone gets SERVFAIL"})
        site.stop()
        load(site, block(ADMIT, "nft"))
        site.start(patch=sites.QUICK)
        wait_for(warnings)
        site.collect()
        assert admitted() == new
        load(site, block(ADMIT, "nft"))
        wait_for(lambda: admitted() == new)

        stop_server(site, server)
        site.nsd({"example.com": f"home 1 A {old[0]}"})
        wait_for(lambda: admitted() == old[:1] and not warnings())


@pytest.mark.parametrize("firewall", [{}, {"host": True}], ids=["own", "managed"])
def test_a_followed_address_outlasts_weeks_without_the_daemon_and_then_moves(group, site, firewall):
    def admitted():
        return re.findall(r"198[\d.]+", site.router.run("nft", "list set inet admit home4").stdout)

    server = site.nsd({"example.com": "home 1 A 198.51.100.1"})
    set_up(site, ADMIT)
    site.amend(firewall=firewall, upstream={"attempt": 0.5, "timeout": 1.0})
    site.start(group, patch=sites.QUICK)
    wait_for(admitted)
    site.stop()
    stop_server(site, server)
    load(site, block(ADMIT, "nft"))
    site.start(
        group, patch=f"import time; wall = time.time; time.time = lambda: wall() + 14 * 86_400; {sites.QUICK}"
    )
    wait_for(lambda: messages(site.admin("GET", "/v1/status"), "set-warning"))
    site.collect()
    assert admitted() == ["198.51.100.1"]
    site.nsd({"example.com": "home 1 A 198.51.100.2"})
    wait_for(lambda: admitted() == ["198.51.100.2"], "only the new address", 10)


def routed(site):
    return site.router.run("nft", "list", "set", "inet", "vpn", "routed4").stdout


def add_routed(site, elements):
    site.router.run("nft", "-f", "-", stdin=f"add element inet vpn routed4 {{ {elements} }}")


def without_names(site):
    change_policy(site, re.sub(r"  allow:\n(    - .*\n)+", "  allow: []\n", block(VPN, "yaml")))


@pytest.mark.parametrize("flags", ["", "flags interval;"])
def test_saved_rules_bring_back_only_the_users_elements(site, flags):
    site.nsd({"example.com": ZONE})
    set_up(site, VPN, "10.1.0.1:53")
    load(site, block(VPN, "nft").replace("flags interval;", flags))
    add_routed(site, '198.51.100.30 comment "mine.video.example.com."')
    users_own = routed(site)
    site.start()
    for name in "video", "mine.video":
        assert resolve(site.client, "10.1.0.1", name)
    saved = site.router.run("nft", "list", "table", "inet", "vpn").stdout
    assert '198.51.100.10 comment "video.example.com. (dnsproxy ' in saved
    without_names(site)
    assert routed(site) == users_own
    load(site, saved)
    wait_for(lambda: routed(site) == users_own)
    site.stop()
    load(site, saved)
    site.start()
    wait_for(lambda: routed(site) == users_own)


@pytest.mark.parametrize(
    ("flags", "brief"), [("timeout", "198.51.100.10"), ("interval, timeout", "198.51.100.8/30")]
)
def test_the_users_elements_stay_until_their_timeouts_and_then_ours_come(site, flags, brief):
    site.nsd({"example.com": ZONE})
    set_up(site, VPN, "10.1.0.1:53")
    load(site, block(VPN, "nft").replace("interval", flags))
    site.start()
    add_routed(site, f'198.51.100.30 timeout 1d comment "guest", {brief} timeout 2s')
    for name in "video", "mine.video":
        assert resolve(site.client, "10.1.0.1", name)
    wait_for(lambda: '"video.example.com. (dnsproxy ' in routed(site), "our element", 10)
    without_names(site)
    assert re.search(r'= { 198.51.100.30 timeout 1d expires \w+ comment "guest" }', routed(site))


def test_a_merged_address_is_reported_with_a_command_that_removes_it(site):
    site.nsd({"example.com": ZONE})
    set_up(site, VPN, "10.1.0.1:53")
    load(site, block(VPN, "nft").replace("interval;", "interval; auto-merge;"))
    add_routed(site, "198.51.101.0/24")
    site.start()
    for name in "video", "covered.video", "a.cdn.video":
        assert resolve(site.client, "10.1.0.1", name)
    add_routed(site, "198.51.100.11")
    assert command(site, "sets", "resync").returncode == 0
    status = site.admin("GET", "/v1/status")
    assert (messages(status, "set-warning"), status["sets"]["drift"]) == ([], 0)
    without_names(site)
    site.stop()
    site.start()
    (warning,) = messages(site.admin("GET", "/v1/status"), "set-warning")
    assert "merged into the range 198.51.100.10-198.51.100.11" in warning
    for arguments in ["status"], ["why", "video.example.com"], ["why", "198.51.100.10"]:
        assert "stays in the set inet vpn routed4" in said(site, *arguments)
    site.router.run("sh", "-c", warning.split("`")[1])
    wait_for(lambda: not messages(site.admin("GET", "/v1/status"), "set-warning"))
    assert re.findall(r"198[\d./]+", routed(site)) == ["198.51.100.11", "198.51.101.0/24"]


def test_the_sample_rules_restrict_a_device_under_a_new_prefix(site):
    site.nsd({"example.com": ZONE})
    site.write(sites.POLICY.replace("*.open.test", "video.example.com"), listen=["10.1.0.1:53"])
    site.load_rules()
    site.start()
    renumber(site, site.client, TOMORROW)
    assert resolve(site.client, "10.1.0.1", "video")
    assert reaches(site.client, "2001:db8:1::10")
    assert not reaches(site.client, "2001:db8:1::11")


HOUSE = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: test}
spec:
  endpointSelector: {matchLabels: {app: test}}
  allow: ["*.house.example.com:443/TCP"]
---
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: own}
spec: {fqdn: own.house.example.com, enabled: false, interval: 5, password: {name: own}}
---
apiVersion: v1
kind: Secret
metadata: {name: own}
data: {password: cGFzc3dvcmQ=}
"""


@pytest.mark.parametrize("firewall", [{}, {"inside": ["client", "other"]}], ids=["own", "managed"])
def test_a_foreign_name_opens_no_machine_in_the_house(site, firewall):
    site.nsd({"example.com": ZONE})
    site.write(HOUSE, firewall=firewall)
    if not firewall:
        site.load_rules()
    renumber(site, site.other, TODAY)
    site.start()

    def opened():
        return site.addresses("ep.default.client.port6")

    with site.other.call(lambda: socket.create_server(("::", 443), family=socket.AF_INET6)):
        assert len(resolve(site.client, "10.1.0.1", "nas.house")) == 2
        assert opened() == {f"{TOMORROW}5"}  # That is somebody else's address today.
        assert not reaches(site.client, f"{TODAY}5")
        why = command(site, "why", f"[{TODAY}5]:443", "-e", "client")
        assert "private address" in why.stdout, why.stderr
        entry = re.search(r"\{name: .*?\}", why.stdout)[0]

        renumber(site, site.other, TOMORROW)
        wait_for(lambda: f"{TOMORROW}5" not in opened())
        resolve(site.client, "10.1.0.1", "nas.house")
        assert not reaches(site.client, f"{TOMORROW}5")

        change_policy(site, HOUSE.replace("allow: [", f"allow: [{entry}, "))
        resolve(site.client, "10.1.0.1", "nas.house")
        assert reaches(site.client, f"{TOMORROW}5")

        change_policy(site, HOUSE)
        assert not reaches(site.client, f"{TOMORROW}5")
        resolve(site.client, "10.1.0.1", "own.house")
        assert reaches(site.client, f"{TOMORROW}5")


def test_the_house_stays_out_of_the_users_sets_beside_our_firewall_for_the_host(group, site):
    site.nsd({"example.com": ZONE})
    set_up(site, VPN, "10.1.0.1:53")
    (site.policies / "policy.yaml").write_text(block(VPN, "yaml").replace("video", "house"))
    site.amend(firewall={"host": True})
    renumber(site, site.client, TODAY)
    site.start(group)
    resolve(site.client, "10.1.0.1", "nas.house")
    table = site.router.run("nft", "list", "table", "inet", "vpn").stdout
    assert re.findall(r"3000:\S+", table) == [f"{TOMORROW}5"]


def test_a_timed_audit_keeps_the_house_closed_and_learn_outlasts_the_prefix(site):
    site.nsd({"example.com": ZONE})
    site.write(HOUSE.replace("*.house", "video"), firewall={"inside": ["client", "other"]})
    renumber(site, site.other, TODAY)
    site.start()
    assert command(site, "audit", "client", "--for", "10m").returncode == 0
    with site.other.call(lambda: socket.create_server(("::", 443), family=socket.AF_INET6)):
        resolve(site.client, "10.1.0.1", "nas.house")
        assert reaches(site.client, "2001:db8:1::11")
        assert not reaches(site.client, f"{TODAY}5")
        wait_for(lambda: "2000::/3" in said(site, "learn", "client"), "the proposal", 10)
