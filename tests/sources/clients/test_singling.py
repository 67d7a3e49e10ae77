"""A grant, an audit or a saved name for one machine, and for a file: the situations of the design page."""

import json
import time
from unittest.mock import AsyncMock, patch

import pytest
from helpers.policies.paper_router import REPEATER, paper_router
from helpers.router.home import document, native

from dnsproxy.explain.entries.recipients import Recipient
from dnsproxy.rules.default_sets import DefaultSets, default_sets
from dnsproxy.sources.grants import RECORD_KEPT
from dnsproxy.sources.reach import short_files
from dnsproxy.util.waiting import first
from dnsproxy.wire import names

TV, PC = "02:00:00:00:00:05", "02:00:00:00:00:06"
ADDRESSES = {"tv": ("10.1.0.5", "fd00:1::5"), "pc": ("10.1.0.20", "fd00:1::20")}
ALL_ADDRESSES = [address for both in ADDRESSES.values() for address in both]
NETWORK = ["10.1.0.0/24", "fd00:1::/64"]


def short(*clients, **rules):
    return json.dumps({"clients": clients, **rules})


LAN = {"lan.yaml": short(*NETWORK, allow=["a.test"])}
FORMS = {
    "a file's network": LAN,
    "a file's addresses": {"lan.yaml": short(*ALL_ADDRESSES, allow=["a.test"])},
    "a file's MAC addresses": {"lan.yaml": short(TV, PC, allow=["a.test"])},
    "an Endpoint's network": {
        "lan.yaml": document("Endpoint", "lan", addresses=NETWORK) + native("lan", "a.test")
    },
    "an Endpoint's addresses": {
        "lan.yaml": document("Endpoint", "lan", addresses=ALL_ADDRESSES) + native("lan", "a.test")
    },
}


@pytest.fixture
def router(tmp_path):
    with paper_router(tmp_path) as made:
        made.see(TV, 1, *ADDRESSES["tv"])
        made.see(PC, 1, *ADDRESSES["pc"])
        yield made


def who_gets(router, name):
    found = {
        each: {router.resolves_at(address, name) for address in both} for each, both in ADDRESSES.items()
    }
    assert all(len(verdicts) == 1 for verdicts in found.values()), "the IP versions differ"
    return [each for each, verdicts in found.items() if verdicts == {True}]


def give_to_endpoint(router, name):
    router.run(router.rules.grants.add("default/lan", name, None, 600, "test"))


@pytest.mark.parametrize("command", ["grant", "save"])
@pytest.mark.parametrize("form", FORMS)
def test_each_machine_gets_its_own_name_and_keeps_those_of_its_endpoint(router, form, command):
    router.edit(FORMS[form])
    getattr(router, command)("10.1.0.5", "tv.test")
    getattr(router, command)("fd00:1::20", "pc.test")
    give_to_endpoint(router, "both.test")
    router.restart()
    found = {name: who_gets(router, f"{name}.test") for name in ("tv", "pc", "both", "a", "other")}
    assert found == {"tv": ["tv"], "pc": ["pc"], "both": ["tv", "pc"], "a": ["tv", "pc"], "other": []}


@pytest.mark.parametrize("name", ["*", ""], ids=["every name", "audit"])
@pytest.mark.parametrize("cause", ["grant", "save", "ended audit"])
@pytest.mark.parametrize("is_earlier", [True, False])
def test_what_frees_an_endpoint_reaches_the_machines_that_only_we_have_parted(
    router, name, cause, is_earlier
):
    router.edit(LAN)
    if not is_earlier:
        give_to_endpoint(router, name)
    if cause == "ended audit":
        router.audit("10.1.0.5")
        router.run(router.rules.grants.revoke(list(router.rules.grants)[-1], "test"))
    else:
        getattr(router, cause)("10.1.0.5", "tv.test")
    if is_earlier:
        give_to_endpoint(router, name)
    router.restart()
    assert router.endpoint_at("10.1.0.5").name == "machine-10-1-0-5"
    assert who_gets(router, "other.test") == ["tv", "pc"]


def policy_for(machine):
    selector = {"matchLabels": {"reserved:client": f"machine:{machine}"}}
    return {"own.yaml": document("EgressPolicy", "own", endpointSelector=selector, allow=["own.test"])}


@pytest.mark.parametrize("name", ["*", ""], ids=["every name", "audit"])
def test_what_frees_an_endpoint_leaves_out_a_machine_with_an_enforced_policy_of_its_own(router, name):
    router.edit(LAN | policy_for("10.1.0.5"))
    give_to_endpoint(router, name)
    give_to_endpoint(router, "both.test")
    assert (who_gets(router, "other.test"), who_gets(router, "both.test")) == (["pc"], ["tv", "pc"])


def test_a_machine_returns_a_week_after_its_audit(router):
    router.edit(LAN)
    router.audit("10.1.0.5")
    router.end_audits()
    router.restart()
    assert (router.endpoint_at("10.1.0.5").name, who_gets(router, "other.test")) == ("machine-10-1-0-5", [])

    async def returned():
        while router.endpoint_at("10.1.0.5").name != "lan":
            await router.rules.machines.news.wait()
            router.rules.machines.news.clear()

    with patch.object(router.rules.grants, "_wall", lambda: time.time() + 601 + RECORD_KEPT):
        router.run(first(router.rules.grants.run(), returned()))
    router.restart()
    assert router.endpoint_at("10.1.0.5").name == "lan"


def test_a_machine_without_an_endpoint_is_a_stranger_whatever_it_was_given(router):
    router.edit(LAN)
    router.save("10.1.0.5", "saved.test")
    router.grant("10.1.0.5", "granted.test")
    router.edit({"other.yaml": short("10.2.0.0/24", allow=["a.test"])})
    assert (router.endpoint_at("10.1.0.5"), list(router.rules.grants)) == (None, [])


@pytest.mark.parametrize("client", ["10.1.0.5", TV])
def test_a_saved_name_stays_when_a_block_list_comes_to_list_the_machine(router, client):
    router.edit(LAN)
    router.save("10.1.0.5", "saved.test")
    router.edit(LAN | {"tv.yaml": short(client, deny=["ads.test"])})
    assert who_gets(router, "saved.test") == ["tv"]


def test_a_grant_lifts_no_denial_of_the_other_version(router):
    router.edit(
        {
            "lan.yaml": short("10.1.0.0/24", allow=["a.test"]),
            "six.yaml": short("fd00:1::/64", deny=["a.test"]),
        }
    )
    router.grant("10.1.0.5", "tv.test")
    assert router.resolves_at("10.1.0.5", "tv.test")
    assert not router.resolves_at("fd00:1::5", "a.test")


def test_an_ipv6_address_is_never_singled_out_of_the_link_that_an_ipv4_network_covers(router):
    router.see(TV, 1, "fd00:1::5")
    router.edit(LAN)
    router.save("fd00:1::5", "saved.test")
    everybody = document("Endpoint", "everybody", addresses=["0.0.0.0/0", "::/0"])
    router.edit({"lan.yaml": short("10.1.0.0/24", allow=["a.test"]), "everybody.yaml": everybody})
    assert not router.grant("fd00:1::5", "granted.test")
    assert not router.resolves_at("fd00:1::5", "other.test")


def test_a_machine_behind_a_known_repeater_is_refused(router):
    router.see(REPEATER, 1, "10.1.0.7", "10.1.0.8", "fd00:1::7")
    router.edit(LAN | {"camera.yaml": short("10.1.0.8", deny=["a.test"])})
    assert not router.audit("10.1.0.7")
    assert list(router.rules.grants) == []


def test_a_grant_for_a_file_takes_its_sets_and_ends_with_its_clients(router):
    gpu = {"gpu.yaml": short("10.1.0.20", allow=["a.test"], set="4#inet#mine#gpu")}
    runners = short("10.1.0.5", "10.1.0.20", allow=["a.test"], set="4#inet#mine#runners")
    router.edit(gpu | {"runners.yaml": runners})
    router.grant("runners", "new.test")
    view = router.rules.force.policy.view(router.endpoint_at("10.1.0.20"))
    assert [grant.sets for grant in view.grants(names.from_text("new.test")).grants] == [
        ("4#inet#mine#runners",)
    ]
    router.edit(gpu | {"runners.yaml": short("10.1.0.6", allow=["a.test"])})
    assert list(router.rules.grants) == []


def in_endpoint(*addresses):
    return {"lan.yaml": document("Endpoint", "lan", addresses=list(addresses)) + native("lan", "a.test")}


def in_file(*clients):
    return {"lan.yaml": short(*clients, allow=["a.test"])}


@pytest.mark.parametrize("name", ["other.test", ""], ids=["grant", "audit"])
@pytest.mark.parametrize(
    ("form", "listed", "added"),
    [
        (in_file, ["10.1.0.5"], ["10.1.0.20"]),
        (in_file, ["10.1.0.5"], NETWORK),
        (in_file, ADDRESSES["tv"], ADDRESSES["pc"]),
        (in_file, [TV], [PC]),
        (in_endpoint, ["10.1.0.5"], ["10.1.0.20"]),
    ],
)
def test_what_an_address_was_given_stays_with_it_when_its_endpoint_grows(router, form, listed, added, name):
    router.edit(form(*listed))
    alone = router.endpoint_at("10.1.0.5")
    router.grant("10.1.0.5", name)
    assert router.endpoint_at("10.1.0.5") is alone
    router.restart()
    router.edit(form(*listed, *added))
    assert [router.resolves_at(address, "other.test") for address in ("10.1.0.5", "10.1.0.20")] == [
        True,
        False,
    ]


@pytest.mark.parametrize("name", ["other.test", ""], ids=["grant", "audit"])
@pytest.mark.parametrize("typed", [TV, "fd00:1::5"])
@pytest.mark.parametrize("listed", [NETWORK, ADDRESSES["tv"]])
def test_a_grant_ends_when_the_address_that_was_found_for_it_has_another_machine(router, listed, typed, name):
    router.edit(in_file(*listed))
    router.grant(typed, name)
    router.see(TV, 1)  # The kernel forgets an idle machine.
    router.restart()
    assert router.resolves_at("10.1.0.5", "other.test")
    router.see(PC, 1, "10.1.0.5")
    assert (router.resolves_at("10.1.0.5", "other.test"), list(router.rules.grants)) == (False, [])


@pytest.mark.parametrize("form", [in_file, in_endpoint])
@pytest.mark.parametrize("typed", ["10.1.0.5", "fd00:1::20", TV])
def test_two_addresses_at_different_mac_addresses_are_not_taken_for_one_machine(router, form, typed):
    router.edit(form("10.1.0.5", "fd00:1::20"))
    assert not router.audit(typed)
    assert not any(router.resolves_at(address, "other.test") for address in ("10.1.0.5", "fd00:1::20"))


@pytest.mark.parametrize("is_known", [True, False], ids=["by an edit", "by a sighting"])
def test_an_audit_ends_when_the_other_address_proves_to_be_another_machine(router, is_known):
    router.see(PC, 1, *ADDRESSES["pc"] if is_known else ())
    router.edit(in_file("10.1.0.5") if is_known else in_file("10.1.0.5", "fd00:1::20"))
    assert router.audit("10.1.0.5")
    if is_known:
        router.edit(in_file("10.1.0.5", "fd00:1::20"))
    else:
        router.see(PC, 1, *ADDRESSES["pc"])
    assert not router.resolves_at("fd00:1::20", "other.test")


def restart_with_damaged(router, memo):
    router.memo[memo] = b"damaged"
    with patch.object(router.rules.grants, "store", AsyncMock()):
        router.restart()


@pytest.mark.parametrize("name", ["other.test", ""], ids=["grant", "audit"])
@pytest.mark.parametrize("memo", ["grant-clients", "grant-reach", "grant-holders", "audited-machines"])
@pytest.mark.parametrize("is_by_address", [True, False])
def test_a_damaged_memo_gives_no_grant_to_the_next_client_of_its_key(router, memo, name, is_by_address):
    router.edit(in_file("10.1.0.5"))
    if is_by_address:
        router.grant("10.1.0.5", name)
    else:
        give_to_endpoint(router, name)
    (router.policies / "lan.yaml").write_text(short("10.1.0.20", allow=["a.test"]))
    restart_with_damaged(router, memo)
    assert not router.resolves_at("10.1.0.20", "other.test")


@pytest.mark.parametrize(
    ("memo", "kept"),
    [
        ("grant-clients", ["all.test", "tv.test"]),
        ("grant-reach", ["all.test", "lan.test"]),
        ("grant-holders", ["all.test", "lan.test", "tv.test"]),
        ("audited-machines", ["all.test", "lan.test", "tv.test"]),
    ],
)
def test_a_damaged_memo_ends_only_the_grants_that_need_it_and_is_replaced(router, memo, kept):
    router.edit(LAN)
    router.run(router.rules.grants.add(None, "all.test", None, 600, "test"))
    give_to_endpoint(router, "lan.test")
    router.grant("10.1.0.5", "tv.test")
    restart_with_damaged(router, memo)
    assert [grant.name for grant in router.rules.grants] == kept
    router.restart()
    assert [grant.name for grant in router.rules.grants] == kept
    assert router.memo[memo] != b"damaged"


def test_a_name_that_was_saved_for_a_mac_address_stays_when_the_file_lists_its_network_instead(router):
    router.edit(in_file(TV, PC))
    router.save(TV, "saved.test")
    router.edit(LAN)
    assert who_gets(router, "saved.test") == ["tv"]
    router.see(TV, 1)  # The kernel forgets an idle machine.
    router.restart()
    assert router.resolves_at("10.1.0.5", "saved.test")

    router.see(PC, 1, "10.1.0.5")
    assert not router.resolves_at("10.1.0.5", "saved.test")
    router.see(TV, 1, "10.1.0.6")
    assert router.resolves_at("10.1.0.6", "saved.test")
    router.see(TV, 2, "10.2.0.6")
    assert router.endpoint_at("10.2.0.6") is None


def test_a_name_that_was_saved_for_a_mac_address_stays_when_the_file_lists_its_address_instead(router):
    router.edit(in_file(TV, PC))
    router.save(TV, "saved.test")
    router.edit(in_file("10.1.0.5"))
    assert router.resolves_at("10.1.0.5", "saved.test")


@pytest.mark.parametrize("name", ["other.test", ""], ids=["grant", "audit"])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (LAN, LAN | {"tv.yaml": short(TV, allow=["a.test"])}),
        (LAN, LAN | {"both.yaml": short(TV, PC, deny=["ads.test"])}),
        (LAN, in_file(TV, PC)),
        (in_file(TV, PC), LAN),
    ],
)
def test_a_grant_follows_its_machine_when_the_files_come_to_list_it_differently(router, before, after, name):
    router.edit(before)
    router.grant("10.1.0.5", name)
    router.edit(after)
    assert who_gets(router, "other.test") == ["tv"]
    router.restart()
    assert who_gets(router, "other.test") == ["tv"]


@pytest.mark.parametrize("cause", ["another machine", "several macs", "repeater"])
def test_an_audit_ends_when_a_listed_mac_address_would_leave_it_without_effect(router, cause):
    router.edit(LAN)
    router.audit("10.1.0.5")
    if cause == "another machine":
        router.edit(LAN | {"pc.yaml": short(PC, allow=["a.test"])})
        router.see(PC, 1, "10.1.0.5")
    elif cause == "several macs":
        router.edit(LAN | {"both.yaml": document("Endpoint", "both", macs=[TV, PC])})
    else:
        router.see(TV, 1, "10.1.0.5", "10.1.0.6")
        router.edit(LAN | {"tv.yaml": short(TV, allow=["a.test"])})
    assert (router.resolves_at("10.1.0.5", "other.test"), list(router.rules.grants)) == (False, [])


def test_a_grant_by_mac_address_moves_with_its_machine_and_never_serves_the_next_holder(router):
    router.edit(LAN)
    router.grant(TV, "other.test")
    router.see(TV, 1, "10.1.0.6")
    assert [router.resolves_at(each, "other.test") for each in ("10.1.0.5", "10.1.0.6")] == [False, True]
    with patch.object(router, "settle"):  # The first query comes before the daemon's task has its turn.
        router.see(PC, 1, "10.1.0.6")
    assert not router.resolves_at("10.1.0.6", "other.test")


def test_names_that_are_saved_for_a_block_list_start_no_audit_of_its_free_machines(router):
    router.edit({"house.yaml": short(*NETWORK, deny=["ads.test"]), "tv.yaml": short(TV, allow=["a.test"])})
    paths = {router.save("house", name).path for name in ("first.test", "second.test")}
    free = router.rules.force.policy.selection(router.endpoint_at("10.1.0.20"))
    assert (free.restricted, free.audited, len(paths)) == (False, False, 1)
    assert (who_gets(router, "first.test"), who_gets(router, "other.test")) == (["tv", "pc"], ["pc"])


@pytest.mark.parametrize(
    ("set_of_pc", "filled", "remark"),
    [
        (None, {"4#inet#fw#tv"}, "go into 4#inet#fw#tv, and your firewall rules decide the ports"),
        ("4#inet#fw#tv", {"4#inet#fw#tv"}, "go into 4#inet#fw#tv, and your firewall rules decide the ports"),
        ("4#inet#fw#pc", set(), "none of your sets, because default/pc and default/tv do not fill the same"),
    ],
    ids=["beside a free machine", "the same sets", "different sets"],
)
def test_names_that_are_saved_for_a_block_list_fill_the_sets_of_its_restricted_machines(
    router, set_of_pc, filled, remark
):
    files = {
        "house.yaml": short(*NETWORK, deny=["ads.test"]),
        "tv.yaml": short(TV, set="4#inet#fw#tv", allow=["a.test"]),
    }
    if set_of_pc:
        files["pc.yaml"] = short(PC, set=set_of_pc, allow=["a.test"])
    router.edit(files)
    paths = {router.save("house", name).path for name in ("first.test", "second.test")}
    policy, tv = router.rules.force.policy, router.endpoint_at("10.1.0.5")
    for name in "first.test", "second.test":
        grants = policy.view(tv).grants(names.from_text(name)).grants
        assert {each for grant in grants for each in grant.sets} == filled
    assert (len(paths), who_gets(router, "other.test")) == (1, [] if set_of_pc else ["pc"])
    house = Recipient(tv, file=short_files(policy.statements)["house"]).as_endpoint()
    assert remark in default_sets(policy, house).remark()


@pytest.mark.parametrize("later", [{}, {"pc.yaml": short(PC, allow=["a.test"])}], ids=["free", "restricted"])
def test_a_name_that_is_saved_for_a_block_list_changes_no_default_sets(router, later):
    policy_of_tv = document(
        "EgressPolicy",
        "tv",
        endpointSelector={"matchLabels": {"app": "tv"}},
        set="4#inet#fw#tv",
        allow=["a.test"],
    )
    tv = document("Endpoint", "tv", addresses=["10.1.0.5", "fd00:1::5"]) + policy_of_tv
    files = {"house.yaml": short(*NETWORK, deny=["ads.test"]), "tv.yaml": tv}
    router.edit(files)
    router.grant("10.1.0.5", "granted.test")
    saved = router.save("house", "first.test")
    router.edit({**files, saved.path.name: saved.after, **later})

    policy, tv = router.rules.force.policy, router.endpoint_at("10.1.0.5")
    for name in "granted.test", "first.test":
        assert [grant.sets for grant in policy.view(tv).grants(names.from_text(name)).grants] == [
            ("4#inet#fw#tv",)
        ]
    assert default_sets(policy, router.endpoint_at("10.1.0.20")) == DefaultSets()


def test_a_name_that_is_saved_for_a_block_list_gives_no_machine_the_sets_of_another(router):
    tv, pc = short(TV, set="4#inet#fw#tv", allow=["a.test"]), short(PC, allow=["a.test"])
    router.edit({"house.yaml": short(*NETWORK, deny=["ads.test"]), "tv.yaml": tv, "pc.yaml": pc})
    assert len({router.save("house", name).path for name in ("first.test", "second.test")}) == 1
    assert not router.rules.force.policy.selection(router.endpoint_at("10.1.0.20")).sets


def test_a_machine_that_does_not_get_a_name_of_a_block_list_has_no_say_in_its_sets(router):
    """The pc is restricted by its MAC address, so a file for its present address allows it nothing."""
    tv, pc = short("10.1.0.5", set="4#inet#fw#tv", allow=["a.test"]), short(PC, allow=["a.test"])
    router.edit({"house.yaml": short("10.1.0.0/27", deny=["ads.test"]), "tv.yaml": tv, "pc.yaml": pc})
    assert 'set: ["4#inet#fw#tv"]' in router.save("house", "first.test").after
    assert [router.resolves_at(each, "first.test") for each in ("10.1.0.5", "10.1.0.20")] == [True, False]
