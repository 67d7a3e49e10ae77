"""What the daemon sees of a host that the user's own rules filter: its audit, and its refusals."""

import re
import socket

import pytest
from helpers.patience import wait_for
from helpers.router import sites
from helpers.router.home import connects
from helpers.router.host_with_sets import (
    AUDIT,
    BARE,
    BARE6,
    ENFORCED,
    NAMED,
    OTHER,
    RULES,
    SERVER,
    SETS,
    load,
    run,
    start,
)

from dnsproxy.firewall import rule_lines
from dnsproxy.install import setups, switching
from dnsproxy.nftables import nflog
from dnsproxy.nftables.ruleset import NftFirewall

pytestmark = pytest.mark.kernel

WATCH, ALL_ALLOWED = "dnsproxy-watch", "would be allowed now"
also_beside_router = pytest.mark.parametrize("inside", [[], ["client"]], ids=["alone", "beside init router"])


@pytest.fixture
def host():
    with sites.site() as made, made.serve():
        made.nsd({"example.com": f"* A {NAMED}"})
        yield made


def look_up(host, server="127.0.0.1"):
    assert host.router.run("dig", f"@{server}", "+short", "www.example.com").stdout.split() == [NAMED]


def ping(host, address):
    with host.router.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)) as raw:
        raw.sendto(bytes.fromhex("0800f7fd00010001"), (address, 0))  # an echo request


def take_log_group(host):
    return host.router.call(lambda: nflog.listen(53, 64))


def is_watched(host):
    return WATCH in host.router.run("nft", "list tables").stdout


def await_record(host, address):
    def rows():
        return [row for row in host.admin("GET", "/v1/seen?allowed=false") if row.get("address") == address]

    return wait_for(rows, f"a connection to {address} in the record")


def findings(host):
    return {finding["code"]: finding["severity"] for finding in host.admin("GET", "/v1/status")["findings"]}


@pytest.mark.parametrize("rules", ["", SETS.replace("allowed4", "other")], ids=["no table", "no set"])
def test_learn_warns_of_a_missing_set_and_its_advice_works(host, rules):
    start(host, AUDIT, rules)
    look_up(host)
    warning = "until dnsproxy can fill the set 4#inet#allowlist#allowed4"
    assert warning in "".join(host.admin("GET", "/v1/endpoints/default/host/review")["warnings"])

    learned = run(host, "learn", "host", "--apply")

    assert ALL_ALLOWED not in learned
    assert warning in learned
    for command in re.findall("`(nft add .*?)`", learned):
        host.router.run("sh", "-c", command)
    wait_for(lambda: "set-failing" not in findings(host), "the repair")
    look_up(host)


@also_beside_router
def test_the_rules_from_learn_admit_what_was_reached_without_a_name(host, inside):
    start(host, AUDIT, inside=inside)
    look_up(host)
    assert connects(host.router, NAMED)
    assert connects(host.router, "127.0.0.1", 53)
    assert connects(host.client, "10.1.0.1", 53)  # The host only replies.
    run(host, "why", f"{OTHER}:443", "-e", "host")
    assert ALL_ALLOWED in run(host, "learn", "host")

    ping(host, BARE)
    assert connects(host.router, BARE)
    assert connects(host.router, BARE6)
    await_record(host, BARE6)
    learned = run(host, "learn", "host", "--apply")

    rules = re.findall(r"(?m)^# +(ip6? daddr .*)", learned)
    assert [rule.partition("   #")[0] for rule in rules] == [
        f"ip daddr {BARE} icmp type echo-request accept",
        f"ip daddr {BARE} tcp dport 443 accept",
        f"ip6 daddr {BARE6} tcp dport 443 accept",
    ]
    assert "# by " in rules[1]
    assert "needs a restart instead of a rule" in learned
    assert ALL_ALLOWED not in learned
    assert "443" not in learned.partition("apiVersion")[2]
    wait_for(lambda: not is_watched(host), "the end of the watch")
    load(host, RULES.replace("# ip daddr 192.168.1.0/24 accept", "\n".join(rules)))
    assert [connects(host.router, each) for each in (NAMED, BARE, BARE6, OTHER)] == [True, True, True, False]
    await_record(host, OTHER)


def test_the_watch_returns_after_a_flush_and_is_harmless_in_a_saved_ruleset(host):
    start(host, AUDIT)
    ping(host, BARE)
    assert connects(host.router, BARE6)
    saved = "flush ruleset\n" + host.router.run("nft", "list ruleset").stdout
    assert WATCH in saved
    load(host, saved)
    load(host, f"flush ruleset\n{SETS}")
    wait_for(lambda: is_watched(host), "the table")
    assert connects(host.router, OTHER)
    await_record(host, OTHER)

    assert host.stop() == 0
    assert not is_watched(host)
    start(host, ENFORCED, saved)
    assert connects(host.router, NAMED)
    wait_for(lambda: not is_watched(host), "the removal of the saved copy")


def test_learn_still_lists_a_destination_after_the_rules_have_refused_it(host):
    start(host, AUDIT)
    look_up(host)
    assert connects(host.router, BARE)
    await_record(host, BARE)
    run(host, "learn", "host", "--apply")
    load(host, RULES)
    host.await_refusal_log()
    assert not connects(host.router, BARE)
    wait_for(lambda: await_record(host, BARE)[0]["verdict"] == "denied", "the refusal")

    learned = run(host, "learn", "host")
    assert f"ip daddr {BARE} tcp dport 443 accept" in learned.partition("have refused")[2]
    assert ALL_ALLOWED not in learned
    assert "saw only names" not in learned


@also_beside_router
def test_why_explains_a_refusal_by_the_users_rules(host, inside):
    start(host, ENFORCED, RULES.replace("@allowed4 ", "@allowed4 tcp dport 443 "), inside)
    host.await_refusal_log()
    assert not connects(host.router, BARE, 7)
    await_record(host, BARE)
    assert f"`ip daddr {BARE} tcp dport 7 accept`" in run(host, "why", "host")

    look_up(host)
    assert not connects(host.router, NAMED, 8443)
    (row,) = await_record(host, NAMED)
    assert (row["verdict"], row["names"]) == ("denied", ["www.example.com."])
    assert "inet allowlist output refuses it on port 8443" in run(host, "why", "host")


def test_a_name_from_etc_hosts_is_learned_and_fills_the_sets(host):
    (host.directory / "hosts").write_text(f"127.0.0.1 localhost\n{BARE} nas.example.com\n")
    host.router.run("mount", "--bind", str(host.directory / "hosts"), "/etc/hosts")
    start(host, AUDIT)
    look_up(host)
    assert connects(host.router, BARE)
    await_record(host, BARE)
    learned = run(host, "learn", "host", "--apply")
    assert "nas.example.com" in learned
    assert "ip daddr" not in learned

    load(host, RULES)
    wait_for(lambda: connects(host.router, BARE), "the address in the set")
    said = run(host, "why", "nas.example.com:443", "-e", "host")
    assert "ip daddr" not in said
    assert f"/etc/hosts has {BARE} for nas.example.com" in said

    (host.directory / "hosts").write_text("127.0.0.1 localhost\n")
    wait_for(lambda: "/etc/hosts" not in run(host, "why", BARE, "-e", "host"), "the change of the file")


def test_another_program_keeps_the_log_group(host):
    with take_log_group(host):
        start(host, AUDIT)
        look_up(host)
        assert findings(host) == {"connections-unrecorded": "note", "sets-unused": "warning"}
        assert not is_watched(host)
        learned = run(host, "learn", "host")
        assert "another program is using this group" in learned
        assert ALL_ALLOWED not in learned


def test_a_resolver_that_bypasses_the_proxy_is_reported_until_a_rule_redirects(host):
    start(host, AUDIT)
    assert "proxy-bypassed" not in findings(host)
    (host.directory / "resolv.conf").write_text(f"nameserver {SERVER}\n")
    look_up(host, SERVER)
    await_record(host, SERVER)
    for command in ["status"], ["learn", "host"]:
        said = run(host, *command)
        assert f"names {SERVER}, so this host's lookups bypass the proxy" in said
        assert "`nameserver 127.0.0.1`" in said
    assert "dport 53" not in said

    load(host, f"table inet mine {{ {rule_lines.redirecting_chain('inet', 53)}; }}")
    assert "proxy-bypassed" not in findings(host)


def test_the_rule_for_a_packet_with_an_extension_header_admits_it(host):
    start(host, ENFORCED, RULES)
    host.await_refusal_log()
    with host.router.call(lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)) as sender:
        # Multicast listener reports have a hop-by-hop header too. This one holds only padding.
        sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_HOPOPTS, bytes.fromhex("0000010400000000"))
        with pytest.raises(PermissionError):
            sender.sendto(b"x", (BARE6, 7))
        await_record(host, BARE6)
        rule = re.search("`(ip6 daddr .*)`", run(host, "why", "host"))[1]
        host.router.run("nft", f"insert rule inet allowlist output {rule}")
        assert sender.sendto(b"x", (BARE6, 7)) == 1


def test_learn_and_why_print_the_same_rule_for_a_router_advertisement(host):
    def advertise():
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as raw:
            raw.sendto(bytes([134]) + bytes(15), (BARE6, 0))

    rules = RULES.replace(", nd-router-advert", "")
    start(host, AUDIT, rules)
    host.await_refusal_log()
    with pytest.raises(PermissionError):
        host.router.call(advertise)
    await_record(host, BARE6)
    (rule,) = re.findall(r"ip6 daddr .*? accept", run(host, "learn", "host"))
    assert rule in " ".join(run(host, "why", "host").split())
    load(host, rules.replace("# ip daddr 192.168.1.0/24 accept", rule))
    host.router.call(advertise)


def test_an_audit_with_a_set_in_our_table_records_connections_too(host):
    start(host, setups.fill("sets-policy.yaml", sets="web"))
    wait_for(lambda: is_watched(host), "the watch")
    assert connects(host.router, BARE)
    await_record(host, BARE)
    assert f"ip daddr {BARE} tcp dport 443 accept" in run(host, "learn", "host")


def test_the_switch_works_although_the_table_of_the_audit_goes_meanwhile(host, monkeypatch):
    list_tables = NftFirewall.tables

    async def list_and_lose_one(firewall):
        names = await list_tables(firewall)
        host.router.run("nft", f"add table inet {WATCH}; delete table inet {WATCH}")
        return names

    load(host, f"table inet {WATCH} {{}}")
    monkeypatch.setattr(NftFirewall, "tables", list_and_lose_one)
    assert host.router.call(switching._tables_in_kernel) == {}
