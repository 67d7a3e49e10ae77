"""What `/v1/policy/diff` calls lost, unknown and allowed."""

from dataclasses import replace
from ipaddress import ip_network
from math import inf

import pytest
from helpers.commands.admin_world import World, plain
from helpers.policies.ci_documents import CI, PEER, policy
from helpers.router.home import cilium, dns_rule, document, native

from dnsproxy.admin import grants
from dnsproxy.admin.policy_diff import compare
from dnsproxy.cache.aliases import Alias
from dnsproxy.config import read as read_settings
from dnsproxy.errors import DocumentError
from dnsproxy.explain.entries.recipients import Recipient
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.sources.files import no_documents
from dnsproxy.sources.grants import AUDIT
from dnsproxy.sources.rulebook import Rulebook
from dnsproxy.sources.source import Contribution, FixedSource
from dnsproxy.wire import addresses, names

LAN = document("Endpoint", "lan", addresses=["10.1.0.0/24"])
ADDRESS = "93.184.216.34"


async def having_used(documents, name="a.test", address=ADDRESS):
    world = World(documents)
    world.state.settings = read_settings("firewall: {inside: [lan]}", "dnsproxy.yaml")
    await world.state.uses.update()
    world.ask(name, peer=PEER)
    world.learn(world.endpoints.find(bytes((10, 1, 0, 5))).key, name, address)
    return world


async def report(world, documents):
    return plain(await compare(world.state, {"new.yaml": documents}, {}))


async def changes(world, documents):
    rows = (await report(world, documents))["endpoints"]
    kinds = "lost", "unknown", "allowed"
    return {f"{kind} {change['target']}" for row in rows for kind in kinds for change in row[kind]}


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (["a.test", "192.0.2.1"], ["192.0.2.1", "b.test", "A.test."], set()),
        (["a.test:443"], ["*.test"], set()),
        (["*.test:443"], ["**.test"], set()),
        (["a.test", "unused.test"], ["a.test"], set()),
        (["a.test:443/TLS"], ["a.test:443"], set()),
        (["a.test"], [], {"lost a.test"}),
        (["a.test:443"], ["a.test:80"], {"lost a.test"}),
        ([{"name": "a.test", "set": "vpn"}], ["a.test"], {"lost a.test"}),
        (["a.test"], ["a.test:443"], {"unknown a.test"}),
        (["a.test:443/TCP"], ["a.test:443/TLS"], {"unknown a.test"}),
        ([{"name": "a.test", "cnames": True}], ["a.test"], {"unknown a.test"}),
        (["*.test"], ["a.test"], {"unknown *.test"}),
        (["**.test"], ["*.test"], {"unknown **.test"}),
        (["a.test", "192.0.2.1"], ["a.test"], {"unknown 192.0.2.1/32"}),
        (["a.test"], [{"name": "a.test", "set": "4#inet#own#typo"}], {"unknown None"}),
        (["a.test"], [{"name": "a.test", "set": "made_by_us"}], set()),
        (["*"], ["a.test"], {"unknown *", "unknown None"}),
        (["a.test", "192.0.2.1:443"], ["a.test", "192.0.2.2:443"], {"unknown 192.0.2.1/32"}),
        (["a.test:443"], [{"name": "a.test", "ports": []}, f"{ADDRESS}:443"], set()),
        (["a.test:443/TLS"], ["a.test:443/HTTP"], {"unknown a.test"}),
        (["a.test"], ["a.test", {"name": "b.test", "cnames": False}], {"unknown None"}),
        (
            [{"name": "a.test", "set": "vpn", "follow": True}],
            [{"name": "a.test", "set": "vpn"}],
            {"unknown a.test"},
        ),
    ],
)
async def test_an_edit_of_entries(old, new, expected):
    world = await having_used(CI + policy(allow=old))
    assert await changes(world, CI + policy(allow=new)) == expected


async def test_a_private_address_needs_its_cidrs():
    world = await having_used(
        CI + native("ci", {"name": "a.test", "cidrs": ["10.9.0.0/16"]}), address="10.9.0.1"
    )
    assert await changes(world, CI + native("ci", "a.test")) == {"lost a.test"}


async def test_without_our_firewall_a_private_address_may_still_need_its_cidrs():
    entry = {"name": "a.test", "cidrs": ["10.9.0.0/16"]}
    world = await having_used(CI + policy(allow=[entry], mode="sets", set="vpn"), address="10.9.0.1")
    world.state.settings = read_settings("{}", "dnsproxy.yaml")
    assert not await reasons_of_doubt(world, CI + policy(allow=[entry], mode="sets", set="vpn"))
    without_cidrs = CI + policy(allow=["a.test"], mode="sets", set="vpn")
    assert "no entry would have its private address" in await reasons_of_doubt(world, without_cidrs)


async def test_the_name_of_a_dyndns_record_needs_no_cidrs_for_an_inside_network():
    world = await having_used(CI + native("ci", {"name": "a.test", "cidrs": [f"{ADDRESS}/32"]}))
    world.enforce(replace(world.force, inside=(ip_network("93.184.216.0/24"),)))
    assert await changes(world, CI + native("ci", "a.test")) == {"lost a.test"}
    world.enforce(replace(world.force, own_names=frozenset([names.from_text("a.test")])))
    assert "lost a.test" not in await changes(world, CI + native("ci", "a.test"))


async def test_the_record_of_an_entry_outlasts_the_caches():
    world = await having_used(CI + native("ci", "a.test", "forgotten.test"))
    world.ask("forgotten.test", peer=PEER)
    assert await changes(world, CI + native("ci", "a.test")) == {"lost forgotten.test"}


async def test_without_history_only_additions_are_safe():
    world = World(CI + native("ci", "a.test", "c.test"))
    assert await changes(world, CI + native("ci", "a.test", "b.test", "c.test")) == set()
    assert await changes(world, CI + native("ci", "b.test")) == {"unknown a.test"}
    assert await changes(World(CI), CI + native("ci", "a.test")) == {"unknown None"}


async def test_a_new_denial_may_also_match_forgotten_names():
    world = await having_used(CI + native("ci", "*.test"))
    assert await changes(world, CI + policy(allow=["*.test"], deny=["a.test"])) == {
        "lost a.test",
        "unknown None",
    }


async def test_an_audit_knows_the_ports():
    world = await having_used(CI + policy(allow=[], mode="audit"))
    target = addresses.from_text(ADDRESS), 6, 443
    world.exchange.seen.connection("default/ci", target, [names.from_text("a.test")], world.now, audited=True)
    assert await changes(world, CI + native("ci", "a.test:443")) == set()
    assert await changes(world, CI + native("ci", "a.test:80")) == {"lost a.test"}


async def test_a_grant_does_not_make_a_removal_safe():
    world = await having_used(CI + native("ci", "a.test:443"))
    await grants.add(world.state, Recipient(world.endpoint()), "a.test", None, 600, "root", None)
    assert await changes(world, CI + native("ci")) == {"unknown None"}


@pytest.mark.parametrize(
    ("old", "new", "is_tighter"),
    [
        ({}, {"dns-budget": "4096"}, True),
        ({"dns-budget": "8192"}, {"dns-budget": "4096"}, True),
        ({"dns-budget": "4096"}, {"dns-budget": "8192"}, False),
        ({"dns-budget": "4096"}, {}, False),
        ({}, {"dns-strict": "true"}, True),
        ({"dns-strict": "true"}, {}, False),
    ],
)
async def test_tighter_limits_for_queries_may_lose_anything(old, new, is_tighter):
    def documents(limits):
        annotations = {f"dnsproxy/{key}": value for key, value in limits.items()}
        return CI + native("ci", "a.test").replace("metadata:", f"metadata:\n  annotations: {annotations}")

    world = await having_used(documents(old))
    assert await changes(world, documents(new)) == ({"unknown None"} if is_tighter else set())


async def test_another_dns_server_is_unknown():
    world = await having_used(CI + cilium("ci", dns_rule("192.0.2.53")), "a.good.test")
    assert await changes(world, CI + cilium("ci", dns_rule("192.0.2.53"))) == set()
    assert await changes(world, CI + cilium("ci", dns_rule("192.0.2.54"))) == {"unknown *.good.test"}


async def test_a_name_is_judged_at_the_server_that_has_answered_it():
    world = await having_used(CI + cilium("ci", dns_rule("192.0.2.53", "192.0.2.54")), "a.good.test")
    name, server = names.from_text("a.good.test"), addresses.from_text("192.0.2.54")
    world.caches.servers["default/ci"].note(name, server, by_client=True)
    for kept, narrowed, is_lost in ("192.0.2.53", "192.0.2.54", True), ("192.0.2.54", "192.0.2.53", False):
        new = CI + cilium("ci", dns_rule(kept), dns_rule(narrowed, names="other.test"))
        assert ("lost a.good.test" in await changes(world, new)) == is_lost


async def test_clients_are_followed_to_their_new_endpoint():
    old = CI + native("ci", "a.test")
    world = await having_used(LAN + old)
    assert await changes(world, LAN + old.replace(": ci", ": build")) == set()
    for new in LAN, LAN + old.replace("10.1.0.5", "10.1.0.6"):
        first = (await report(world, new))["endpoints"][0]
        assert (first["endpoint-id"], first["new-endpoint-id"]) == ("default/ci", "default/lan")
        assert first["loses-policy"]
    assert await changes(world, native("ci", "a.test")) == {"lost a.test", "unknown None"}


async def test_falling_back_to_the_audit_of_init_is_the_loss_of_a_policy():
    audit = policy("audit", allow=[], mode="audit")
    world = await having_used(CI + audit + policy(allow=["a.test"]))
    for rest, expected in ("", True), (policy(allow=["a.test"], mode="audit"), False):
        rows = (await report(world, CI + audit + rest))["endpoints"]
        assert rows[0]["loses-policy"] is expected


async def test_the_history_of_a_network_proves_nothing_about_one_client():
    old = LAN + native("lan", "a.test")
    assert await changes(await having_used(old), old + CI + native("ci")) == {"unknown a.test"}


async def test_an_endpoint_that_is_gone_may_come_back():
    world = await having_used(CI + native("ci", "a.test"))
    await world.state.uses.update()
    world.swap(native("ci", "a.test"))
    assert (await report(world, native("ci", "a.test")))["unknown"] == []
    assert [row["target"] for row in (await report(world, native("ci")))["unknown"]] == ["a.test"]


@pytest.mark.parametrize(
    ("old", "new", "is_unknown"),
    [
        (policy(allow=["a.test"]), policy(allow=[]), True),
        (policy(allow=["192.0.2.1"]), policy(allow=[]), True),
        (policy(allow=["*.test"]), policy(allow=["*.test"], deny=["a.test"]), True),
        (policy(allow=[], mode="audit"), policy(allow=[]), True),
        (policy(allow=[]), "", True),
        ("", policy(allow=["a.test"]), True),
        (policy(allow=["a.test"]), policy(allow=["a.test"]).replace("name: ci", "name: renamed"), False),
        (policy(allow=["a.test"]), policy(allow=["a.test", "b.test"], mode="audit"), False),
        (policy(allow=[]) + policy("no", deny=["a.test"]), policy(allow=[], deny=["a.test"]), False),
    ],
    ids=["name", "address", "denial", "enforced", "deleted", "added", "renamed", "audited", "merged"],
)
async def test_a_short_job_in_a_container_leaves_no_record(old, new, is_unknown):
    world = World(LAN + old)
    assert not (await report(world, LAN + new))["unknown"], "without an engine, no endpoint can appear"
    world.state.settings = read_settings("docker: {}", "dnsproxy.yaml")
    assert bool((await report(world, LAN + new))["unknown"]) is is_unknown


async def test_the_endpoints_of_other_sources_count_on_both_sides():
    world = await having_used(CI + native("ci", "a.test"))
    other = FixedSource("other", Contribution((world.endpoint("ci"),)))
    settings = world.state.settings
    world.state.rulebook = Rulebook(settings.policy, no_documents(settings), (), [other])
    world.state.rulebook.restore({})
    assert await changes(world, native("ci", "a.test")) == set()
    assert await changes(world, native("ci")) == {"lost a.test"}


async def test_the_daemon_opens_no_list(tmp_path):
    (tmp_path / "names.txt").write_text("a.test\n")
    with pytest.raises(DocumentError, match="not in the request"):
        await compare(World().state, {f"{tmp_path}/new.yaml": native("ci", {"file": "names.txt"})}, {})


@pytest.mark.parametrize(
    ("comments", "error"),
    [(["ä" * (8 << 20)], "is larger than 16 MiB"), (["x" * (15 << 20)] * 5, "64 MiB for all policy files")],
    ids=["one file", "all files"],
)
async def test_files_that_the_daemon_would_not_read_are_refused(comments, error):
    files = {f"{number}.yaml": f"{native('ci')}\n# {text}" for number, text in enumerate(comments)}
    with pytest.raises(DocumentError, match=error):
        await compare(World().state, files, {})


async def test_a_denial_of_a_cname_target_loses_the_name_that_leads_to_it():
    world = await having_used(CI + native("ci", "a.test"))
    world.exchange.aliases.add(
        Alias("default/ci", names.from_text("cdn.test"), inf, names.from_text("a.test"))
    )
    assert "lost a.test" in await changes(world, CI + policy(allow=["a.test"], deny=["cdn.test"]))


async def test_what_was_refused_and_would_pass_is_listed_once_and_the_latest_first():
    world = await having_used(CI + native("ci", "a.test"))
    for name in "b.test", "c.test", "d.test":
        world.now += 1
        world.ask(name, peer=PEER)
    first = (await report(world, CI + native("ci", "a.test", "b.test", "c.test")))["endpoints"][0]
    assert [(row["target"], row["entry"]["text"]) for row in first["allowed"]] == [
        ("c.test", "c.test"),
        ("b.test", "b.test"),
    ]


async def test_a_name_that_passed_in_an_audit_may_be_lost_without_an_entry():
    world = World(CI + policy(allow=[], mode="audit"))
    world.ask("a.test", peer=PEER)
    assert "unknown a.test" in await changes(world, CI + native("ci"))


async def test_a_name_whose_lease_has_ended_counts_while_its_address_is_open():
    world = await having_used(CI + native("ci", "*.test"))
    world.now += 400
    world.collect()
    assert "lost a.test" in await changes(world, CI + native("ci"))


async def test_a_timed_audit_may_hide_a_loss():
    world = await having_used(CI + native("ci", "a.test"))
    await world.grants.add("default/ci", AUDIT, None, 600, "root")
    world.policy.audit(world.endpoints.endpoints, world.grants.audits((), ()))
    assert await changes(world, CI + native("ci")) == {"unknown None"}


async def test_the_limits_of_the_settings_count_on_both_sides():
    world = await having_used(CI + native("ci", "a.test"))
    world.enforce(replace(world.force, dns=DnsSettings(limits=QueryLimits(budget=1024))))
    looser = native("ci", "a.test").replace(
        "metadata:", "metadata:\n  annotations: {dnsproxy/dns-budget: '4096'}"
    )
    assert await changes(world, CI + looser) == set()


async def test_the_worst_endpoints_come_first_and_then_all_by_name():
    others = "".join(document("Endpoint", name, addresses=[f"10.2.0.{ord(name)}"]) for name in "zba")
    world = await having_used(others + CI + native("ci", "a.test") + native("z"))
    rows = (await report(world, others + CI + native("ci")))["endpoints"]
    assert [row["endpoint-id"].removeprefix("default/") for row in rows] == ["z", "ci", "a", "b", "host"]


async def test_new_clients_have_no_former_endpoint():
    rows = (await report(World(CI), CI + LAN))["endpoints"]
    assert (None, "default/lan") in [(row["endpoint-id"], row["new-endpoint-id"]) for row in rows]


async def test_a_change_has_the_time_of_the_last_use_of_any_address():
    world = await having_used(CI + native("ci", "a.test"))
    world.now += 30
    world.learn("default/ci", "a.test", "93.184.216.35")
    [lost] = (await report(world, CI + native("ci")))["endpoints"][0]["lost"]
    assert lost["last-seen"] == world.state.time(world.now)


@pytest.mark.parametrize(("selector", "kind"), [({"matchLabels": {"app": "ci"}}, "lost"), ({}, "unknown")])
async def test_the_record_of_a_shared_entry_does_not_tell_who_has_used_it(selector, kind):
    def documents(*allow):
        return CI + LAN + document("EgressPolicy", "p", endpointSelector=selector, allow=list(allow))

    world = await having_used(documents("a.test", "forgotten.test"))
    world.ask("forgotten.test", peer=PEER)
    rows = (await report(world, documents("a.test")))["endpoints"]
    [change] = next(row[kind] for row in rows if row["endpoint-id"] == "default/ci")
    assert (change["target"], change["last-seen"]) == ("forgotten.test", world.state.time(world.now))


@pytest.mark.parametrize(
    ("entry", "firewall", "can_read_notes", "is_lost"),
    [
        ("a.test", "{inside: [lan]}", True, False),
        ("a.test", "{inside: [lan]}", False, True),
        ("a.test", "{}", True, True),
        ("*.test", "{inside: [lan]}", True, True),  # Only a client can have asked for this name.
        ({"name": "a.test", "set": "vpn"}, "{inside: [lan]}", True, True),  # Other rules may use the set.
    ],
)
async def test_a_name_of_the_warm_up_counts_as_used_unless_all_connections_are_seen(
    entry, firewall, can_read_notes, is_lost
):
    async def last_uses(_key, _addresses):
        if not can_read_notes:
            raise OSError
        return {}

    world = World(CI + native("ci", entry))
    world.state.settings = read_settings(f"firewall: {firewall}", "dnsproxy.yaml")
    world.tracker.last_uses, world.caches.passes.reads_notes = last_uses, True
    await world.state.uses.update()
    world.learn("default/ci", "a.test", ADDRESS)
    assert ("lost a.test" in await changes(world, CI + native("ci"))) == is_lost


async def test_connections_to_several_addresses_of_a_name_are_one_change():
    world = await having_used(CI + policy(allow=[], mode="audit"))
    for name, last_octet in ("a.test", 1), ("a.test", 2), ("b.test", 3):
        target = bytes([93, 184, 216, last_octet]), 6, 443
        world.exchange.seen.connection("default/ci", target, [names.from_text(name)], world.now, audited=True)
    lost = (await report(world, CI + native("ci")))["endpoints"][0]["lost"]
    assert sorted(change["target"] for change in lost if change["ports"]) == ["a.test", "b.test"]


async def test_an_audit_whose_answers_would_change_proves_nothing():
    world = await having_used(CI + policy(allow=["a.test"], mode="audit"))
    assert await changes(world, CI + native("ci", "a.test")) == set()
    world.exchange.seen.answers = lambda key: ["an address would be removed"] if key == "default/ci" else []
    assert await changes(world, CI + native("ci", "a.test")) == {"unknown None"}


async def row_of_ci(world, documents):
    rows = (await report(world, documents))["endpoints"]
    return next(row for row in rows if row["endpoint-id"] == "default/ci")


@pytest.mark.parametrize(
    ("old", "new", "ports"),
    [
        ("a.test:80-90/TCP", "a.test:80-85/TCP", ["86-90/tcp"]),
        ("a.test:443", "a.test:443/TCP", ["443/udp"]),
    ],
)
async def test_exactly_the_ports_that_close_are_named(old, new, ports):
    world = await having_used(CI + native("ci", old))
    assert (await row_of_ci(world, CI + native("ci", new)))["unknown"][0]["ports"] == ports


async def test_a_denial_in_the_middle_of_a_range_closes_those_ports():
    world = await having_used(CI + native("ci", "a.test"))
    row = await row_of_ci(world, CI + policy(allow=["a.test"], deny=[f"{ADDRESS}:85/TCP"]))
    assert [change["ports"] for change in row["unknown"] if change["target"]] == [["85/tcp"]]


async def test_a_port_is_not_surely_lost_while_another_name_opens_it_at_the_same_address():
    world = await having_used(CI + native("ci", "a.test:443", "b.test:443"))
    world.learn("default/ci", "b.test", ADDRESS)
    assert await changes(world, CI + native("ci", "a.test:80", "b.test:443")) == {"unknown a.test"}


async def test_a_name_may_need_a_port_that_only_another_name_opened_at_its_address():
    world = await having_used(CI + native("ci", "a.test:443", "b.test:22/TCP"))
    world.learn("default/ci", "b.test", ADDRESS)
    row = await row_of_ci(world, CI + native("ci", "a.test:443"))
    assert [change["ports"] for change in row["unknown"] if change["target"] == "a.test"] == [["22/tcp"]]


async def test_a_name_is_not_surely_lost_while_one_of_its_addresses_stays_open():
    world = await having_used(CI + native("ci", {"name": "a.test", "cidrs": ["10.9.0.0/16"]}))
    world.learn("default/ci", "a.test", "10.9.0.1")
    assert await changes(world, CI + native("ci", "a.test")) == {"unknown a.test"}


async def test_an_entry_that_was_used_may_have_needed_its_cidrs():
    world = await having_used(CI + native("ci", {"pattern": "*.test", "cidrs": ["10.9.0.0/16"]}))
    assert await changes(world, CI + native("ci", "*.test")) == {"unknown *.test"}


async def test_without_our_firewall_the_users_rules_decide_the_ports():
    world = await having_used(CI + native("ci", "a.test:443"))
    world.state.settings = read_settings("{}", "dnsproxy.yaml")
    assert await changes(world, CI + native("ci", "a.test:80")) == {"unknown a.test"}


@pytest.mark.parametrize(
    ("spec", "kind"),
    [
        ({"allow": [{"name": "b.test", "cnames": True}]}, "unknown"),
        ({"allow": [{"name": "b.test", "cnames": False}]}, "lost"),
        ({"allow": [{"name": "b.test", "cnames": True}], "deny": ["a.test"]}, "lost"),
        ({"allow": []}, "lost"),
    ],
)
async def test_a_cname_target_is_not_surely_lost_while_its_alias_is_followed(spec, kind):
    world = await having_used(CI + native("ci", "a.test", "b.test"))
    world.learn("default/ci", "b.test", ADDRESS)
    world.exchange.aliases.add(Alias("default/ci", names.from_text("a.test"), inf, names.from_text("b.test")))
    found = await changes(world, CI + policy(**spec))
    assert {change for change in found if change.endswith("a.test")} == {f"{kind} a.test"}


async def test_an_entry_can_end_the_following_of_cnames_that_the_settings_turn_on():
    world = await having_used(CI + native("ci", {"name": "a.test", "cnames": True}))
    world.enforce(replace(world.force, follow_cnames=True))
    assert await changes(world, CI + native("ci", "a.test")) == set()
    assert "unknown a.test" in await changes(world, CI + native("ci", {"name": "a.test", "cnames": False}))


async def test_audit_mode_loses_nothing_not_even_by_a_denial():
    world = await having_used(CI + native("ci", {"name": "a.test", "cnames": True}, "192.0.2.1"))
    world.exchange.aliases.add(
        Alias("default/ci", names.from_text("cdn.test"), inf, names.from_text("a.test"))
    )
    assert await changes(world, CI + policy(allow=[], deny=["cdn.test"], mode="audit")) == set()


async def test_a_new_denial_of_an_address_may_match_unrecorded_traffic():
    world = await having_used(CI + native("ci", "a.test"))
    assert await changes(world, CI + policy(allow=["a.test"], deny=["192.0.2.1"])) == {"unknown None"}


async def test_an_entry_may_move_to_any_other_policy_of_its_endpoint():
    world = World(CI + native("ci", "192.0.2.1", "192.0.2.2", "192.0.2.3"))
    moved = native("ci", "192.0.2.1", "192.0.2.2") + policy("more", allow=["192.0.2.3"])
    assert await changes(world, CI + moved) == set()


async def test_a_removed_entry_under_resolve_is_judged_too():
    world = World(CI + policy(allow=[], resolve=["a.test"]))
    assert await changes(world, CI + policy(allow=[])) == {"unknown a.test"}


@pytest.mark.parametrize(
    ("is_audited", "new", "expected"),
    [
        (False, ["192.0.2.1:22"], {"allowed 192.0.2.1"}),
        (False, ["192.0.2.1:23"], set()),
        (True, ["192.0.2.1:22"], set()),
        (True, ["192.0.2.1:23"], {"lost 192.0.2.1"}),
    ],
)
async def test_a_recorded_connection_is_judged_by_its_port(is_audited, new, expected):
    world = await having_used(CI + policy(allow=["a.test"], mode="audit" if is_audited else "enforce"))
    target = addresses.from_text("192.0.2.1"), 6, 22
    world.exchange.seen.connection("default/ci", target, [], world.now, audited=is_audited)
    assert await changes(world, CI + native("ci", "a.test", *new)) == expected


@pytest.mark.parametrize(
    ("server_name", "expected"), [(None, {"unknown a.test"}), ("a.test", set()), ("b.test", {"lost a.test"})]
)
async def test_a_new_name_check_is_judged_by_the_name_that_the_connection_has_shown(server_name, expected):
    world = await having_used(CI + policy(allow=[], mode="audit"))
    target, known = (addresses.from_text(ADDRESS), 6, 443), [names.from_text("a.test")]
    shown = server_name and names.from_text(server_name)
    world.exchange.seen.connection("default/ci", target, known, world.now, audited=True, server_name=shown)
    found = await changes(world, CI + native("ci", "a.test:443/TLS"))
    assert {change.replace(ADDRESS, "a.test") for change in found} == expected


async def reasons_of_doubt(world, documents):
    return " ".join(change["reason"] for change in (await row_of_ci(world, documents))["unknown"])


async def test_the_end_of_an_audit_is_unknown_where_its_record_has_gaps():
    audited, enforced = CI + policy(allow=["a.test"], mode="audit"), CI + native("ci", "a.test")
    world = World(audited)
    assert "connections have not been recorded" in await reasons_of_doubt(world, enforced)
    world.state.settings = read_settings("firewall: {inside: [lan]}", "dnsproxy.yaml")
    assert "no history yet" in await reasons_of_doubt(world, enforced)


async def test_the_end_of_free_lookups_is_unknown():
    old = CI + policy(allow=["a.test"], resolve=["*"])
    world = await having_used(old)
    assert not await reasons_of_doubt(world, old)
    assert "no longer look up every name" in await reasons_of_doubt(world, CI + native("ci", "a.test"))


@pytest.mark.parametrize(
    ("old", "new", "loses_policy"),
    [
        ("", "", False),
        (policy(allow=[]), policy(deny=["a.test"]), True),
        (policy(deny=["a.test"]), "", True),
        (policy(deny=["a.test"]), policy(deny=["b.test"]), False),
        (policy(allow=[]), policy("renamed", allow=[]), False),
    ],
    ids=["none", "only a denial is left", "a denial is deleted", "a denial is edited", "renamed"],
)
async def test_which_edit_leaves_an_endpoint_without_its_policy(old, new, loses_policy):
    assert (await row_of_ci(World(CI + old), CI + new))["loses-policy"] is loses_policy
