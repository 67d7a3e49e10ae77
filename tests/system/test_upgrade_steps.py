"""The changelog's steps from 0.14.0 and back, on a booted router with five machines behind it.

The television asks and connects steadily, and keeps sending to a forbidden address. So does the router
itself under the user's rules. One file lists the laptop by its MAC address, and one the television and the
tablet by their IP addresses. After the upgrade, single machines get what 0.14.0 does not know: the phone a
grant and a saved name, and the tablet and the guest an audit.
"""

import json
import re

import pytest
from helpers.guides.sets_guide import HOST_CHAINS, NETWORK_CHAIN
from releases.scenario import HERE, RELEASE_0_14
from system.box import wait_for
from system.sets_host import (
    DYNDNS,
    HOME,
    LATER,
    LISTED,
    MATCHED,
    POLICIES,
    ROUTER,
    SITES,
    USUAL,
    VIDEO,
    commands_after,
    connect_to,
)
from system.systemd import TREE
from system.upgraded import OwnPrograms, Router, Television, Upgraded

pytestmark = pytest.mark.packaging

MACHINES = ["tv", "laptop", "phone", "tablet", "guest"]
ADDRESSES = {name: f"10.1.0.{number}" for number, name in enumerate(MACHINES, 20)}
MACS = {name: f"02:00:00:00:00:{address[-2:]}" for name, address in ADDRESSES.items()}
GRANTED, SAVED, AUDITED, ADDED = VIDEO, USUAL, MATCHED, HOME
WITHDRAWN = min(DYNDNS)  # No other name in this test has its address.

CHANGELOG = (TREE / "CHANGELOG.md").read_text()
RULES_OF_INIT, OWN_RULES = "/etc/dnsproxy-rules.nft", "/etc/nftables.conf"
# The guide of 0.14.0 had users paste this table for a network.
PASTED_NETWORK = (HERE / RELEASE_0_14.commit / "network.nft").read_text().replace("lan0", "lan")
RENAMED_NETWORK = PASTED_NETWORK.replace("chain forward", "chain dnsproxy_forward")
# That guide also had them end their own chain at the hook `output` with these lines.
PASTED_ENDING = """\
ct state established ct label & 53 != 53 accept
ct state related accept
ct direction reply accept
ct state new tcp flags & (syn | ack) == ack tcp sport < 32768 tcp dport >= 1024 accept
ct state new tcp flags & (syn | ack) == ack meta l4proto @just_loaded drop
udp sport . udp dport { 68 . 67, 67 . 68, 546 . 547, 547 . 546 } accept
icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert, nd-router-solicit, nd-router-advert } accept
icmpv6 type { mld-listener-report, mld-listener-done, mld2-listener-report } accept
meta l4proto igmp accept
ct label 53 meta l4proto tcp drop
ct label 53 ct label & 54 != 54 meta l4proto @just_loaded accept
ct label 53 ct label set 54
limit rate 10/second burst 100 packets log group 53
meta l4proto tcp reject with tcp reset
reject
"""
FIREWALL = """\
flush ruleset
table inet filter {
    chain forward {
        type filter hook forward priority filter; policy drop;
        ct state established,related accept
    }
}
"""
# In front of the pasted rules, this one would leave the network free. Without them, nothing else lets it out.
LET_OUT = 'chain forward { iifname "lan" accept; }\n'


def in_table(table, lines):
    return f"table inet {table} {{\n{lines}}}\n"


def block_of(kind_and_name, rules):
    """Return a chain of a file of rules, from its first line to its closing brace."""
    return re.search(rf"(?ms)^([ \t]*){kind_and_name} \{{$.*?^\1\}}\n", rules)[0]


def without_labels(rules):
    """Edit a table as the changelog says under "In your own table"."""
    for chain in "dnsproxy_input", "dnsproxy_replies", "dnsproxy_sent":
        rules = rules.replace(block_of(f"chain {chain}", rules), "")
    rules = re.sub(r"(?m)^\s*set (just_loaded|sent_lately) .*\n", "", rules)
    rules = rules.replace("ct label set 53 ", "")
    rules = rules.replace("ct state established ct label & 53 != 53 accept", "ct state established accept")
    return re.sub(r"(?m)^.*(ct label|@just_loaded).*\n", "", rules)


class Network(Upgraded):
    """The other machines share the link of the television."""

    def prepare(self):
        super().prepare()
        for name in MACHINES:
            self._box.write(f"/etc/netns/{name}/resolv.conf", f"nameserver {ROUTER}\n")

    def _plug_in(self):
        super()._plug_in()
        for name in MACHINES[1:]:
            self._box.sh(f"""
                test -e /run/netns/{name} || ip netns add {name}
                ip -n tv link add link lan name {name} address {MACS[name]} netns {name} type macvlan
                ip -n {name} address add {ADDRESSES[name]}/24 dev {name}
                ip -n {name} link set {name} up; ip -n {name} route add default via {ROUTER}
            """)

    def files(self):
        return {
            "house": "clients: [10.1.0.0/24]\ndeny: [ads.example.net]\n",
            "lan": self.short_file("10.1.0.0/24", LISTED),
            "laptop": self.short_file(json.dumps(MACS["laptop"]), LATER),
            "players": self.short_file(f"{ADDRESSES['tv']}, {ADDRESSES['tablet']}", LISTED),
        }

    def who_reaches(self, target):
        def reaches(name):
            return self._box.succeeds("ip", "netns", "exec", name, *connect_to(target))

        return [name for name in MACHINES if reaches(name)]

    def assert_files_apply(self):
        assert (self.who_reaches(LISTED), self.who_reaches(LATER)) == (MACHINES, ["laptop"])
        self.assert_enforces(LISTED)

    def read(self, path):
        return self.run("cat", path).stdout


class OurFirewall(Network, Router):
    def short_file(self, clients, names):
        return f"clients: [{clients}]\nallow: [{names}]\n"

    def change_rules(self):
        """The changelog has no step for this firewall."""

    def restore_rules(self):
        """It has none for the way back either."""

    def remove_guard(self):
        assert "dnsproxy-ended" not in self.sh("nft list tables")


class UsersRules(Network):
    """The router and its network share the sets of the table `table`."""

    kinds_of_clients = OwnPrograms, Television

    def short_file(self, clients, names):
        sets = f'["4#inet#{self.table}#allowed4", "6#inet#{self.table}#allowed6"]'
        return f"clients: [{clients}]\nset: {sets}\nallow: [{names}]\n"

    def files(self):
        return super().files() | {"audit": self.short_file("host", LISTED)}

    def remove_guard(self):
        self.sh("nft delete table inet dnsproxy-ended")

    def start_proxy(self, said):
        self.sh(commands_after("Then point this machine at the proxy", said))
        self.sh(f"""
            sed -i '/^listen:/s/\\[/["{ROUTER}:53", /' /etc/dnsproxy/dnsproxy.yaml
            systemctl restart dnsproxy
        """)


class RulesOfInit(UsersRules):
    table = "allowlist"

    def set_up(self):
        self.start_proxy(self.sh("dnsproxy init sets --now"))
        self._for_host = self.read(RULES_OF_INIT)
        self.write(RULES_OF_INIT, self._for_host + PASTED_NETWORK)

    def restrict(self):
        self.sh("dnsproxy reload; systemctl enable --now dnsproxy-rules")

    def change_rules(self):
        network = in_table(self.table, NETWORK_CHAIN.replace("lan0", "lan"))
        self.write(RULES_OF_INIT, (TREE / "config/host/rules.nft").read_text() + network)
        step = re.search("Check the file with `(.*?)`, and then run `(.*?)`", CHANGELOG)
        self.sh("\n".join(step.groups()))
        self.sh(re.search("If the file has no chain `forward` any more, run `(.*?)`", CHANGELOG)[1])

    def restore_rules(self):
        self.write(RULES_OF_INIT, self._for_host + RENAMED_NETWORK)
        self.sh("systemctl reload-or-restart dnsproxy-rules")


class OwnTable(UsersRules):
    """The table has a chain `forward` of its own, with which nft merges the pasted one."""

    table = "filter"

    def prepare(self):
        super().prepare()
        self.write(OWN_RULES, FIREWALL)
        self.offline("systemctl", "enable", "nftables")

    def set_up(self):
        said = self.sh("dnsproxy init sets --now --set 4#inet#filter#allowed4 --set 6#inet#filter#allowed6")
        self._admitting = commands_after("Add this to its chain", said)
        self._with_sets = FIREWALL + in_table(self.table, commands_after("Add this to your table", said))
        self._load(self._with_sets)
        self.start_proxy(said)

    def restrict(self):
        self.sh("dnsproxy reload")
        output = (
            f"chain output {{\ntype filter hook output priority filter\n{self._admitting}{PASTED_ENDING}}}\n"
        )
        self._for_host = self._with_sets + in_table(self.table, output)
        self._load(self._for_host + PASTED_NETWORK.replace("allowlist", self.table))
        assert self._is_open_from_uplink()

    def change_rules(self):
        chains = block_of("chain dnsproxy_by_name", HOST_CHAINS) + NETWORK_CHAIN.replace("lan0", "lan")
        self._load(without_labels(self._for_host) + in_table(self.table, LET_OUT + chains))
        assert not self._is_open_from_uplink()

    def restore_rules(self):
        self._load(
            self._for_host + in_table(self.table, LET_OUT) + RENAMED_NETWORK.replace("allowlist", self.table)
        )
        assert not self._is_open_from_uplink()

    def _load(self, rules):
        self.write(OWN_RULES, rules)
        self.sh("systemctl reload nftables")

    def _is_open_from_uplink(self):
        return self._box.succeeds("busybox", "ping", "-c1", "-W2", ADDRESSES["laptop"])


def single_out_machines(router):
    router.sh(f"""
        dnsproxy allow {GRANTED} -e {ADDRESSES["phone"]} --for 1h
        dnsproxy allow {SAVED} -e {ADDRESSES["phone"]} --save
        dnsproxy audit {ADDRESSES["tablet"]} --for 1h
        dnsproxy audit {ADDRESSES["guest"]} --for 1h
        dnsproxy allow {ADDED} -e house --save
    """)
    saved = router.sh(f"cat {POLICIES}/allowed_*")
    assert f"machine:{ADDRESSES['phone']}" in saved
    assert "adds-to:house" in saved


def assert_singled_out(router):
    assert "ERROR" not in router.sh("dnsproxy status")
    assert router.who_reaches(GRANTED) == router.who_reaches(SAVED) == ["phone", "tablet", "guest"]
    assert router.who_reaches(AUDITED) == ["tablet", "guest"]
    assert router.who_reaches(ADDED) == MACHINES


def withdraw_a_name_in_use(box, router):
    """Under the user's rules, this leaves the table with which the daemon guards ended connections."""
    said = router.sh(f"dnsproxy allow {WITHDRAWN} -e {ADDRESSES['phone']} --for 1h")
    talk = f"exec 3<>/dev/tcp/{WITHDRAWN}/7; while echo >&3 && read -t 5 <&3; do echo echoed; sleep 0.1; done"
    talker = box.start("talker", "ip", "netns", "exec", "phone", "bash", "-c", talk)
    wait_for(lambda: "echoed" in box.log("talker"), "the connection", 30)
    assert talker.poll() is None
    router.sh("dnsproxy grants revoke " + re.search(r"grant (\d+)", said)[1])
    talker.wait(30)


def rewrite_saved_policies(router):
    router.sh(f"rm {POLICIES}/allowed_*")
    router.write(f"{POLICIES}/phone.yaml", router.short_file(ADDRESSES["phone"], SAVED))
    router.write(f"{POLICIES}/lan.yaml", router.short_file("10.1.0.0/24", f"{LISTED}, {ADDED}"))
    router.sh("dnsproxy reload")


def delete_records_of_machines(router):
    """Run the statements of SECURITY.md with Python's SQLite, since the machine lacks that program."""
    path, statements = re.search('sqlite3 (.*) "(.*)"', (TREE / "SECURITY.md").read_text()).groups()
    program = """if True:
        import sqlite3, sys
        database = sqlite3.connect(sys.argv[1])
        database.executescript(sys.argv[2])
        print(database.total_changes)
        database.close()
    """
    router.sh("systemctl stop dnsproxy")
    assert int(router.run("python3", "-c", program, path, statements).stdout) >= len(MACHINES)
    router.sh("systemctl start dnsproxy")


def reboot(router):
    router.reboot()
    router.assert_booted_well()


@pytest.mark.parametrize("kind", [OurFirewall, RulesOfInit, OwnTable])
def test_the_steps_from_0_14_0_and_back(box, kind):
    router = kind(box, RELEASE_0_14)
    router.start_enforcing(router.files())
    router.assert_files_apply()

    with router.steady_traffic():
        router.upgrade()
        router.assert_files_apply()
        router.change_rules()
    router.assert_files_apply()

    single_out_machines(router)
    assert_singled_out(router)
    reboot(router)
    assert_singled_out(router)
    withdraw_a_name_in_use(box, router)

    # The saved policies, the grant and the audits are still there, and must open nothing for anybody else.
    with router.steady_traffic():
        router.restore_rules()
        router.go_back()
        router.remove_guard()
    for name in GRANTED, SAVED, AUDITED, ADDED:
        assert (router.who_reaches(SITES[name]), router.who_reaches(name)) == ([], []), name
    router.assert_files_apply()

    rewrite_saved_policies(router)
    delete_records_of_machines(router)
    reboot(router)
    assert (router.who_reaches(SAVED), router.who_reaches(ADDED)) == (["phone"], MACHINES)
    router.assert_files_apply()

    # The memos that 0.14.0 has ignored meanwhile must not confuse a second upgrade.
    with router.steady_traffic():
        router.upgrade()
    assert_singled_out(router)
    router.assert_enforces(LISTED)
