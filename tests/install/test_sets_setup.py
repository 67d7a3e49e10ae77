"""`dnsproxy init sets`, and the recipes for sets beside each use. system/test_sets_guide.py has traffic."""

import json
import re
import subprocess
import textwrap
from types import SimpleNamespace

import pytest
import yaml
from helpers.guides.sets_guide import (
    ADMIT,
    CONTAINER,
    HOST_CHAINS,
    RECIPES,
    RELEASED,
    RESTRICT,
    VPN,
    block,
    blocks,
)

from dnsproxy.firewall import rule_lines
from dnsproxy.install import engines, installed, resolver_steps, service, sets_setup, setups
from dnsproxy.install.sets_setup import RULES, RULES_UNIT, SETS_DROP_IN
from dnsproxy.install.setups import POLICIES, SETTINGS, UNITS
from dnsproxy.linux import cgroups, nss
from dnsproxy.rules.default_sets import default_sets
from dnsproxy.sources import inputs

OTHER_USES = "router", "host", "unit nginx", "user nobody", "docker", "dyndns"
USES = "sets", *OTHER_USES
OF_LOCAL_PROGRAMS = "host", "unit nginx", "user nobody"
RESOLVED = {"resolvers": ("127.0.0.53",), "resolved_servers": ("10.0.0.1", "fe80::1%2")}
OWN_SETS = "4#inet#filter#allowed4", "6#inet#filter#allowed6"
WITH_OWN_SETS = "sets --set {} --set {}".format(*OWN_SETS)


@pytest.fixture(autouse=True)
def _without_systemd(monkeypatch):
    monkeypatch.setattr(service, "show", lambda _: {})
    monkeypatch.setattr(cgroups, "unsupported", str)


def contents(root):
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


def write(root, path, text):
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).write_text(text)


def blocked_by_our_firewall(root):
    installation = installed.find(root)
    table, policy = installed.load(root, installation.policies())
    firewall = installation.settings.firewall
    governed = [each for each in table.endpoints if (firewall.host if each.is_host else firewall.inside)]
    return [each.key for each in governed if policy.restricts(each) and not policy.selection(each).audited]


def run_commands(root, text):
    script = text.partition(":\n")[2].partition("\n\n")[0]
    subprocess.run(["sh", "-ec", script.replace("/etc/", f"{root}/etc/")], check=True)


def test_a_policy_that_fills_sets_for_everybody_does_not_stop_a_restricted_unit(run, tmp_path):
    run("router")
    specs = {
        "vpn": "endpointSelector: {}, mode: sets, set: vpn",
        "nginx": "endpointSelector: {matchLabels: {unit: nginx}}",
    }
    for name, spec in specs.items():
        head = f"apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {{name: {name}}}"
        write(tmp_path, f"{POLICIES}/{name}.yaml", f"{head}\nspec: {{{spec}, allow: [a.example]}}\n")
    assert "Next" in run("unit nginx")


def test_the_settings_name_the_real_servers_and_have_no_firewall(run, tmp_path):
    run("sets", dns_listeners=frozenset({"127.0.0.53"}), has_ipv6=True, **RESOLVED)
    settings = inputs.settings(tmp_path / SETTINGS)
    assert [server.address for server in settings.upstream.servers] == ["10.0.0.1", "fe80::1%2"]
    assert settings.listen == [("127.0.0.1", 53), ("::1", 53)]
    assert not settings.firewall.governs


@pytest.mark.parametrize(
    ("options", "facts", "remedy"),
    [
        ("", {"dns_listeners": frozenset({"0.0.0.0"})}, "port=0"),
        ("", {**RESOLVED, "resolved_uses_tls": True}, "tls://"),
        ("", {**RESOLVED, "resolved_groups": (("10.0.0.1",), ("10.8.0.1",))}, "upstream.routes"),
        ("", {"resolvers": ("100.100.100.100",)}, "upstream.routes"),
        ("", {"resolvers": ("127.0.2.1",)}, "that it forwards to"),
        ("", {"resolvers": ("127.0.0.53",)}, "--upstream"),
        ("", {"resolvers": ("10.0.0.1", "100.100.100.100")}, "upstream.routes"),
        ("--upstream 127.0.0.53", RESOLVED, "that it forwards to"),
        ("--upstream 100.100.100.100", {}, "that it forwards to"),
        ("--upstream 192.168.1.1", {}, "that it forwards to"),  # an address of this machine
    ],
)
def test_a_host_that_would_lose_its_dns_gets_a_remedy(run, tmp_path, options, facts, remedy):
    assert remedy in run(f"sets {options}", **facts)
    assert not contents(tmp_path)
    if remedy != "port=0":
        assert "Next" in run("sets --upstream tls://192.0.2.53#dns.example", **facts)


@pytest.mark.parametrize("facts", [{}, {"has_ipv6": True, "dns_listeners": frozenset({"::1"})}])
def test_the_proxy_does_not_listen_on_an_ipv6_address_that_is_missing_or_taken(run, tmp_path, facts):
    said = run("sets", **facts)
    assert inputs.settings(tmp_path / SETTINGS).listen == [("127.0.0.1", 53)]
    assert ("another program has port 53 of ::1" in said) == bool(facts)


def test_the_rules_need_a_mark_on_the_queries_of_the_proxy(run, tmp_path):
    write(tmp_path, SETTINGS, "upstream: {mark: 0}\n")
    before = contents(tmp_path)
    assert "upstream.mark, which is 0" in run("sets")
    assert contents(tmp_path) == before


def test_the_steps_load_the_rules_and_keep_them_from_a_flush(run, tmp_path):
    write(tmp_path, "etc/nftables.conf", "flush ruleset\n")
    said = run("sets")
    assert sets_setup.LOAD_RULES in said
    assert ">>/etc/nftables.conf" in said
    assert (tmp_path / RULES_UNIT).exists()


def test_the_rules_stay_the_users(run, tmp_path):
    run("sets")
    write(tmp_path, RULES, "# mine\n")
    before = contents(tmp_path)
    assert "Next" in run("sets", resolvers=("127.0.0.1",), dns_listeners=frozenset({"127.0.0.1"}))
    assert contents(tmp_path) == before
    assert "moved" in run("sets --undo")
    assert "audit-sets.yaml" in run("sets")
    assert (tmp_path / RULES).read_text() == "# mine\n"


def test_the_way_out_restores_the_resolver_and_then_another_use_can_follow(run, tmp_path):
    resolv_conf, original = tmp_path / "etc/resolv.conf", "nameserver 10.0.0.1\nsearch lan\n"
    write(tmp_path, resolv_conf, original)
    write(tmp_path, "etc/dhcpcd.conf", "")
    write(tmp_path, "etc/dhcpcd.enter-hook", "mine")
    run_commands(tmp_path, run("sets").partition("Then point")[2])
    assert resolv_conf.read_text() == "nameserver 127.0.0.1\nsearch lan\n"
    assert "Then point" not in run("sets")
    write(tmp_path, f"{POLICIES}/names.yaml", block(RESTRICT, "yaml"))
    write(tmp_path, f"{POLICIES}/admit.yaml", block(ADMIT, "yaml"))
    run_commands(tmp_path, run("sets --undo"))
    assert resolv_conf.read_text() == original
    assert (tmp_path / "etc/dhcpcd.enter-hook").read_text() == "mine\n"
    run("sets --undo")
    assert [path.name for path in (tmp_path / POLICIES).iterdir()] == ["admit.yaml"]
    assert "Next" in run("host")


@pytest.mark.parametrize(
    ("path", "text", "command"),
    [
        ("etc/resolv.conf", "nameserver 127.0.0.1", "editor /etc/resolv.conf"),
        ("etc/nftables.conf", f'include "/{RULES}"', "/etc/nftables.conf"),
        (f"{UNITS}/multi-user.target.wants/dnsproxy-rules.service", "", "disable --now dnsproxy-rules"),
    ],
)
def test_undo_changes_nothing_while_something_depends_on_the_proxy(run, tmp_path, path, text, command):
    run("sets")
    write(tmp_path, path, text)
    before = contents(tmp_path)
    assert command in run("sets --undo")
    assert contents(tmp_path) == before


def test_undo_leaves_no_entry_without_its_set(run, tmp_path):
    run("sets")
    policy = yaml.safe_load(block(RESTRICT, "yaml"))
    policy["allow"][0]["set"] = policy.pop("set")
    write(tmp_path, f"{POLICIES}/names.yaml", yaml.safe_dump(policy))
    assert "your own names.yaml was moved too" in run("sets --undo")
    assert not (tmp_path / POLICIES / "names.yaml").exists()
    assert (tmp_path / "etc/dnsproxy/undone/names.yaml").exists()


@pytest.mark.exhaustive
@pytest.mark.parametrize("use", OTHER_USES)
@pytest.mark.parametrize("is_first", [True, False])
def test_init_sets_beside_each_use(run, tmp_path, use, is_first):
    first, second = ("sets", use) if is_first else (use, "sets")
    assert "Next" in run(first)
    facts = {}
    if is_first:
        write(tmp_path, f"{POLICIES}/names.yaml", block(RESTRICT, "yaml"))
        facts = {"resolvers": ("127.0.0.1",), "dns_listeners": frozenset({"127.0.0.1"})}
    before = contents(tmp_path)
    said = run(second, **facts)
    if use in OF_LOCAL_PROGRAMS:
        assert "--undo" in said
        assert contents(tmp_path) == before
        run(f"{first} --undo")
        assert "Next" in run(second)
        return
    assert "Next" in said
    settings = inputs.settings(tmp_path / SETTINGS)
    assert ("127.0.0.1", 53) in settings.listen
    assert [server.address for server in settings.upstream.servers] == ["10.0.0.1"]
    assert (tmp_path / RULES).exists()
    assert not blocked_by_our_firewall(tmp_path)


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("recipe", [VPN, ADMIT])
def test_a_recipe_after_each_use_restricts_nobody(run, tmp_path, recipe, use):
    assert "Next" in run(use)
    write(tmp_path, f"{POLICIES}/recipe.yaml", block(recipe, "yaml"))
    assert not blocked_by_our_firewall(tmp_path)


@pytest.mark.exhaustive
@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    ("recipe", "guide", "stopped"),
    [
        (VPN, RECIPES, ()),
        (ADMIT, RECIPES, ()),
        (CONTAINER, RECIPES, ("router",)),
        (VPN, RELEASED, ("router",)),
        (ADMIT, RELEASED, ("host", "sets")),
        (RESTRICT, RELEASED, OF_LOCAL_PROGRAMS),
    ],
)
def test_each_use_after_a_recipe_restricts_nobody_or_stops(run, tmp_path, recipe, guide, stopped, use):
    policy = block(recipe, "yaml", guide)
    write(tmp_path, SETTINGS, block("Set up", "yaml", RELEASED))
    write(tmp_path, f"{POLICIES}/recipe.yaml", policy)
    before = contents(tmp_path)
    said = run(use)
    if use in stopped:
        assert "recipe.yaml" in said
        assert "`mode: sets`" in said
        assert contents(tmp_path) == before
        mode = "  mode: sets\n" if guide == RELEASED else "mode: sets\n"
        write(tmp_path, f"{POLICIES}/recipe.yaml", policy.replace('  resolve: ["*"]\n', "") + mode)
        said = run(use)
    assert "Next" in said
    assert ("127.0.0.1", 53) in inputs.settings(tmp_path / SETTINGS).listen
    assert not blocked_by_our_firewall(tmp_path)


@pytest.mark.parametrize("use", ["docker", "router --inside docker0"])
def test_a_further_interface_stops_for_an_old_recipe_on_its_network(run, tmp_path, use):
    run("router")
    write(tmp_path, f"{POLICIES}/vpn.yaml", block(VPN, "yaml", RELEASED).replace("10.1.0.", "172.17.0."))
    assert "`mode: sets`" in run(use)
    assert "Next" in run("router")


def test_containers_get_the_real_server_when_the_host_asks_the_proxy(run, tmp_path, monkeypatch):
    for name in "DOCKER_SOCKET", "DOCKER_PID", "DOCKER_SETTINGS":
        monkeypatch.setattr(engines, name, tmp_path / name)
    engines.DOCKER_SOCKET.touch()
    run("sets")
    run("docker", resolvers=("127.0.0.1",), docker=engines.docker_daemon())
    assert inputs.settings(tmp_path / SETTINGS).docker.dns == ["10.0.0.1"]


def test_an_empty_resolv_conf_gets_the_proxy_too(tmp_path):
    write(tmp_path, "etc/resolv.conf", "")
    run_commands(tmp_path, "\n".join(["Steps:", *resolver_steps.to_proxy(tmp_path, nss.Helpers())]))
    assert (tmp_path / "etc/resolv.conf").read_text().split() == ["nameserver", "127.0.0.1"]


@pytest.mark.parametrize("server", ["10.0.0.1", "127.0.0.1"])
def test_programs_no_longer_trust_the_ad_bit(tmp_path, server):
    write(tmp_path, "etc/resolv.conf", f"nameserver {server}\noptions edns0 trust-ad\nsearch trust-ad.lan\n")
    run_commands(tmp_path, "\n".join(["Steps:", *resolver_steps.to_proxy(tmp_path, nss.Helpers())]))
    assert (
        tmp_path / "etc/resolv.conf"
    ).read_text() == "nameserver 127.0.0.1\noptions edns0\nsearch trust-ad.lan\n"
    assert resolver_steps.to_proxy(tmp_path, nss.Helpers()) == []


def sets_in_use(root):
    """Return the sets that the daemon would fill, and those that a learned name would get."""
    table, policy = installed.load(root, installed.find(root).policies())
    return tuple(sorted(policy.sets)), default_sets(policy, table.host).names


def test_own_sets_get_lines_instead_of_a_file_and_a_unit(run, tmp_path):
    for command in WITH_OWN_SETS, "sets":
        said = run(command)
        assert "set allowed4_ports { type" in said
        assert re.findall(r"(?m)^ +chain (\S+)", said) == ["dnsproxy_redirect", "dnsproxy_zone"]
        assert "dnsproxy-rules" not in said
        assert not any(b"allowlist" in content for content in contents(tmp_path).values())
        assert sets_in_use(tmp_path) == (OWN_SETS, OWN_SETS)
    assert "moved" in run(f"{WITH_OWN_SETS} --undo")
    assert [path.name for path in (tmp_path / POLICIES).iterdir()] == ["placeholder.yaml"]


@pytest.mark.parametrize(
    ("text", "remedy"), [("allowed4", "4#inet#filter#allowed4"), ("inet#filter#a", '--set "4#inet#filter#a"')]
)
def test_an_invalid_set_writes_nothing(run, tmp_path, text, remedy):
    assert remedy in run(f"sets --set {text}")
    assert not contents(tmp_path)


def test_a_policy_with_other_sets_ends_ours(run, tmp_path):
    run("sets")
    before = contents(tmp_path)
    assert "change `set` in" in run(WITH_OWN_SETS)
    assert contents(tmp_path) == before
    write(tmp_path, f"{POLICIES}/names.yaml", block(RESTRICT, "yaml").replace("allowlist", "filter"))
    assert sets_in_use(tmp_path) == (OWN_SETS, OWN_SETS)
    assert "dnsproxy-rules" not in run("sets")
    assert "allowlist" not in (tmp_path / SETS_DROP_IN).read_text()


def test_a_set_for_routing_does_not_end_ours(run, tmp_path):
    run("sets")
    write(tmp_path, f"{POLICIES}/admit.yaml", block(ADMIT, "yaml"))
    assert sets_in_use(tmp_path)[1] == tuple(sorted(sets_setup.SETS))


def test_the_recipe_of_0_5_0_gets_the_new_units_and_keeps_its_policy(run, tmp_path):
    write(tmp_path, SETTINGS, block("Set up", "yaml", RELEASED))
    write(tmp_path, f"{POLICIES}/recipe.yaml", block(RESTRICT, "yaml", RELEASED))
    assert "`dnsproxy init sets`" in run("host")
    assert "systemctl restart dnsproxy" in run("sets")
    assert [path.name for path in (tmp_path / POLICIES).iterdir()] == ["recipe.yaml"]
    assert [(tmp_path / path).exists() for path in (setups.PROXY_UNIT, RULES, RULES_UNIT)] == [
        True,
        False,
        False,
    ]


def test_init_docker_stops_beside_the_recipe_for_a_bridge_of_docker(run, tmp_path, monkeypatch):
    run("sets")
    write(tmp_path, f"{POLICIES}/jobs.yaml", block(CONTAINER, "yaml"))
    before, addresses = contents(tmp_path), {"wan": ["10.0.0.2"], "jobs0": ["10.1.0.1"]}
    monkeypatch.setattr(engines, "named_bridges", lambda: {"jobs0"})
    assert "label dnsproxy.allow" in run("docker", addresses=addresses)
    assert contents(tmp_path) == before
    monkeypatch.setattr(engines, "named_bridges", set)
    assert "Next" in run("docker", addresses=addresses)


def test_a_finished_installation_gets_no_steps_for_later(run, tmp_path):
    assert "learn host" in run("sets")
    assert "learn host" in run("sets")
    (tmp_path / POLICIES / "audit.yaml").write_text(
        f"clients: [host]\nset: {json.dumps(sorted(sets_setup.SETS))}\nallow: [a.example]\n"
    )
    said = run("sets")
    assert ("learn host" in said, sets_setup.LOAD_RULES in said) == (False, True)
    write(tmp_path, f"{UNITS}/sysinit.target.wants/dnsproxy-rules.service", "")
    assert "Later" not in run("sets")


def test_the_file_of_rules_has_the_lines_that_an_own_table_gets():
    template = " ".join(setups.fill("dnsproxy-rules.nft", mark=53).replace("counter ", "").split())
    (sets,) = rule_lines.by_table(sets_setup.SETS).values()
    for_table, for_dns = rule_lines.for_table(sets, 53).values()
    advised = *rule_lines.exceptions_of_host("inet"), *rule_lines.judging_by_name([])
    for line in *for_table, *for_dns, *advised, *HOST_CHAINS.splitlines():
        # The file spreads each chain over several lines, and has its own names for the base chains.
        for statement in re.sub(r"^chain \w+ \{|#.*", "", line).split(";"):
            assert statement.strip() in template


@pytest.mark.parametrize(
    ("rules", "redirects"), [(None, True), ("th dport 53 redirect", True), ("# th dport 53 redirect", False)]
)
def test_the_service_redirects_only_if_the_file_of_rules_does(run, tmp_path, rules, redirects):
    if rules:
        write(tmp_path, RULES, rules)
    run("sets")
    assert (tmp_path / sets_setup.REDIRECT_DROP_IN).exists() == redirects


@pytest.mark.parametrize(("family", "matches"), [("inet", {"ip", "ip6"}), ("ip", {"ip"}), ("ip6", {"ip6"})])
def test_the_lines_for_a_table_match_only_its_ip_versions(family, matches):
    assert {rule.split()[0] for rule in rule_lines.redirected_queries(family)} == matches
    assert ("ip6 daddr fe80::/10 accept" in rule_lines.redirecting_chain(family, 53)) == ("ip6" in matches)


def test_a_second_run_leaves_the_file_of_rules_of_0_14_0_and_its_units_alone(run, tmp_path):
    run("sets")
    write(tmp_path, RULES, (RELEASED.parents[1] / "175fbb7d/rules.nft").read_text())
    before = contents(tmp_path)
    run("sets")
    assert contents(tmp_path) == before
    # The file replaces the chains that the service has loaded only if they have the same names.
    for name in re.findall(r"chain \w+", (tmp_path / sets_setup.REDIRECT_DROP_IN).read_text()):
        assert name in (tmp_path / RULES).read_text()
        assert name in setups.fill("dnsproxy-rules.nft", mark=53)


def test_the_drop_in_of_0_7_0_gets_the_zone_and_the_file_of_rules_stays(run, tmp_path):
    released = json.loads((RELEASED.parents[1] / "01cc0189/init.json").read_text())["sets"]
    run("sets")
    for path in RULES, sets_setup.REDIRECT_DROP_IN:
        write(tmp_path, path, released[path])
    run("sets")
    assert rule_lines.zone_chain(53, "dns_from_proxy") in (tmp_path / sets_setup.REDIRECT_DROP_IN).read_text()
    assert (tmp_path / RULES).read_text() == released[RULES]


@pytest.mark.parametrize("command", ["sets", WITH_OWN_SETS])
@pytest.mark.parametrize(("error", "is_taken"), [("not supported", False), ("not permitted", True)])
def test_a_kernel_without_zones_gets_no_rule_for_them(run, tmp_path, monkeypatch, command, error, is_taken):
    refusal = SimpleNamespace(stdout="", stderr=f"Error: Could not process rule: Operation {error}")
    monkeypatch.setattr(sets_setup, "_run_nft", lambda *_: refusal)
    texts = [run(command), *(path.read_text() for path in tmp_path.rglob("*") if path.is_file())]
    rules = re.sub("#.*", "", "\n".join(texts))
    assert ("zone set" in rules) == is_taken


def with_ports(root):
    return inputs.settings(root / SETTINGS).sets.with_ports


@pytest.mark.parametrize(("command", "sets"), [("sets", sets_setup.SETS), (WITH_OWN_SETS, OWN_SETS)])
def test_new_rules_come_with_the_setting_for_their_twins_and_undo_removes_it(run, tmp_path, command, sets):
    write(tmp_path, SETTINGS, "sets:\n  with_ports: ['4#inet#jobs#allowed4']\n")
    run(command)
    assert with_ports(tmp_path) == ["4#inet#jobs#allowed4", *sorted(sets)]
    run(f"{command} --undo")
    assert with_ports(tmp_path) == ["4#inet#jobs#allowed4"]


def test_the_installation_of_0_13_0_gets_the_setting_only_when_its_rules_read_the_twins(run, tmp_path):
    released = json.loads((RELEASED.parents[1] / "8226ed9a/init.json").read_text())["sets"]
    for path in SETTINGS, setups.FIRST_POLICY, RULES, RULES_UNIT, SETS_DROP_IN:
        write(tmp_path, path, released[path])
    _, lines = blocks("Enforce ports", "nft")
    write(tmp_path, RULES, released[RULES] + textwrap.indent(lines, "# "))
    assert "differs from the default" not in run("sets")
    assert with_ports(tmp_path) == []

    write(tmp_path, RULES, released[RULES] + lines)
    run("sets")
    assert with_ports(tmp_path) == sorted(sets_setup.SETS)
    assert all("allowed4_ports" in (tmp_path / path).read_text() for path in (RULES_UNIT, SETS_DROP_IN))


def test_a_table_that_uses_the_sets_gets_the_setting_only_for_the_twins_that_it_reads(run, tmp_path, kernel):
    kernel["list table inet filter"] = "ip daddr @allowed4 tcp dport @allowed4_ports accept\n"
    assert "_ports" not in run(WITH_OWN_SETS)
    assert with_ports(tmp_path) == []
    kernel["list table inet filter"] += "ip6 daddr . meta l4proto . th dport @allowed6_ports accept\n"
    run(WITH_OWN_SETS)
    assert with_ports(tmp_path) == ["6#inet#filter#allowed6"]


@pytest.mark.parametrize("command", ["sets", WITH_OWN_SETS])
def test_an_installed_table_gets_no_setting_while_its_rules_are_not_loaded(run, tmp_path, kernel, command):
    kernel["list table inet filter"] = "ip daddr @allowed4 accept"
    run(WITH_OWN_SETS)
    kernel.clear()
    assert "run this command again" in run(command)
    assert with_ports(tmp_path) == []


def test_one_set_cannot_take_both_ip_versions(run, tmp_path):
    assert "one IP version" in run("sets --set 4#inet#filter#allowed --set 6#inet#filter#allowed")
    assert contents(tmp_path) == {}


@pytest.fixture
def kernel(monkeypatch):
    """What nft prints for each command. For any other one it prints nothing, as after an error."""
    outputs = {}
    monkeypatch.setattr(sets_setup, "_nft", lambda _root, command: outputs.get(command, ""))
    return outputs


def test_a_table_of_the_users_with_the_name_of_ours_is_not_replaced(run, tmp_path, kernel):
    kernel["list table inet allowlist"] = "table inet allowlist { }"
    assert "rename that table" in run("sets")
    assert not contents(tmp_path)
    write(tmp_path, RULES, "# left by an earlier set-up\n")
    assert "Next" in run("sets")


def test_an_own_table_is_told_only_what_it_lacks(run, kernel):
    kernel["list set inet filter allowed4"] = "set allowed4 { }"
    said = run(WITH_OWN_SETS)
    assert "nft 'table inet filter { set allowed6 { type ipv6_addr; }; set allowed4_ports {" in said
    assert "set allowed4 { type ipv4_addr; }   # dnsproxy fills it" in said
    assert "refuse the rest" in said

    kernel["list set inet filter allowed6"] = "set allowed6 { }"
    kernel["list table inet filter"] = "ip daddr @allowed4 accept"
    said = run(WITH_OWN_SETS)
    assert "Next" in said
    assert not any(text in said for text in ("nft 'table", "Add this", "refuse the rest"))


@pytest.mark.parametrize(
    ("command", "table", "rules", "step"),
    [
        ("sets", "allowlist", "type filter hook output priority 0", "nft delete table inet allowlist"),
        (WITH_OWN_SETS, "filter", "ip daddr @allowed4 accept", "remove any rule that uses @allowed4"),
        (WITH_OWN_SETS, "filter", "th dport 53 redirect", "remove any rule that redirects port 53"),
        (WITH_OWN_SETS, "filter", "chain dnsproxy_by_name {\nreject\n}", "remove the chains dnsproxy_*"),
    ],
)
def test_undo_waits_until_no_rule_in_the_kernel_needs_the_proxy(
    run, tmp_path, kernel, command, table, rules, step
):
    run(command)
    before = contents(tmp_path)
    kernel[f"list table inet {table}"] = rules
    assert step in run(f"{command} --undo")
    assert contents(tmp_path) == before
    kernel[f"list table inet {table}"] = "set allowed4 { type ipv4_addr; }"
    assert "moved" in run(f"{command} --undo")


@pytest.mark.parametrize(
    ("text", "is_loaded"), [("flush ruleset\n", True), ("table inet filter {}\n", False)]
)
def test_the_way_out_loads_only_a_file_that_replaces_the_rules(run, tmp_path, kernel, text, is_loaded):
    run(WITH_OWN_SETS)
    write(tmp_path, "etc/sysconfig/nftables.conf", text)
    kernel["list table inet filter"] = "ip daddr @allowed4 accept"
    edit, load = sets_setup.way_out(tmp_path)
    assert edit.startswith("editor /etc/sysconfig/nftables.conf")
    assert (load == "nft -f /etc/sysconfig/nftables.conf") == is_loaded


def test_without_the_set_up_a_resolver_on_the_loopback_is_left_alone(tmp_path):
    write(tmp_path, "etc/resolv.conf", "nameserver 127.0.0.1\n")
    assert sets_setup.way_out(tmp_path) == []


def test_the_way_out_takes_back_what_was_done_to_other_programs(tmp_path):
    write(tmp_path, "etc/resolv.conf", "nameserver 127.0.0.1\n")
    for folder in "etc/NetworkManager/conf.d", "run/systemd/resolve":
        (tmp_path / folder).mkdir(parents=True)
    stop_rewriting, _reload = resolver_steps.to_proxy(tmp_path, nss.Helpers())
    run_commands(tmp_path, f"Steps:\n{stop_rewriting}")
    assert resolver_steps.to_proxy(tmp_path, nss.Helpers()) == []
    commands = resolver_steps.from_proxy(tmp_path)
    assert "rm /etc/NetworkManager/conf.d/zz-dnsproxy.conf" in commands
    assert "systemctl try-restart systemd-resolved" in commands


def policy_of_host(spec):
    head = "apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {name: mine}"
    return f"{head}\nspec: {{endpointSelector: {{matchLabels: {{'reserved:host': ''}}}}, {spec}}}\n"


IN_OWN_SET = "{name: a.test, set: '4#inet#t#own'}"


@pytest.mark.parametrize(
    ("spec", "stops"),
    [
        (f"allow: [{IN_OWN_SET}]", True),
        (f"allow: [{IN_OWN_SET}, b.test], resolve: ['*']", True),
        (f"allow: [{IN_OWN_SET}, b.test]", False),
        (f"allow: [{IN_OWN_SET}], mode: audit", False),
        ("allow: [192.0.2.1]", False),
    ],
)
def test_init_host_stops_only_for_a_policy_that_is_meant_for_the_users_rules(run, tmp_path, spec, stops):
    run("router")
    write(tmp_path, f"{POLICIES}/mine.yaml", policy_of_host(spec))
    assert ("nothing was written" in run("host")) == stops


@pytest.mark.parametrize(
    ("spec", "sets"),
    [
        (f"allow: [{IN_OWN_SET}]", {"4#inet#t#own"}),
        (f"set: ['4#inet#t#all', bare], allow: [{IN_OWN_SET}]", {"4#inet#t#all"}),
        (f"allow: [{IN_OWN_SET}], resolve: ['*']", set()),
    ],
)
def test_a_set_that_may_be_for_routing_is_not_taken_for_the_hosts_rules(run, tmp_path, spec, sets):
    run("router")
    write(tmp_path, f"{POLICIES}/mine.yaml", policy_of_host(spec))
    assert set(sets_setup.installed_sets(installed.find(tmp_path))) == sets


def test_an_edited_drop_in_stays(run, tmp_path):
    run("sets")
    write(tmp_path, SETS_DROP_IN, "# mine\n")
    run("sets")
    assert (tmp_path / SETS_DROP_IN).read_text() == "# mine\n"


def test_the_files_of_another_machine_leave_this_kernel_alone(tmp_path, monkeypatch):
    write(tmp_path, "bin/nft", f"#!/bin/sh\n: >{tmp_path}/called\n")
    (tmp_path / "bin/nft").chmod(0o755)
    monkeypatch.setattr(service, "UNIT_PATH", str(tmp_path / "bin"))
    sets_setup.delete_table(tmp_path)
    assert not (tmp_path / "called").exists()
