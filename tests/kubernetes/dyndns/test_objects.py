"""What the controller makes of objects. tests/system/test_controller.py has the real API server."""

import json

import pytest
from helpers.dyndns.dyndns_world import OTHER, V4, Home, minutes, packed
from helpers.engine.fakes import run_virtual

from dnsproxy.dyndns import plan
from dnsproxy.dyndns.outcomes import Password, Search, Wanted
from dnsproxy.kubernetes.dyndns import notes, objects
from dnsproxy.kubernetes.dyndns.detection import SharedDetector
from dnsproxy.kubernetes.dyndns.secrets import SecretPassword

HOST = "www.example.de"
CLOCK = plan.Clock(5000.0, 1e9, "")
ALLOWED = objects.Allowed(
    ["https://one.example/", "https://two.example/"], {"ipv4": ["file:/a", "file:/b"], "ipv6": ["file:/c"]}
)


def read(name="www", *, created="2020", note="", status=None, **spec):
    metadata = {"name": name, "namespace": "home", "uid": name, "generation": 1, "creationTimestamp": created}
    item = {
        "metadata": metadata | {"annotations": {objects.ANNOTATION: note}},
        "spec": {"fqdn": HOST, "password": {"name": "strato"}} | spec,
        "status": status or {},
    }
    return objects.read(item, ALLOWED)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("password", {"file": "/password"}),
        ("password", {"env": "PASSWORD"}),
        ("password", {"credential": "password"}),
        ("password", {"name": "../other"}),
        ("password", {}),
        ("endpoint", "https://one.example/other"),
        ("sources", {"ipv4": ["file:/a", "file:/c"]}),
        ("sources", {"ipv6": ["https://other.example/"]}),
        ("fqdn", "localhost"),
    ],
)
def test_an_object_beyond_the_limits_is_no_record(key, value):
    item = read(**{key: value})
    assert item.domain is None
    assert item.error.startswith(f"spec.{key}")


def test_an_object_may_choose_among_what_is_listed():
    usual = read().domain
    chosen = read(endpoint="https://two.example/", sources={"ipv4": ["file:/b"]}).domain
    assert (usual.endpoint, usual.search.ipv4.sources) == ("https://one.example/", ("file:/a", "file:/b"))
    assert (chosen.endpoint, chosen.search.ipv4.sources) == ("https://two.example/", ("file:/b",))


def test_a_host_stays_with_its_object_until_that_is_disabled():
    old, new = read("old", created="2019"), read("new")
    noted, disabled = read("new", note=f"{HOST} x {{}}"), read("new", enabled=False)
    assert objects.owners([new, old], {}) == {HOST: old}
    assert objects.owners([new, old], {HOST: new}) == {HOST: new}
    assert objects.owners([noted, old], {}) == {HOST: noted}
    assert objects.owners([disabled, old], {HOST: new}) == {HOST: old}


@pytest.mark.parametrize(
    "damage",
    [
        {"failures": "many"},
        {"told": []},
        {"text": 1},
        {"text": "x" * 10_000},
        {"clock": []},
        {"attempt_at": "nan"},
        {"attempt_at": 10**400},
        {"hold": {"code": "abuse", "since": 0, "until": 1e12}},
    ],
)
def test_a_damaged_note_is_no_state(damage):
    state = plan.RecordState(attempt_at=4900.0)
    row = json.loads(plan.to_row(state, CLOCK))
    assert notes.state_in(f"{HOST} x {json.dumps(row)}", CLOCK) == state
    assert notes.state_in(f"{HOST} x {json.dumps(row | damage)}", CLOCK) is None


def test_the_originals_address_is_confirmed_five_minutes_after_its_last_run():
    item = read(status={"ipAddress": V4, "lastLoop": "2001-09-09T01:45:00Z"})  # 100 s ago
    state = notes.state_of_original(item, item.domain, CLOCK)
    assert state.accepted.addresses == (V4,)
    assert plan.decide(state, state.accepted, CLOCK.now) == plan.Rest(plan.Phase.SPACED, CLOCK.now + 201)


def test_the_noted_hash_is_of_no_use_without_the_secret():
    sealed = SecretPassword(b"geheim", "uid").sealed(b"salt")
    assert SecretPassword(b"geheim", "uid").fits(sealed)
    assert not Password(b"geheim").fits(sealed)


def test_records_share_a_detection_and_hear_of_a_change():
    home, changes = Home(), []
    detector = SharedDetector(home, lambda: changes.append(home.ipv4))

    async def rounds(quorum):
        for home.ipv4 in (V4, V4, OTHER):
            for known in ([], [packed(V4)], [packed(OTHER)]):
                found = await detector.find(Search(Wanted(), None, quorum).knowing(known))
                assert found.ipv4.address == packed(home.ipv4)
                await minutes(1.5)

    run_virtual(rounds(quorum=1))
    assert (home.searches, changes) == (3, [OTHER])
    run_virtual(rounds(quorum=2))  # a single source's word is not passed on
    assert home.searches == 3 + 9
