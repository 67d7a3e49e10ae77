"""docs/sets-recipes.md, command for command: with the package, under real systemd, and with DHCP."""

import re

import pytest
from helpers.guides.sets_guide import (
    ADMIT,
    GUIDE,
    NETWORK,
    ONE_MACHINE,
    RESTRICT,
    VPN,
    block,
    blocks,
    policy_for_ready_rules,
)
from system import packages
from system.box import wait_for
from system.sets_host import (
    DHCP_CLIENTS,
    GATEWAY,
    HOME,
    LATER,
    LISTED,
    MATCHED,
    NEXT_WAN,
    OTHER,
    RESOLVER_FILES,
    ROUTER,
    SITES,
    USUAL,
    VIDEO,
    WAN,
    Host,
    commands_after,
)

(NATIVE,) = blocks(RESTRICT, "yaml")
(CILIUM,) = blocks("Annotations", "yaml", GUIDE.with_name("cilium.md"))
# Like an SSH session, this connection is older than the rules, and this side speaks first after them.
SESSION = (
    f"exec 3<>/dev/tcp/{SITES[OTHER]}/7; systemctl enable --now dnsproxy-rules; echo hi >&3; read -t 20 <&3"
)


def test_the_guide_from_the_package_to_its_removal(box):
    host = Host(box)
    before = host.sh(RESOLVER_FILES)
    later = commands_after("Later", host.start())
    of_guide = "".join(blocks(RESTRICT, "sh") + blocks("4. List the names", "sh"))
    of_guide = of_guide.replace('"$ruleset"', "/etc/nftables.conf")
    for command in later.splitlines():
        if not command.startswith("  reboot"):  # The guide has that one in a sentence.
            assert command.partition("   #")[0].strip() + "\n" in of_guide
    assert "firewall." not in host.sh("dnsproxy doctor")
    # Otherwise the second update would wait for five minutes.
    host.sh(f"cd /usr/lib/{packages.NAME}/site/dnsproxy/dyndns; echo 'SPACING = 1.0' >>plan.py; rm -rf __py*")
    host.step("3. Add a DynDNS record", editor="echo secret >")
    wait_for(lambda: f"myip={WAN}" in box.log("provider"), "the first update", 60)
    host.step("4. List the names")
    host.save_policy("names", NATIVE)
    host.step("Load the file of rules", **{"systemctl enable --now dnsproxy-rules": SESSION})
    host.assert_restricted(LISTED, MATCHED, USUAL)
    host.assert_ends_well("sets.md")

    host.sh(f"ip address add {NEXT_WAN}/24 dev wan; ip route add default via {GATEWAY} src {NEXT_WAN}")
    wait_for(lambda: f"myip={NEXT_WAN}" in box.log("provider"), "the update under the rules", 90)

    for policy, name in (NATIVE, LATER), (CILIUM, VIDEO):
        host.save_policy("names", policy)
        assert host.reaches(name) == [False]
        host.sh(re.search("for good: (.*)", host.sh(f"dnsproxy why {name}", code=1))[1])
        host.assert_restricted(LISTED, MATCHED, name)
        host.sh("systemctl reload dnsproxy-rules")
        host.assert_restricted(SITES[LISTED])
        host.sh("nft -f /etc/nftables.conf")
        wait_for(lambda: host.reaches(SITES[LISTED]) == [True], "the refill")
        host.reboot()
        assert host.show("ActiveState", "dnsproxy-wait") == "active", "the network has waited for DNS"
        host.assert_restricted(LISTED, MATCHED, USUAL, name)
        host.sh("systemctl enable nftables")  # The second boot has `flush ruleset`.

    host.sh("echo typo >>/etc/dnsproxy-rules.nft")
    host.reboot()
    host.assert_restricted(LISTED)
    assert "last good copy" in host.journal("dnsproxy-rules")
    assert "has an error" in host.program("dnsproxy", "doctor").stdout
    host.sh("sed -i /^typo/d /etc/dnsproxy-rules.nft; systemctl restart nftables")
    for user in "root", "nobody":
        assert "has an error" not in host.program(f"--uid={user}", "dnsproxy", "doctor").stdout

    host.sh("systemctl stop dnsproxy-rules")
    assert host.reaches(SITES[OTHER], OTHER, LISTED) == [True, False, True]
    host.sh("systemctl start dnsproxy-rules")
    host.sh(f"resolvectl query {LISTED}")  # Now systemd-resolved has read the plain resolv.conf.
    assert "try again" in host.sh("dnsproxy uninstall --yes", code=2)
    host.assert_restricted(LISTED)
    said = host.sh("dnsproxy firewall off --all")
    host.sh(commands_after("To lift them", said))
    assert host.reaches(OTHER, SITES[OTHER]) == [True, True]
    host.sh(commands_after("To load your rules", host.sh("dnsproxy firewall on")))
    host.assert_restricted(LISTED)
    host.undo()
    assert "127.0.0.1" not in host.sh("resolvectl dns")
    assert "home.example.de" in host.sh("dnsproxy domains list")
    host.sh("dnsproxy uninstall --yes")
    assert "dnsproxy" not in host.sh("nft list tables")
    assert host.sh(RESOLVER_FILES) == before
    assert host.sh("find /etc -name '*dnsproxy*' -not -path '*apparmor*'") == "/etc/dnsproxy-rules.nft\n"
    follow_the_dyndns_guide(host)


def follow_the_dyndns_guide(host):
    """This machine has a provider, so it serves for that guide too."""
    host.write("/root/password", "secret\n")
    tried = host.follow("dyndns.md", "In three minutes", FILE="/root/password && echo exit 0 || echo exit $?")
    assert re.findall(r"exit \d|warning|error", tried) == ["exit 1", "exit 0"]
    steps = host.sh("dnsproxy init dyndns --fqdn www.example.de")
    host.take_steps(steps.replace("editor", "echo secret >"))
    wait_for(lambda: WAN in host.sh("dnsproxy domains list"), "the update", 60)
    host.assert_ends_well("dyndns.md", unit="dnsproxy-dyndns")


@pytest.mark.release
@pytest.mark.parametrize("client", DHCP_CLIENTS)
def test_a_dhcp_client_leaves_resolv_conf_alone_until_the_undo(box, client):
    host = Host(box, client)
    host.start()
    host.step("4. List the names")
    host.step("Load the file of rules")
    host.reboot()
    host.assert_restricted(USUAL)
    assert host.sh("grep ^nameserver /etc/resolv.conf") == "nameserver 127.0.0.1\n"
    host.undo()
    host.write("/etc/resolv.conf", "")
    host.reboot()
    wait_for(lambda: host.reaches(OTHER) == [True] and GATEWAY in host.sh("cat /etc/resolv.conf"), "the file")


@pytest.mark.release
def test_encrypted_and_split_dns_and_a_taken_port_stop_it(box):
    host = Host(box)
    assert "tls://" in host.sh("resolvectl dnsovertls wan yes; dnsproxy init sets", code=2)
    host.sh("resolvectl dnsovertls wan no; resolvectl dns lan 10.1.0.20; resolvectl domain lan '~corp'")
    assert "split DNS" in host.sh("dnsproxy init sets", code=2)
    host.sh("systemd-run --service-type=forking dnsmasq -Rz -u nobody -a 127.0.0.1")
    assert "dnsmasq has port 53" in host.sh("dnsproxy init sets", code=2)
    assert not host.succeeds("test", "-e", "/etc/dnsproxy")


@pytest.mark.release
@pytest.mark.parametrize("order", ["sets recipes router", "router recipes sets", "router recipes host"])
def test_the_recipes_beside_other_uses(box, order):
    host = Host(box)
    for use in order.split():
        if use == "recipes":
            host.add_recipe(VPN, "vpn")
            host.add_recipe(ADMIT, "admit")
        elif use == "router":
            host.sh("dnsproxy init router --now")
        elif use == "sets":
            host.start()
            host.step("4. List the names")
            host.step("Load the file of rules")
        else:
            host.sh("dnsproxy init host --now")
            assert host.reaches(USUAL) == [True]
            wait_for(lambda: f"{USUAL}:7" in host.sh("dnsproxy learn host"), "the record")
            host.sh("dnsproxy learn host --apply")
    host.reboot()
    host.assert_restricted(USUAL)
    assert host.tv_reaches(VIDEO, OTHER, SITES[LATER]) == [False, True, True]  # There is no tunnel.
    wait_for(lambda: SITES[HOME] in host.sh("nft list table inet admit"), "the followed name")
    for table, name in ("vpn", VIDEO), ("admit", HOME):
        assert re.findall(r"93\.184[\d.]+", host.sh(f"nft list table inet {table}")) == [SITES[name]]
        assert host.reaches(SITES[name]) == [False]


@pytest.mark.release
def test_a_network_shares_the_sets_of_a_learned_host(box):
    host = Host(box)
    host.start()
    host.step("4. List the names")
    host.step("Load the file of rules")
    of_network, of_laptop = map(policy_for_ready_rules, ("The policy", ONE_MACHINE))

    host.sh(f"""
        sed -i 's/"127.0.0.1:53"/&, "{ROUTER}:53"/' /etc/dnsproxy/dnsproxy.yaml; systemctl restart dnsproxy
    """)
    box.write("/etc/netns/tv/resolv.conf", f"nameserver {ROUTER}\n")
    host.save_policy("names", of_network.replace("10.88.", "10.1.").replace("example.com", LISTED))
    chain = block(NETWORK, "nft").replace("lan0", "lan")
    host.sh(f"cat >>/etc/dnsproxy-rules.nft <<'END'\n{chain}END\nsystemctl reload-or-restart dnsproxy-rules")
    host.save_policy("laptop", of_laptop.replace("10.88.0.5", "10.1.0.20").replace("git.example.com", VIDEO))
    host.step(ONE_MACHINE, **{"docs.example.com": LATER, "10.88.0.5": "10.1.0.20"})

    assert host.tv_reaches(LISTED, VIDEO, LATER, USUAL, SITES[OTHER]) == [True, True, True, False, False]
    host.assert_restricted(LISTED, USUAL)
    host.assert_ends_well("sets.md")
    host.reboot()
    wait_for(lambda: host.tv_reaches(LATER) == [True], "the proxy on the inside address")
    assert host.tv_reaches(SITES[OTHER]) == [False]


@pytest.mark.release
def test_only_the_first_step_and_a_recipe(box):
    host = Host(box)
    host.step("Start with a file of rules")
    host.add_recipe(ADMIT, "admit")
    host.sh("nft -f /etc/nftables.conf")
    wait_for(lambda: "audit.yaml" in host.sh("dnsproxy status"), "the error")
    assert host.sh("dnsproxy status").count("ERROR") == 1
    host.sh("rm /etc/dnsproxy/policies.d/audit.yaml; dnsproxy reload; nft -f /etc/nftables.conf")
    wait_for(lambda: SITES[HOME] in host.sh("nft list table inet admit"), "the followed name")
    assert not re.search("ERROR|warning", host.sh("dnsproxy status"))
