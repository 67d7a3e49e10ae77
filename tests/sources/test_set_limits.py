"""Which parts of a policy are errors under the user's rules, and which get only a note."""

import pytest

from dnsproxy import config
from dnsproxy.sources import inputs, set_limits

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
