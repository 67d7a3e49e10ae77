"""Each situation gives its findings, with the codes and severities that scripts and alerts rely on."""

from dataclasses import replace
from operator import attrgetter
from types import SimpleNamespace

import pytest
from helpers.commands.admin_world import CI, World
from helpers.router.home import document, native

from dnsproxy import config
from dnsproxy.admin.finders import findings
from dnsproxy.daemon.last_servers import LastServers
from dnsproxy.daemon.resolvconf import HostResolver
from dnsproxy.daemon.service_status import service_status
from dnsproxy.errors import Cause, DocumentError, Finding, Problem, SetError
from dnsproxy.explain.own_rules.report import Judgement, Report
from dnsproxy.explain.status.findings import CLOSED, OPEN
from dnsproxy.explain.status.outsiders import Outsider
from dnsproxy.explain.why.surroundings import Obstacle
from dnsproxy.namemanager.elements import SetSpec
from dnsproxy.observe.losses import Loss
from dnsproxy.proxy.overload.floods import Flood
from dnsproxy.proxy.upstream.servers import FAILURES, Routes, Server
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.folder import SET_ASIDE
from dnsproxy.sources.unit_work import Remark
from dnsproxy.wire.refused import Refused

ENDPOINT = document("Endpoint", "ci", addresses=["10.1.0.5"])
OTHER = document("Endpoint", "tv", addresses=["10.1.0.6"])
ALLOWING = ENDPOINT + native("ci", "a.test:443")
USER_SET = "4#inet#mine#web"
KEPT_SERVERS = HostResolver(LastServers(("192.0.2.53",)), points_at_proxy=True)


def policy(who="ci", **spec):
    return document("EgressPolicy", who, endpointSelector={"matchLabels": {"app": who}}, **spec)


def healthy(documents=ALLOWING, settings="", **parts):
    world = World(documents)
    world.manager.ready.set()
    world.parts.domains.sync = None
    world.state.settings = config.read(settings, "dnsproxy.yaml")
    vars(world.parts).update(parts)
    return world


def found(world):
    return [f"{finding.severity} {finding.code}" for finding in findings(world.state)]


def only_finding(world):
    [finding] = findings(world.state)
    return finding


@pytest.mark.parametrize(
    ("part", "attributes", "expected"),
    [
        ("rulebook", {"awaited": lambda: ["waiting for Kubernetes"]}, "error source-awaited"),
        ("upstream", {"resolver": KEPT_SERVERS}, "warning upstream-kept"),
        ("parts.follower", {"_warnings": {(CI, b""): "a.test has no address"}}, "warning set-warning"),
        ("files", {"needs_restart": ["listen"]}, "warning restart-needed"),
        ("rulebook", {"errors": lambda: [Problem("ci", 0, 0, "", "unknown label")]}, "error source-error"),
        ("parts", {"broken": lambda: {"listen": "address in use"}}, "critical task-failed"),
        ("files", {"faults": {"settings": "a:1: x", "policies": "a:1: x"}}, "critical file-error"),
    ],
)
def test_what_a_part_of_the_daemon_reports(part, attributes, expected):
    world = healthy()
    vars(attrgetter(part)(world)).update(attributes)
    assert found(world) == [expected]


@pytest.mark.parametrize(
    ("evidence", "expected"),
    [
        ({}, []),
        ({"rules": 3}, []),
        ({"unused_sets": [(USER_SET,)]}, ["warning sets-unused"]),
        ({"outsiders": {CI: Outsider(CI, bytes(4), "vlan7").finding()}}, ["critical outside-firewall"]),
        ({"bypass": "resolv.conf names another server"}, ["warning proxy-bypassed"]),
        (
            {"obstacles": [Obstacle("forwarding is off", "turn it on").finding()]},
            ["warning forwarding-blocked"],
        ),
        (
            {"saved_copies": [Finding("saved-ruleset", "warning", "", "it has our table")]},
            ["warning saved-ruleset"],
        ),
        ({"lacks_folder": True}, ["warning folder-missing"]),
    ],
)
def test_what_the_survey_has_found(evidence, expected):
    world = healthy()
    world.state.survey = replace(world.state.survey, **evidence)
    assert found(world) == expected


def test_the_fix_for_a_failed_task_leaves_a_restart_to_its_message():
    world = healthy(broken=lambda: {"listen": "if it is mistyped, correct `listen` and restart"})
    (finding,) = findings(world.state)
    assert "restart" in finding.message
    assert "restart" not in finding.fix


def test_the_default_policy_folder_may_be_missing(tmp_path):
    world = healthy()
    world.state.survey.lacks_folder = True
    world.configure(directory=tmp_path / "policies.d")
    assert found(world) == []


def test_failures_of_single_parts():
    world = healthy()
    world.parts.user_rules._problem = "another program has the log group"
    world.state.surroundings.arrivals.losses.append(
        Loss("br0", {"UDP"}, {4}, "ufw drops them", "ufw allow 53")
    )
    world.state.failed_hooks["notices.hook_url"] = "refused"
    world.manager.governor.closed = {CI: "it has too many rules"}
    world.manager.writer.failing["inet mine web"] = "it is full"
    assert sorted(found(world)) == [
        "critical queries-lost",
        "error endpoint-closed",
        "error set-failing",
        "note connections-unrecorded",
        "warning hook-failed",
    ]


@pytest.mark.parametrize(
    ("reason", "prefix"),
    [
        ("there is no set inet mine web: create it", ""),
        ("it is full: enlarge it with `nft add set inet mine web`", "set inet mine web: "),
    ],
)
def test_a_missing_set_is_named_once_before_the_advice_and_its_fix_points_there(reason, prefix):
    world = healthy()
    world.manager.writer.failing["inet mine web"] = reason
    finding = only_finding(world)
    assert finding.message == prefix + reason
    assert finding.fix.startswith("remove the cause that the message names; if the error stays,")


@pytest.mark.parametrize("checked", [["web4"], ["web6"], ["web4", "web6"]])
async def test_the_advice_for_a_missing_table_is_complete_before_all_its_sets_are_checked(checked):
    sets = ["4#inet#mine#web4", "6#inet#mine#web6", "4#inet#other#mail", "4#ip#mine#news"]
    world = healthy(ENDPOINT + policy(allow=["a.test"], set=sets))
    for spec in world.plan.shared_sets():
        if spec.name in checked:
            world.sets.unfit[spec] = SetError(Cause.TABLE_MISSING, "there is no table inet mine")
            await world.manager.writer.check([spec])

    assert only_finding(world).fix.endswith(
        "`nft add table inet mine; "
        "nft add set inet mine web4 '{ type ipv4_addr; }'; "
        "nft add set inet mine web6 '{ type ipv6_addr; }'`"
    )


def test_a_firewall_that_is_not_in_place_has_a_fix_for_each_cause():
    world = healthy(settings="firewall: {inside: [br0]}")
    world.sets.enforces = False
    assert found(world) == ["warning sets-only-shown"]
    world.sets.enforces = True
    world.manager.ready.clear()
    assert found(world) == ["critical starting"]
    assert "wait for the start" in only_finding(world).fix
    world.manager.ready.set()
    world.manager.problem = "the kernel refuses the rules"
    assert found(world) == ["critical not-enforcing"]
    assert "`firewall.inside` needs a restart" in only_finding(world).fix
    world.manager.problem = None
    world.plan.force = replace(world.plan.force, switched_off=True)
    assert only_finding(world).fix == "dnsproxy firewall on"


@pytest.mark.parametrize(
    ("policies", "expected"),
    [
        ("", []),
        (policy(resolve=["a.test"]), []),
        (policy(allow=["a.test:443"]), ["error sets-unused"]),
        (policy(set=USER_SET, allow=[]), ["error sets-unused"]),
        (policy(set=USER_SET, allow=[], mode="audit"), ["warning sets-unused"]),
        (
            policy(set=USER_SET, allow=[], mode="audit") + policy("tv", set=USER_SET, allow=[]),
            ["error sets-unused"],
        ),
    ],
)
def test_sets_that_no_rule_uses_matter_if_a_policy_relies_on_them(policies, expected):
    world = healthy(ENDPOINT + OTHER + policies)
    world.state.survey.rules = 0
    assert found(world) == expected


def test_unused_sets_say_why_they_are_an_error_after_the_audit():
    world = healthy(ENDPOINT + policy(set=USER_SET, allow=[]))
    world.state.survey.rules = 0
    assert only_finding(world).fix.endswith("a policy that is not in audit mode depends on them")


@pytest.mark.parametrize(
    ("spec", "is_governed", "has_judgement", "expected"),
    [
        ({"allow": ["a.test:443"]}, False, False, ["warning only-dns-filtered"]),
        ({"allow": ["a.test:443"]}, True, False, []),
        ({"allow": ["a.test:443"]}, False, True, []),
        ({"allow": ["a.test:443"], "set": USER_SET}, False, False, []),
        ({"allow": ["a.test:443"], "mode": "audit"}, False, False, []),
        ({"resolve": ["a.test"]}, False, False, []),
    ],
)
def test_an_endpoint_that_the_firewall_is_not_for(spec, is_governed, has_judgement, expected):
    world = healthy(ENDPOINT + policy(**spec))
    world.manager.governor.firewall, world.plan.governs = object(), lambda _: is_governed
    if has_judgement:
        used_sets = list(world.plan.places[CI].sets.values())
        world.state.survey.own_rules = Report({CI: Judgement(CI, used_sets=used_sets)})
    assert found(world) == expected


OPEN_FAULT, CLOSED_FAULT = (
    Finding(OPEN, "critical", CI, "all pass", "mend"),
    Finding(CLOSED, "error", CI, "none passes", "mend"),
)


@pytest.mark.parametrize(
    ("judgement", "rules", "expected"),
    [
        ({}, 1, []),
        ({"faults": [OPEN_FAULT]}, 1, [f"critical {OPEN}"]),
        ({"faults": [OPEN_FAULT], "doubt": "a mark"}, 1, [f"critical {OPEN}"]),
        ({"doubt": "a mark"}, 1, ["note rules-unknown"]),
        ({"is_web_open": True}, 1, ["note rules-exception"]),
        ({"lacks_listener": True}, 1, ["note no-listener"]),
        ({"log_prefix": "refused: "}, 1, ["note connections-unrecorded"]),
        # Without any rule for the sets, that is the one thing to say about addresses that pass.
        ({"faults": [OPEN_FAULT]}, 0, ["critical sets-unused"]),
        ({"doubt": "a mark"}, 0, ["error sets-unused"]),
        ({"faults": [CLOSED_FAULT]}, 0, ["error sets-unused", f"error {CLOSED}"]),
    ],
)
def test_the_judgement_of_the_users_own_rules(judgement, rules, expected):
    world = healthy(ENDPOINT + policy(set=USER_SET, allow=["a.test"]))
    world.state.survey.rules = rules
    world.state.survey.own_rules = Report({CI: Judgement(CI, **judgement)})
    assert found(world) == expected
    world.state.files.has_socket_unit = True  # Then `listen` says nothing of where the proxy can be asked.
    assert found(world) == [each for each in expected if "no-listener" not in each]


def test_the_status_of_the_unit_tells_that_no_rule_restricts_a_client():
    world = healthy(ENDPOINT + policy(set=USER_SET, allow=["a.test"]))
    world.state.survey.rules = 0
    world.state.survey.own_rules = Report({CI: Judgement(CI, faults=[OPEN_FAULT])})
    assert service_status(world.state).endswith("; no firewall rule uses the sets")


@pytest.mark.parametrize(
    ("others", "severity"),
    [("", "note"), (OTHER, "warning"), (document("Endpoint", "lan", addresses=["10.2.0.0/24"]), "note")],
)
def test_a_policy_without_an_endpoint_is_suspect_beside_an_endpoint_without_a_policy(others, severity):
    world = healthy(ALLOWING + others + native("typo", "a.test"))
    assert found(world) == [f"{severity} policy-unused"]


def test_a_client_without_an_endpoint_is_noted_for_ten_minutes():
    world = healthy()
    for source in "10.9.0.1", "10.9.0.2":
        world.now += 1
        world.ask("a.test", source)
    world.now += 599
    world.enforce(world.force)  # A reload does not end the note.
    assert found(world) == ["note unknown-client"]
    assert only_finding(world).subject == "10.9.0.2"
    world.now += 2
    assert found(world) == []


@pytest.mark.parametrize(
    ("attributes", "message"),
    [
        ({}, None),
        ({"failures": FAILURES - 1}, None),
        ({"failures": FAILURES, "has_answered": True}, "fails: it does not answer"),
        ({"problem": "wrong certificate"}, "fails: wrong certificate"),
        ({"problem": "connection reset", "has_answered": True}, None),
        ({"errors": 1}, "only with errors"),
        ({"errors": 1, "has_answered": True}, None),
        ({"declined_at": 990.0}, "rate limit"),
    ],
)
def test_one_of_two_upstream_servers(attributes, message):
    world = healthy()
    world.upstream.current = Routes([world.server, Server("192.0.2.54")], {})
    vars(world.server).update(attributes)
    assert found(world) == (["warning upstream-failing"] if message else [])
    assert not message or message in only_finding(world).message


def test_an_outage_of_all_servers_is_one_finding_with_their_problems():
    world, other = healthy(), Server("192.0.2.54")
    world.upstream.current = Routes([world.server, other], {})
    world.server.failures = other.failures = FAILURES
    other.problem = "wrong certificate"
    assert found(world) == ["critical no-upstream"]
    assert only_finding(world).message.endswith(": 192.0.2.53:53, 192.0.2.54:53 (wrong certificate)")


@pytest.mark.parametrize(
    ("routes", "severity"), [({}, "critical"), ({b"\x04corp\x00": [Server("192.0.2.54")]}, "error")]
)
def test_a_missing_default_server_is_critical_unless_routes_work(routes, severity):
    world = healthy()
    world.upstream.current = Routes([world.server], routes, awaited="waiting for a DNS server")
    assert found(world) == [f"{severity} no-upstream"]
    assert only_finding(world).message == "waiting for a DNS server"


def test_the_errors_of_files_differ_by_what_they_cost():
    errors = [
        Problem("backup.yaml", 0, 0, "", "is not read", SET_ASIDE),
        Problem("other.json", 1, 1, "", "is no policy"),
    ]
    world = healthy()
    world.rulebook.errors = lambda: errors
    assert found(world) == ["note file-ignored", "error source-error"]


@pytest.mark.parametrize(("settings", "step"), [("", "dnsproxy reload"), ("docker: {}", "recreated")])
def test_the_fix_for_an_error_of_a_source_fits_the_installation(settings, step):
    world = healthy(settings=settings)
    world.rulebook.errors = lambda: [Problem("ci", 0, 0, "", "an error")]
    assert step in only_finding(world).fix


def test_each_problem_is_a_finding_with_the_kinds_of_files_that_have_it():
    world = healthy()
    world.files.faults = {"settings": "first\nsecond", "policies": "first\nsecond", "upstreams": "third"}
    subjects = [finding.subject for finding in findings(world.state)]
    assert subjects == ["settings and policies", "settings and policies", "upstreams"]


def test_a_problem_of_several_lines_is_one_finding():
    world = healthy()
    with pytest.raises(DocumentError) as caught:
        load([("a.yaml", "allow: [a.test]"), ("b.yaml", "allow: [b.test]")])
    world.files.faults = {"policies": str(caught.value)}
    first, second = findings(world.state)
    assert first.message.endswith('write:\n  clients: [host]\n  allow:\n    - "a.test"')
    assert "b.yaml:1:1" in second.message


def test_skipped_lines_of_a_list():
    world, lines = healthy(), "||a.test^\nb.test##.banner\n"
    files = [("policies.yaml", ENDPOINT + policy(allow=["b.test"], deny=[{"file": "ads.txt"}]))]
    endpoints, rules = load(files, read_list=lambda *_: lines)
    world.enforce(replace(world.force, policy=rules, endpoints=endpoints))
    assert found(world) == ["warning list-lines-skipped"]


def test_a_way_around_the_firewall_is_not_mended_by_a_resync():
    world = healthy()
    world.manager.governor.firewall, world.plan.governs = object(), lambda _: True
    world.plan.force = replace(world.plan.force, gaps=("a bridge passes the firewall by",))
    assert found(world) == ["critical not-enforcing"]
    assert only_finding(world).fix.startswith("close the way around")


def test_endpoints_that_lack_the_same_setting_share_a_finding():
    world = healthy(ALLOWING + OTHER + native("tv", "a.test:443"))
    world.manager.governor.firewall = object()
    assert "the queries of default/ci and 1 more," in only_finding(world).message


@pytest.mark.parametrize(
    ("used_set", "expected"),
    [("web", ["error name-in-no-set"]), ("ep.default.ci.addr4", []), ("extra", [])],
)
def test_a_name_is_in_no_set_unless_the_users_rules_read_one_that_it_fills(used_set, expected):
    entries = [{"name": "a.test", "set": USER_SET}, {"name": "b.test", "set": "extra"}]
    world = healthy(ENDPOINT + policy(allow=entries))
    specs = [*world.plan.shared_sets(), *world.plan.places[CI].sets.values()]
    used_sets = [spec for spec in specs if spec.name in (used_set, f"{used_set}4")]
    world.state.survey.own_rules = Report({CI: Judgement(CI, used_sets=used_sets), "gone": Judgement("gone")})
    assert found(world) == expected


@pytest.mark.parametrize(
    ("age", "runs_vrrp", "expected"), [(4, True, ["warning vrrp-refused"]), (6, True, []), (4, False, [])]
)
def test_refused_vrrp_packets_count_while_they_come_and_this_host_runs_vrrp(age, runs_vrrp, expected):
    packet = Refused("stranger", b"", bytes([10, 9, 0, 2]), bytes([224, 0, 0, 18]), 112, 0)
    world = healthy()
    world.parts.refused.last_vrrp = packet, world.now - age
    world.state.survey.runs_vrrp = runs_vrrp
    assert found(world) == expected


def test_no_policy_looks_unused_while_the_restrictions_are_switched_off():
    world = healthy(ALLOWING + native("typo", "a.test"))
    world.plan.force = replace(world.plan.force, switched_off=True)
    assert found(world) == ["critical not-enforcing"]


@pytest.mark.parametrize(
    ("certificate", "mode", "is_governed", "expected"),
    [
        ("dns.test", "audit", True, ["warning audit-unencrypted"]),
        ("", "audit", True, []),
        ("dns.test", "enforce", True, []),
        ("dns.test", "audit", False, []),
    ],
)
def test_an_audited_host_goes_around_an_encrypted_server(certificate, mode, is_governed, expected):
    world = healthy(document("Endpoint", "host") + policy("host", allow=[], mode=mode))
    world.server.certificate, world.plan.governs = certificate, lambda _: is_governed
    assert found(world) == expected
    assert not expected or only_finding(world).fix.endswith("enforce the policy")


@pytest.mark.parametrize(("address", "client"), [(bytes([10, 1, 0, 5]), "10.1.0.5"), (b"", CI)])
def test_the_fix_for_a_flood_names_its_sender_as_closely_as_it_is_known(address, client):
    world = healthy()
    world.exchange.floods.recent = lambda _now: [Flood("queries", CI, address)]
    assert found(world) == ["warning flood"]
    assert f"`dnsproxy monitor -e {client}`" in only_finding(world).fix


@pytest.mark.parametrize(
    ("restricted", "is_warning", "expected"),
    [
        ([], True, []),
        (["alice"], True, [("warning", "default/alice starts jobs; stop it")]),
        (["alice", "bob"], False, [("note", "each of default/alice, default/bob starts jobs; stop it")]),
    ],
)
def test_a_remark_on_users_is_made_once_and_only_for_those_with_a_policy(restricted, is_warning, expected):
    users = document("Endpoint", "alice", users=[54321]) + document("Endpoint", "bob", users=[54322])
    world = healthy(users + "".join(map(native, restricted)))
    world.rulebook.units.remarks = lambda _key: [Remark("starts jobs", "stop it", is_warning)]
    assert [(each.severity, each.message) for each in findings(world.state)] == expected


def test_an_address_that_stays_in_a_merged_range_comes_with_the_command_that_removes_it():
    world = healthy()
    spec = SetSpec("inet", "mine", "web", 4, ports=False, ours=False)
    world.plan.kernel.merged[spec] = {bytes([20, 0, 0, 2]): ("old.test.", "20.0.0.1-20.0.0.4")}
    finding = only_finding(world)
    assert (finding.severity, finding.code) == ("warning", "set-warning")
    assert finding.message.startswith("20.0.0.2 (old.test) stays in the set")
    assert finding.fix == (
        "nft delete element inet mine web '{ 20.0.0.1-20.0.0.4 }' && "
        "nft add element inet mine web '{ 20.0.0.1, 20.0.0.3-20.0.0.4 }'"
    )


def test_a_state_that_is_not_saved_names_dyndns_only_with_a_record():
    world = healthy(keeper=SimpleNamespace(status=lambda: {"problem": "the disk is full"}, lost=False))
    assert only_finding(world).message == "the state is not saved: the disk is full"
