"""A policy in short form means what its long form means, and frees nobody."""

import json
import random
from contextlib import nullcontext
from ipaddress import ip_network

import pytest
import yaml
from helpers.engine.core import Core
from helpers.router.home import document, native

from dnsproxy import Policies, config
from dnsproxy._api.endpoints import refuse_conflicts
from dnsproxy.config import PolicySection
from dnsproxy.errors import DocumentError
from dnsproxy.explain.entries import homes
from dnsproxy.rules.clients import Clients
from dnsproxy.rules.endpoints import Endpoint, EndpointTable, built_in_host
from dnsproxy.rules.policy import Policy
from dnsproxy.sandbox.policy import read_policies, selected_by
from dnsproxy.sources import folder, host_addresses, saved
from dnsproxy.sources.clients.arrangement import with_all_sources
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.files import Loaded
from dnsproxy.sources.mistakes import missed_clients
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text

NAMES = ["a.test", "www.a.test", "b.test", "db", "nas.lan"]
ENTRIES = [
    *NAMES,
    "*.a.test:443",
    "**.test:22/TCP",
    {"name": "b.test", "set": "more", "cidrs": ["10.0.0.0/8"]},
]
CLIENTS = ["10.1.0.5", "10.2.0.0/24", "fd00::/64"]
SENDERS = ["127.0.0.1", "10.1.0.5", "10.1.0.6", "10.2.0.9", "fd00::7"]
FILE = "clients: [host, 10.1.0.0/24]\nallow:\n  - a.test\n"
NETWORK = document("Endpoint", "lan", addresses=["10.1.0.0/16"])
MAC = "52:54:00:12:34:56"
PACKED_MAC = bytes.fromhex(MAC.replace(":", ""))


def selecting(labels, name="policy", **spec):
    return document("EgressPolicy", name, endpointSelector={"matchLabels": labels}, **spec)


def allowed(files, sender, host_addresses=()):
    table, policy = load(files.items())
    endpoint = table.with_host_addresses(map(from_text, host_addresses)).find(from_text(sender))
    return [name for name in NAMES if policy.view(endpoint).verdict(names.from_text(name)).allowed]


def behaviour(text):
    core, found = Core(text), []
    for sender in SENDERS:
        if endpoint := core.endpoints.find(from_text(sender)):
            for number, name in enumerate(NAMES):
                verdict = core.view(endpoint.key).verdict(names.from_text(name))
                found.append((sender, name, verdict.allowed, verdict.audited))
                core.observe(name, bytes([21, 0, 0, number]), bytes([10, 9, 0, number]), who=endpoint.key)
    return found, core.wanted()


@pytest.mark.parametrize("seed", range(40))
def test_a_short_file_equals_its_long_form(seed):
    rolls = random.Random(seed)
    spec = {"allow": rolls.sample(ENTRIES, rolls.randint(0, 4)), "mode": rolls.choice(["enforce", "audit"])}
    optional = {"deny": rolls.sample(NAMES, 1), "resolve": ["*"], "set": "4#inet#mine#allowed"}
    spec |= {key: value for key, value in optional.items() if rolls.random() < 0.4}
    listed, has_host = rolls.sample(CLIENTS, rolls.randint(1, 3)), rolls.random() < 0.5
    long = document("Endpoint", "policies", addresses=listed) + selecting({"app": "policies"}, **spec)
    if has_host:
        long += selecting({"reserved:host": ""}, "host", **spec)
    short = yaml.safe_dump({"clients": [*listed, *["host"] * has_host], **spec})
    assert behaviour(short) == behaviour(long)


def test_rules_and_errors_cite_the_lines_and_keys_of_the_file():
    _, policy = load([("My_Names.yaml", FILE)])
    ((_, grant),) = policy.statements[0].grants
    assert (grant.rule.policy, grant.rule.path) == ("EgressPolicy default/my-names", "allow[0]")
    assert grant.rule.place == "My_Names.yaml:3"
    with pytest.raises(DocumentError, match=r"a\.yaml:4:5: allow\[1\]"):
        load([("a.yaml", f"{FILE}  - b..test\n")])


def test_existing_endpoints_get_the_policy_in_addition():
    inside = document("Endpoint", "tv", addresses=["10.1.0.5"]) + native("tv", "b.test")
    outside = document("Endpoint", "pc", addresses=["10.1.1.5"]) + native("pc", "b.test")
    files = {"a.yaml": FILE, "long.yaml": inside + outside, "db.yaml": "clients: [10.1.0.0/24]\nallow: [db]"}
    assert allowed(files, "10.1.0.5") == ["a.test", "b.test", "db"]
    assert allowed(files, "10.1.0.6") == ["a.test", "db"]
    assert allowed(files, "10.1.1.5") == ["b.test"]


def test_a_client_gets_nothing_from_a_file_that_lists_only_its_neighbour():
    files = {
        "a.yaml": "clients: [10.1.0.5, 10.1.0.6]\nallow: []",
        "b.yaml": "clients: [10.1.0.6]\nallow: [db]",
    }
    assert (allowed(files, "10.1.0.5"), allowed(files, "10.1.0.6")) == ([], ["db"])


@pytest.mark.parametrize("former", [NETWORK + native("lan", "db"), "clients: [10.1.0.0/16]\nallow: [db]"])
@pytest.mark.parametrize("own", ["deny: [b.test]", "mode: audit\nallow: []"])
def test_a_listed_client_keeps_the_restrictions_of_its_network(former, own):
    assert allowed({"lan.yaml": former, "tv.yaml": f"clients: [10.1.0.5]\n{own}"}, "10.1.0.5") == ["db"]


def test_a_listed_address_of_this_host_keeps_the_policy_of_the_host():
    files = {"host.yaml": "clients: [host]\nallow: [db]", "b.yaml": "clients: [10.1.0.1]\ndeny: [b.test]"}
    assert allowed(files, "10.1.0.1", ["10.1.0.1"]) == ["db"]


def test_a_machine_is_listed_beside_a_list_of_denials_for_everybody():
    table, policy = load(
        [("lan.yaml", NETWORK + selecting({}, deny=["db"])), ("tv.yaml", f"clients: ['{MAC}']\nallow: ['*']")]
    )
    assert not policy.view(table.named("tv")).verdict(names.from_text("db")).allowed


def loaded_folder(path):
    selection = folder.configured(PolicySection(directory=str(path), recursive=True))
    if selection.missing:
        raise DocumentError(selection.missing)
    return load(selection.texts)


@pytest.mark.parametrize("name", ["a.yaml", "below/a.yaml", "a.json"])
def test_a_file_that_is_cut_off_or_misspelt_is_an_error_or_still_restricts(tmp_path, name):
    (tmp_path / "below").mkdir()
    (tmp_path / "other.yaml").write_text(NETWORK)
    whole = json.dumps(yaml.safe_load(FILE)) if name.endswith(".json") else FILE
    misspelt = [whole.replace(*pair) for pair in (("clients", "client"), ("allow", "alow"), ("host", "hots"))]
    for text in (*misspelt, *(whole[:end] for end in range(whole.index("host") + 4, len(whole) + 1))):
        (tmp_path / name).write_text(text)
        try:
            table, policy = loaded_folder(tmp_path)
        except DocumentError:
            assert text != whole
        else:
            assert policy.restricts(table.host), text


def test_the_clients_of_other_programs_are_skipped(tmp_path):
    (tmp_path / "below").mkdir()
    (tmp_path / "a.yaml").write_text(FILE)
    (tmp_path / "below/logs.yaml").write_text("clients:\n  - url: http://logs.test\n")
    (tmp_path / "below/values.yaml").write_text("nfs:\n  clients: [10.0.0.0/8]\n")
    assert len(loaded_folder(tmp_path)[1].statements) == 1


def test_an_unchanged_endpoint_stays_the_same_object():
    assert load([("a.yaml", FILE)])[0].named("a") is load([("a.yaml", f"{FILE}  - db\n")])[0].named("a")


def test_the_python_api_and_exec_read_it(tmp_path):
    assert Policies.from_text(FILE).verdict("a.test", 443, endpoint="10.1.0.5").allowed
    assert not Policies.from_text(FILE).verdict("b.test", 443, endpoint="host").allowed
    (tmp_path / "a.yaml").write_text(FILE)
    assert selected_by(read_policies([tmp_path / "a.yaml"])[0]).is_command


def test_a_listed_container_keeps_its_own_endpoint_and_gets_the_policy():
    table, policy = load([("a.yaml", "clients: [10.88.0.2]\ndeny: [b.test]")])
    container = Endpoint("docker", "web", {}, (ip_network("10.88.0.2"),), source="docker", managed=True)
    table = with_all_sources([*table.endpoints, container], policy.statements)
    assert table.find(from_text("10.88.0.2")) is container
    assert not policy.view(container).verdict(names.from_text("b.test")).allowed


def with_endpoint_of_api(files, name, network):
    table, policy = load(files.items())
    added = Endpoint("default", name, {"app": name}, (ip_network(network),), source="api")
    return with_all_sources([*table.endpoints, added], policy.statements), policy


@pytest.mark.parametrize("label", ["app", "reserved:endpoint"])
@pytest.mark.parametrize("network", ["10.1.0.0/16", "10.1.0.5"])
def test_a_listed_client_keeps_the_restrictions_of_an_endpoint_of_the_api(label, network):
    files = {
        "lan.yaml": selecting({label: "lan"}, allow=["db"]),
        "tv.yaml": "clients: [10.1.0.5]\ndeny: [db]",
    }
    table, policy = with_endpoint_of_api(files, "lan", network)
    client = table.find(from_text("10.1.0.5"))
    assert policy.restricts(client)
    assert not policy.view(client).verdict(names.from_text("db")).allowed


def test_an_endpoint_of_the_api_gets_nothing_from_a_file_with_its_name():
    table, policy = with_endpoint_of_api({"tv.yaml": "clients: [10.1.0.5]\nallow: [db]"}, "tv", "10.2.0.7")
    assert policy.selecting(table.find(from_text("10.1.0.5")))
    assert not policy.selecting(table.find(from_text("10.2.0.7")))


@pytest.mark.parametrize(
    "edit",
    [
        {"phone.yaml": "clients: [10.1.0.6]\ndeny: [b.test]"},
        {"home.yaml": "clients: [10.1.0.6]\nmode: audit\nallow: []"},
    ],
)
def test_a_client_keeps_its_learned_policy_when_it_parts_from_the_others(edit):
    files = {"home.yaml": "clients: [10.1.0.5, 10.1.0.6]\nmode: audit\nallow: []"}
    files["learned.yaml"] = homes.learned_head(load(files.items())[0].named("home")) + "  - db\n"
    table, policy = load((files | edit).items())
    assert not policy.selection(table.find(from_text("10.1.0.6"))).audited
    assert allowed(files | edit, "10.1.0.6") == ["db"]


def errors_of_edit(before, after):
    """Return why a reload refuses to go from some endpoints and their policy to others."""
    versions = (Loaded(*rules, None, ()) for rules in (before, after))
    return [each.message for each in missed_clients(*versions, lambda alone: alone)]


SHARED = {
    "home.yaml": "clients: [10.1.0.5, 10.1.0.6, 10.1.0.7]\nmode: audit\nallow: []",
    "learned.yaml": homes.egress_policy(
        "learned", "default", {"reserved:client": "10.1.0.5,10.1.0.6"}, allow="[db]"
    ),
}


@pytest.mark.parametrize("parting", ["10.1.0.7", "10.1.0.5, 10.1.0.6"])
def test_an_edit_is_refused_if_a_later_client_of_a_file_would_lose_the_learned_policy(parting):
    assert allowed(SHARED, "10.1.0.7") == ["db"]
    edited = SHARED | {"more.yaml": f"clients: [{parting}]\ndeny: [b.test]"}
    (error,) = errors_of_edit(load(SHARED.items()), load(edited.items()))
    assert error.startswith("10.1.0.7 would lose this policy")

    edited["learned.yaml"] = edited["learned.yaml"].replace('"10.1.0.6"', '"10.1.0.6", "10.1.0.7"')
    assert not errors_of_edit(load(SHARED.items()), load(edited.items()))
    assert allowed(edited, "10.1.0.7") == ["db"]


@pytest.mark.parametrize(
    "edit",
    [
        {
            "home.yaml": "clients: [10.1.0.5, 10.1.0.6]\nallow: []",
            "b.yaml": "clients: [10.1.0.7]\ndeny: [db]",
        },
        {"b.yaml": "clients: [10.1.0.5]\ndeny: [b.test]"},
        {"learned.yaml": NETWORK},
    ],
    ids=["it leaves the file", "it stays with a client of the policy", "the policy is deleted"],
)
def test_other_edits_of_shared_clients_are_accepted(edit):
    assert not errors_of_edit(load(SHARED.items()), load((SHARED | edit).items()))


SEVENTH = {"more.yaml": "clients: [10.1.0.7]\ndeny: [b.test]"}
NAMED_CLIENTS = "clients: [10.1.0.5, 10.1.0.6]\nmode: audit\nallow: []"
TV = {"tv.yaml": document("Endpoint", "tv", addresses=["10.1.0.5"])}


@pytest.mark.parametrize(
    "edit",
    [
        SEVENTH | {"home.yaml": SHARED["home.yaml"].replace("10.1.0.6, ", "")},
        SEVENTH | {"home.yaml": NETWORK, "z.yaml": SHARED["home.yaml"]},
        SEVENTH | {"learned.yaml": SHARED["learned.yaml"].replace("learned", "kids")},
        {"home.yaml": "clients: [10.1.0.7]\ndeny: [b.test]", "z.yaml": NAMED_CLIENTS},
        {"tv.yaml": document("Endpoint", "tv", addresses=["10.1.0.7"])},
    ],
    ids=[
        "another client leaves",
        "another file lists them",
        "the policy is renamed",
        "the named clients leave",
        "it gets an Endpoint",
    ],
)
def test_no_other_edit_frees_a_later_client_of_a_file(edit):
    (error,) = errors_of_edit(load(SHARED.items()), load((SHARED | edit).items()))
    assert error.startswith("10.1.0.7 would lose this policy")


def test_a_named_client_keeps_its_learned_policy_with_an_endpoint():
    assert not errors_of_edit(load(SHARED.items()), load((SHARED | TV).items()))
    assert allowed(SHARED | TV, "10.1.0.5") == ["db"]


def test_a_later_client_keeps_the_learned_policy_in_an_added_endpoint():
    table, policy = with_endpoint_of_api(SHARED, "job", "10.1.0.7")
    assert policy.selection(table.named("job")).is_enforced


def test_a_client_cannot_lose_a_policy_that_names_it_in_another_namespace():
    clients = {"reserved:client": "10.1.0.5,10.1.0.6"}
    files = SHARED | {"lab.yaml": homes.egress_policy("lab", "lab", clients, allow="[]") + "\n  deny: [db]"}
    edited = files | {"home.yaml": SHARED["home.yaml"].replace("10.1.0.7", "10.1.0.7, 10.1.0.8")}
    assert not errors_of_edit(load(files.items()), load(edited.items()))


def test_a_client_may_part_if_the_same_edit_exempts_it():
    def exempting(*clients):
        term = {"key": "reserved:client", "operator": "NotIn", "values": clients}
        policy = document("EgressPolicy", "all", endpointSelector={"matchExpressions": [term]}, allow=[])
        return SHARED | {"learned.yaml": policy}

    before, after = exempting("10.9.0.9"), exempting("10.9.0.9", "10.1.0.7") | SEVENTH
    assert not errors_of_edit(load(before.items()), load(after.items()))


def test_a_client_may_part_if_it_stays_enforced_or_never_had_the_policy():
    enforced = SHARED | {"home.yaml": SHARED["home.yaml"].replace("audit", "enforce")}
    assert not errors_of_edit(load(enforced.items()), load((enforced | SEVENTH).items()))
    assert not errors_of_edit(load([("home.yaml", SHARED["home.yaml"])]), load((SHARED | SEVENTH).items()))


def beside(files, *endpoints):
    table, policy = load(files.items())
    return with_all_sources([*table.endpoints, *endpoints], policy.statements), policy


@pytest.mark.parametrize("key", ["docker/app", "default/tv"])
def test_a_container_and_a_device_with_one_listed_mac_address_both_get_its_policy(key):
    prefixes = (ip_network("172.17.0.2"),)
    container = Endpoint(*key.split("/"), {}, prefixes, managed=True, interface_macs=(PACKED_MAC,))
    table, policy = beside({"tv.yaml": f"clients: ['{MAC}']\nallow: []"}, container)
    neighbours = dict.fromkeys(map(from_text, ("172.17.0.2", "10.1.0.5")), PACKED_MAC)
    of_container, of_device = map(table.on_host((), neighbours).find, neighbours)
    assert of_container is (container.renamed if key == "default/tv" else container)
    assert (of_device.key, of_device.short_file) == ("default/tv", "tv")
    assert table.on_host((), neighbours).neighbours_of(of_device) == [from_text("10.1.0.5")]
    assert policy.restricts(of_container)
    assert policy.restricts(of_device)


def test_a_file_for_each_device_is_not_compared_with_every_other(monkeypatch):
    compared, select = [], Clients.include_any
    monkeypatch.setattr(Clients, "include_any", lambda *pair: compared.append(pair) or select(*pair))
    device = "clients: [10.1.0.{0}, '52:54:00:00:00:{0}']\nallow: [db]"
    table, policy = load((f"{number}.yaml", device.format(number)) for number in range(10, 60))
    assert all(map(policy.restricts, table.endpoints[1:]))
    assert len(compared) <= 4 * 50


def test_exec_fills_none_of_the_sets_of_a_file(tmp_path):
    (tmp_path / "names.txt").write_text("b.test\n")
    entries = "  - {name: db, set: more, follow: true}\n  - file: names.txt\n"
    (tmp_path / "a.yaml").write_text(f"set: 4#inet#mine#allowed\n{FILE}{entries}")
    policies, _ = read_policies([tmp_path / "a.yaml"])
    command = selected_by(policies)
    policy = Policy(policies, EndpointTable([command], built_in_host()), "default")
    assert all(
        policy.view(command).grants(names.from_text(name)).grants for name in ("a.test", "b.test", "db")
    )
    assert not policy.sets


@pytest.mark.parametrize(
    ("clients", "is_refused"),
    [
        (["10.1.0.5", "10.1.0.6"], True),
        (["host", "10.1.0.6"], True),
        (["10.1.0.5, 10.1.0.6", "10.1.0.6, 10.1.0.7", "10.1.0.7, 10.1.0.5"], True),
        (["10.1.0.0/24", "10.1.0.6"], False),
        (["host, 10.1.0.5", "host"], False),
        ([f"'{MAC}', 10.1.0.5", f"'{MAC}'"], False),
    ],
)
def test_exec_refuses_files_that_have_no_client_in_common(tmp_path, clients, is_refused):
    for number, text in enumerate(clients):
        (tmp_path / f"{number}.yaml").write_text(f"clients: [{text}]\nallow: [db]")
    refusal = pytest.raises(DocumentError, match=rf"{len(clients) - 1}\.yaml:1:1: has no client in common")
    with refusal if is_refused else nullcontext():
        assert len(read_policies([tmp_path])[0]) == len(clients)


LOOPBACK_ONLY = "listen: ['127.0.0.1:53']"


@pytest.fixture
def ways_to_loopback(tmp_path, monkeypatch):
    """Return the setting that lets DNAT lead to loopback, and the link of a socket unit. Both are off."""
    setting, link = tmp_path / "lan0/route_localnet", tmp_path / "dnsproxy.socket"
    setting.parent.mkdir()
    setting.write_text("0\n")
    monkeypatch.setattr(host_addresses, "IPV4_SETTINGS", tmp_path)
    monkeypatch.setattr(host_addresses, "SOCKET_UNIT_LINKS", [link])
    return setting, link


@pytest.mark.parametrize("way", ["DNAT", "socket unit"])
def test_clients_may_reach_a_listener_on_loopback(ways_to_loopback, way):
    files = {
        "all.yaml": "clients: [0.0.0.0/0]\nallow: [db]",
        "lan.yaml": "clients: [10.1.0.0/24]\nallow: [db]",
    }
    arguments = config.read(LOOPBACK_ONLY, "settings"), load(files.items())[1].statements, []
    assert [each.file for each in host_addresses.errors(*arguments)] == ["all.yaml"]
    assert [each.file for each in host_addresses.notes(*arguments)] == ["lan.yaml"]

    setting, link = ways_to_loopback
    if way == "DNAT":
        setting.write_text("1\n")
    else:
        link.symlink_to("0123456789abcdef")  # The link of an active unit leads to its ID, which is no file.
    assert [*host_addresses.errors(*arguments), *host_addresses.notes(*arguments)] == []


@pytest.mark.usefixtures("ways_to_loopback")
@pytest.mark.parametrize(
    ("settings", "clients", "is_error"),
    [
        (LOOPBACK_ONLY, "0.0.0.0/0", True),
        (LOOPBACK_ONLY, f"10.1.0.0/24, '{MAC}'", False),
        (LOOPBACK_ONLY, "host, 0.0.0.0/0", False),
        (LOOPBACK_ONLY + "\nfirewall: {inside: [br0]}", "0.0.0.0/0", False),
        (LOOPBACK_ONLY + "\ndocker: {}", "10.88.0.0/24", False),
        ("listen: ['10.1.0.1:53']", "10.1.0.1", True),
        ("listen: ['10.1.0.1:53']", "10.1.0.1, 10.1.0.5", False),
        ("listen: ['10.1.0.1:53']", "10.1.0.0/24", False),
    ],
)
def test_a_file_that_can_only_mean_this_host_has_to_say_host(settings, clients, is_error):
    _, policy = load([("a.yaml", f"clients: [{clients}]\nallow: [db]")])
    local = list(map(from_text, ("127.0.0.1", "::1", "10.1.0.1")))
    errors = host_addresses.errors(config.read(settings, "settings"), policy.statements, local)
    assert ["write `clients: [host]`" in error.message for error in errors] == [True] * is_error


def test_an_endpoint_of_a_program_may_have_a_listed_address():
    own = Endpoint("default", "job", {}, (ip_network("10.1.0.0/24"),), source="program")
    refuse_conflicts([own], load([("a.yaml", FILE)])[0].endpoints)


def test_a_saved_file_cannot_name_a_list():
    with pytest.raises(DocumentError, match="cannot name a list"):
        saved.refuse_lists("saved.d/a.yaml", f"{FILE}  - file: names.txt\n")
