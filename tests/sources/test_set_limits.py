"""Which parts of a policy are errors under the user's rules, and which get only a note."""

from dataclasses import replace

import pytest

from dnsproxy import config
from dnsproxy.sources import flaws, inputs, set_limits
from dnsproxy.sources.files import Loaded
from dnsproxy.sources.grants import TimedGrant

DENY_MAIL = "allow: [a.example.com]\ndeny: ['0.0.0.0/0:25']"


def loaded(policy):
    settings = config.read("listen: ['127.0.0.1:53']", "settings.yaml")
    return settings, *inputs.load([("policy.yaml", f"clients: [host]\n{policy}\n")], settings)


def test_a_denied_port_is_an_error_only_where_sets_are_known_to_admit(monkeypatch):
    only_names = loaded(DENY_MAIL)
    assert not set_limits.unenforced(*only_names)
    (note,) = set_limits.notes(*only_names)
    assert (note.line, note.message.startswith("not enforced here")) == (3, True)

    assert set_limits.unenforced(*only_names, read_by_rules={"default/host"})
    with_set = loaded(f"{DENY_MAIL}\nset: ['4#inet#mine#allowed']")
    assert set_limits.unenforced(*with_set)
    assert not list(set_limits.notes(*with_set))
    monkeypatch.setenv("DNSPROXY_IMAGE", "1")
    assert set_limits.unenforced(*only_names)


@pytest.mark.parametrize("of_policy", ["", "set: ['4#inet#mine#allowed']"])
def test_a_check_of_server_names_is_an_error_beside_any_set(of_policy):
    entry = "{name: a.example.com, ports: [443/TLS], set: ['4#inet#other#x4']}"
    (rule,) = set_limits.unenforced(*loaded(f"allow: [b.example.com:443, {entry}]\n{of_policy}"))
    assert rule.text == "a.example.com"


@pytest.mark.parametrize(("table", "offers_setting"), [("allowlist", False), ("filter", True)])
def test_the_twins_of_init_sets_are_switched_on_only_by_that_command(table, offers_setting):
    (note,) = set_limits.notes(*loaded(f"allow: [a.example.com:443]\nset: ['4#inet#{table}#allowed4']"))
    assert "`dnsproxy init sets --now`" in note.message
    assert ("with_ports" in note.message) == offers_setting


SHARED = "4#inet#mine#allowed"
TWINS = f"sets: {{with_ports: ['{SHARED}']}}"
NAS = "{name: nas.example.com, cidrs: [10.9.0.0/24]}"


def sharing(denied, other, settings="", **more):
    """Return a site and its files: a television with a denial, and a PC that names the same set."""
    settings = config.read(f"listen: ['0.0.0.0:53']\n{settings}", "settings.yaml")
    files = {
        "tv": f"clients: [10.1.0.5]\nset: '{SHARED}'\nallow: [tv.example.com:443]\ndeny: ['{denied}']",
        "pc": f"clients: [10.1.0.6]\nset: '{SHARED}'\n{other}",
    }
    texts = [(f"{name}.yaml", text) for name, text in (files | more).items()]
    return flaws.Site(settings, (), ()), Loaded(*inputs.load(texts, settings), None, ())


@pytest.mark.parametrize(
    ("denied", "other", "settings", "is_flaw"),
    [
        ("20.1.0.0/16", "allow: [pc.example.com]", "", True),
        ("20.1.0.0/16", "allow: [pc.example.com]", "firewall: {inside: [br0]}", False),
        ("20.1.0.0/16", "allow: []", "", False),
        ("20.1.0.0/16", "allow: [pc.example.com]\ndeny: [20.1.0.0/17, 20.1.128.0/17]", "", False),
        ("20.1.0.0/16", "allow: [pc.example.com]\ndeny: [20.1.0.0/17]", "", True),
        ("20.1.0.0/16", "allow: [pc.example.com]\nmode: sets", "", True),
        ("2a00::/16", "allow: [pc.example.com]", "", False),  # The set is for IPv4.
        ("10.0.0.0/8", "allow: [pc.example.com]", "", False),
        ("10.0.0.0/8", "allow: [pc.example.com]", "policy: {private: [10.9.0.0/24]}", True),
        ("10.0.0.0/8", "allow: [nas.lan]", "", True),
        ("10.0.0.0/8", f"allow: [{NAS}]", "", True),
        ("10.8.0.0/16", f"allow: [{NAS}]", "", False),
        ("0.0.0.0/0:25", "allow: [pc.example.com:443]", TWINS, False),
        ("0.0.0.0/0:25", "allow: [pc.example.com:25]", TWINS, True),
        ("0.0.0.0/0:25", "allow: [pc.example.com]", TWINS, True),
        ("0.0.0.0/0:25", "allow: [pc.example.com:25]\ndeny: ['0.0.0.0/0:20-30']", TWINS, False),
    ],
)
def test_a_denial_is_flawed_if_another_client_can_put_its_network_into_the_set(
    denied, other, settings, is_flaw
):
    found = [flaw.problem for flaw in flaws.of(*sharing(denied, other, settings))]
    assert [(each.file, each.path) for each in found] == [("tv.yaml", "deny[0]")] * is_flaw
    assert all(f"can open this through the shared set {SHARED}" in str(each) for each in found)


@pytest.mark.parametrize(
    ("denied", "other", "numbers"),
    [
        ("20.1.0.0/16", "allow: []", [1, 2, 3]),
        ("10.0.0.0/8", "allow: [pc.example.com]", [2]),  # Only a local name opens private addresses.
        ("20.1.0.0/16", "allow: [pc.example.com]", []),  # The policy would still open it.
    ],
)
def test_a_flaw_has_the_grants_whose_end_would_cure_it(denied, other, numbers):
    site, files = sharing(denied, other)
    timed = []
    for number, name in enumerate(["a.example.com", "nas.lan", "b.example.com"], start=1):
        pattern, grant = TimedGrant(number, "default/pc", name, None, "root", 600, 0, 600).for_policy()
        timed.append((pattern, replace(grant, sets=(SHARED,))))
    files.policy.grant({"default/pc": tuple(timed)})
    (flaw,) = flaws.of(site, files)
    assert list(flaw.grants) == numbers


def test_the_error_of_a_shared_set_names_the_entry_that_opens_the_network():
    (flaw,) = flaws.of(*sharing("10.0.0.0/8", "allow:\n- pc.example.com\n- nas.lan"))
    assert "a lookup of default/pc, such as for nas.lan in pc.yaml:5" in flaw.problem.message


def test_the_error_of_a_shared_set_names_all_who_have_to_get_the_denial():
    host = f"clients: [host]\nset: '{SHARED}'\nallow: [c.example.com]"
    (flaw,) = flaws.of(*sharing("20.1.0.0/16", "allow: [pc.example.com]", host=host))
    assert "deny it in one edit to all who fill that set (default/host, default/pc)" in flaw.problem.message


def test_a_file_with_only_a_denial_is_flawed_if_it_names_the_shared_set():
    tv = f"clients: [10.1.0.5]\nset: '{SHARED}'\ndeny: [20.1.0.0/16]"
    (flaw,) = flaws.of(*sharing("", "allow: [pc.example.com]", tv=tv))
    assert (flaw.problem.file, flaw.problem.path) == ("tv.yaml", "deny[0]")


def test_the_flaw_belongs_to_the_denial_so_further_names_and_clients_add_none():
    site, sound = sharing("20.1.0.0/16", "allow: []")
    _, flawed = sharing("20.1.0.0/16", "allow: [a.example.com]")
    laptop = f"clients: [10.1.0.4]\nset: '{SHARED}'\nallow: [c.example.com]"
    _, grown = sharing("20.1.0.0/16", "allow: [b.example.com, a.example.com]", laptop=laptop)
    assert [error.file for error in flaws.added(site, sound, flawed)] == ["tv.yaml"]
    assert flaws.added(site, flawed, grown) == []
