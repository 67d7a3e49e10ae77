"""The twins of named sets, which hold ports: what keeps them right, and what the commands say of them."""

import re
import shutil

import pytest
import yaml
from helpers.guides.sets_guide import REFERENCE, blocks
from helpers.patience import wait_for
from helpers.router.restricted_host import ADDRESSES, ALL, SETS, WEB, restricted_host
from helpers.router.shipped_rules import FILE, carries_data
from releases.scenario import RELEASE_0_13, with_code_of

pytestmark = pytest.mark.kernel

ONE, ONE6 = ADDRESSES["one"]
WITH_PORT = "allow: [one.example.com:443]"


@pytest.fixture
def host(request):
    with restricted_host(getattr(request, "param", "init sets")) as made:
        assert made.edit(WITH_PORT) == ""
        made.look_up("one")
        yield made


def restart(host, **sets):
    host.site.stop()
    host.site.amend(sets=sets)
    host.site.start()


def test_a_connection_outlasts_other_ports_of_its_entry_a_flush_a_restart_and_a_take_over(host):
    site = host.site
    with host.connection(ONE, 443) as four, host.connection(ONE6, 443) as six:

        def assert_alive():
            site.look(passes=2)
            site.collect()
            assert (carries_data(*four), carries_data(*six)) == (True, True)

        for ports in "[443, 22]", "[443]", "null", "[443/TCP]":
            assert host.edit(f"allow: [{{name: one.example.com, ports: {ports}}}]") == ""
            assert_alive()
        host.load()
        host.await_refill()
        assert_alive()
        restart(host)
        assert_alive()
        site.successor()
        site.await_log("took over")
        wait_for((site.directory / "admin.sock").exists, "the successor's socket")
        assert_alive()
    assert host.open_services(ONE) == {"443/tcp"}


def test_a_saved_ruleset_brings_back_no_revoked_port_and_keeps_the_users_element(host):
    host.machine.run("nft", f"add element inet allowlist allowed4_ports {{ {ONE} . tcp . 22 }}")
    assert host.edit("allow: [{name: one.example.com, ports: [22, 443, ping]}]") == ""
    saved = host.machine.run("nft", "list ruleset").stdout
    assert host.edit("allow: [{name: one.example.com, ports: [ping]}]") == ""
    host.load(saved)
    host.await_refill()
    assert (host.open_services(ONE), host.open_services(ONE6)) == ({"22/tcp", "ping"}, {"ping"})


def test_the_rules_load_without_the_names_of_protocols(host):
    hidden = "mount --bind /dev/null /etc/protocols && exec nft -f -"
    assert host.machine.run("unshare", "--mount", "sh", "-c", hidden, stdin=host.rules).stderr == ""


def test_why_knows_the_ports_and_guesses_none(host):
    for options in (), ("--files",):
        code, said = host.dnsproxy("why", *options, "one.example.com:22")
        assert code == 1
        assert "its rule opens 443/tcp, 443/udp only" in said
        assert "decide the ports" not in said
        code, said = host.dnsproxy("why", *options, "one.example.com")
        assert code == 0
        assert "sets of default/host on 443/tcp, 443/udp" in said
        assert "two.example.com:" not in host.dnsproxy("why", *options, "two.example.com")[1]
    assert "its rule opens 443/tcp, 443/udp only" in host.dnsproxy("why", "one.example.com:ping")[1]

    assert "leave out /TCP" in host.dnsproxy("allow", "one.example.com:22/TCP", "--for", "1m")[1]
    for way in ("--for", "1h"), ("--save",):
        code, said = host.dnsproxy("allow", "one.example.com:22", "-e", "host", *way)
        assert code == 0
        assert "decide the ports" not in said
    assert "for only the given ports" in said  # Only a saved entry is explained at length.
    assert "accept it on port 22/tcp" in host.dnsproxy("why", "one.example.com:22")[1]


def test_why_judges_a_ping(host):
    assert host.edit("allow: [{name: one.example.com, ports: [ping]}]") == ""
    code, said = host.dnsproxy("why", "one.example.com:ping")
    assert (code, "your firewall rules accept it for ping" in said) == (0, True), said
    assert f"{ONE} . ping in allowed4_ports" in said
    assert "accept it for ping6" in host.dnsproxy("why", f"[{ONE6}]:ping")[1]

    host.load("\n".join(line for line in host.rules.splitlines() if "th sport @" not in line))
    host.await_refill()
    code, said = host.dnsproxy("why", "one.example.com:ping")
    assert (code, "refuses it for ping" in said) == (1, True), said


def test_status_fails_if_the_setting_and_the_rules_disagree(host):
    assert host.dnsproxy("status")[0] == 0
    assert "ignored" not in host.dnsproxy("check")[1]

    host.load("\n".join(line for line in host.rules.splitlines() if "@allowed6_ports" not in line))
    code, said = host.dnsproxy("status")
    assert code == 1
    assert "no firewall rule uses inet allowlist allowed6_ports" in said

    # The rule for `ping` still reads this twin.
    host.load("\n".join(line for line in host.rules.splitlines() if "dport @allowed4_ports" not in line))
    code, said = host.dnsproxy("status")
    assert (code, "no firewall rule uses inet allowlist allowed4_ports for TCP or UDP" in said) == (1, True)

    host.load()
    restart(host, with_ports=[])
    host.await_refill()
    assert host.open_services(ONE) == ALL
    code, said = host.dnsproxy("status")
    assert code == 1
    assert "an entry with ports opens all ports" in said
    assert ("`dnsproxy init sets --now`" in said, "with_ports" in said) == (True, False)


def test_beside_a_denied_port_all_advice_has_a_port_or_asks_for_one(host):
    (host.site.policies / "mail.yaml").write_text("clients: [host]\ndeny: ['0.0.0.0/0:25']\n")
    assert host.edit(WITH_PORT) == ""
    for options in (), ("--files",):
        said = host.dnsproxy("why", *options, "two.example.com")[1]
        assert ("two.example.com:443" in said, "port 443 is a guess" in said) == (True, True), said
    draft = host.site.admin("GET", "/v1/policy/draft?endpoint=host&target=two.example.com")
    assert draft["entry"] == '"two.example.com:443"'

    code, said = host.dnsproxy("allow", "two.example.com", "-e", "host", "--save")
    assert (code, "give that entry its ports" in said, "nothing was saved" in said) == (3, True, True), said
    assert host.dnsproxy("allow", "two.example.com:443", "-e", "host", "--save")[0] == 0

    assert host.edit(f"mode: audit\n{WITH_PORT}") == ""
    host.look_up("three")
    assert "each entry needs its ports" in host.dnsproxy("learn", "host")[1]
    code, said = host.dnsproxy("learn", "host", "--apply")
    assert (code, "give that entry its ports" in said, "nothing was saved" in said) == (3, True, True), said


@pytest.mark.parametrize("host", ["init sets of 0.14.0"], indirect=True)
def test_the_way_back_to_0_13_0_leaves_no_port_open_that_a_name_has_lost(host, tmp_path):
    site, settings = host.site, yaml.safe_load(host.site.config.read_text())
    del settings["sets"]["with_ports"]
    site.stop()
    site.config.write_text(yaml.safe_dump(settings))
    site.start(patch=with_code_of(RELEASE_0_13, tmp_path))
    host.await_refill()
    assert (host.open_services(ONE), host.open_services(ADDRESSES["two"][0])) == (ALL, set())
    assert [
        each for each in site.admin("GET", "/v1/status")["findings"] if each["severity"] != "warning"
    ] == []
    assert host.edit("allow: [two.example.com]") == ""
    host.look_up("two")
    assert (host.open_services(ONE), host.open_services(ADDRESSES["two"][0])) == (set(), ALL)


@pytest.mark.parametrize("host", ["init sets of 0.14.0"], indirect=True)
@pytest.mark.parametrize("first", ["", "delete table inet allowlist"], ids=["over them", "in their place"])
def test_a_connection_outlasts_the_step_from_the_rules_of_0_14_0_and_back(host, first):
    with host.connection(ONE, 443) as connection:
        for rules in FILE, host.rules:
            host.machine.run("nft", "-f", "-", stdin=f"{first}\n{rules}")
            assert carries_data(*connection)
            host.await_refill()
            assert (host.open_services(ONE), host.open_services(ADDRESSES["two"][0])) == (WEB, set())
            assert host.dnsproxy("status")[0] == 0


def test_the_rules_of_the_last_release_work_as_before_until_the_user_switches():
    with restricted_host("init sets of 0.13.0") as host:
        assert host.edit(WITH_PORT) == ""
        host.look_up("one")
        assert host.open_services(ONE) == ALL
        assert host.dnsproxy("status")[0] == 0
        for command in "check", "doctor":
            said = host.dnsproxy(command)[1]
            assert "the ports of this and other entries are ignored" in said
            assert '"Enforce ports" in docs/sets-reference.md' in said

        with host.connection(ONE, 443) as connection:
            declarations, rules = blocks("Enforce ports", "nft")
            host.load(
                host.rules.replace("\tset allowed6 ", f"{declarations}\tset allowed6 ").replace(
                    "\t\tip6 daddr @allowed6 ", f"{rules}\t\tip6 daddr @allowed6 "
                )
            )
            host.await_refill()
            assert carries_data(*connection)
            restart(host, with_ports=SETS)
            host.await_refill()
            assert carries_data(*connection)
        assert (host.open_services(ONE), host.open_services(ONE6)) == (WEB, WEB)
        assert host.dnsproxy("status")[0] == 0


@pytest.mark.parametrize(
    "policy",
    ["allow: [one.example.com:443/TLS]", "allow: [one.example.com:443]\ndeny: [198.51.100.0/24:22]"],
    ids=["a server name", "a denied port"],
)
def test_a_policy_of_the_last_release_applies_as_before_but_fails_status(policy):
    with restricted_host("init sets of 0.13.0") as host:
        host.site.stop()
        shutil.rmtree(host.site.directory / "state")
        host.write_policy(policy)
        host.site.start()
        host.look_up("one")
        assert host.open_services(ONE) == ALL
        assert host.dnsproxy("check")[0] == 3
        assert host.dnsproxy("health", "--ready")[0] == 0
        code, said = host.dnsproxy("status")
        assert (code, "policy.yaml:" in said) == (1, True)
        assert "denied" not in host.dnsproxy("why", "one.example.com:22")[1]

        # Only the edit that adds such an entry is refused, also if the old one moves to another line.
        assert host.edit(f"resolve: [two.example.com]\n{policy}") == ""
        assert "/TLS" in host.edit(policy.replace("allow: [", "allow: [two.example.com:443/TLS, "))
        assert host.edit(WITH_PORT) == ""
        assert host.dnsproxy("status")[0] == 0


def test_status_fails_for_a_denied_port_if_rules_use_the_endpoints_own_sets():
    with restricted_host("pod") as host:  # Outside our image, the files do not show that it is a sidecar.
        assert host.edit("allow: [one.example.com]\ndeny: ['0.0.0.0/0:25']") == ""
        code, said = host.dnsproxy("check")
        assert (code, "not enforced here" in said) == (0, True)
        code, said = host.dnsproxy("status")
        assert (code, "cannot hold all ports but these" in said) == (1, True)


@pytest.mark.parametrize("wrong", ["alowed4", "allowed4_ports"])
def test_a_wrong_name_of_a_set_gets_the_advice_to_correct_it(host, wrong):
    host.sets = [text.replace("allowed4", wrong) for text in SETS]
    error = host.edit(WITH_PORT)
    assert ("allowed4" in error.replace(wrong, ""), "delete it" in error) == (True, False), error
    said = host.dnsproxy("check")[1]
    assert (f"name {SETS[0]} instead" in said, "with_ports" in said) == (True, False), said


@pytest.mark.parametrize("host", ["config/host"], indirect=True)
def test_a_network_in_a_twin_is_told_to_take_a_rule_of_its_own(host):
    declaration = "set allowed4_ports { type ipv4_addr . inet_proto . inet_service;"
    network = "flags interval; elements = { 198.51.101.0/24 . tcp . 22 };"
    only_sets = host.rules.partition("flush table")[0]
    host.load(only_sets.replace(declaration, f"{declaration} {network}"))
    wait_for(lambda: "a rule of its own" in host.dnsproxy("status")[1], "the finding")
    rule = re.search("such as `(ip daddr .*?)`", host.dnsproxy("status")[1])[1]
    assert f"`{rule}`" in REFERENCE.read_text()

    mended = host.rules.replace("# ip daddr 192.168.1.0/24 accept", rule.replace("192.0.2", "198.51.101"))
    host.machine.run("nft", "delete table inet allowlist")
    host.machine.run("nft", "-f", "-", stdin=mended)
    host.await_refill()
    assert host.open_services(host.look_up("one")[0]) == WEB
    assert host.open_services(ADDRESSES["two"][0]) == {"22/tcp"}
