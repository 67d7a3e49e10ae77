"""A client must not get the key with which it would hide a name that its TLS handshake has to show."""

import dns.flags
import pytest
from helpers.engine.exchange_world import APART, CI, DOCUMENTS, OTHER, STRICT, World

from dnsproxy.cache.answers import Answers

NAME = "www.example.com."
CHECKED = DOCUMENTS.replace("{name: www.example.com, ports: [443]}", "www.example.com:443/TLS").replace(
    *APART
)
WITH_ECH = '1 . alpn="h2" ech="AAT+AQAA"'
WITHOUT_ECH = '1 . alpn="h2"'


@pytest.fixture
def world():
    return World(1, CHECKED + OTHER, answers=Answers(100))


def last_record(world):
    return world.replies()[-1].answer[-1][0].to_text()


@pytest.mark.parametrize(
    "records",
    [
        [(NAME, 60, "IN", "HTTPS", WITH_ECH)],
        [(NAME, 60, "IN", "HTTPS", '1 . mandatory="ech" alpn="h2" ech="AAT+AQAA"')],
        [(NAME, 60, "IN", "CNAME", "edge.example.net."), ("edge.example.net.", 60, "IN", "HTTPS", WITH_ECH)],
    ],
    ids=["plain", "mandatory", "behind a CNAME"],
)
def test_a_checked_name_loses_its_key(world, records):
    world.ask(NAME, "HTTPS")
    world.answer(records)
    assert last_record(world) == WITHOUT_ECH


@pytest.mark.parametrize("first", [CI, STRICT], ids=["checked first", "unchecked first"])
def test_a_client_without_the_check_keeps_the_key_of_the_same_cached_answer(world, first):
    world.ask(NAME, "HTTPS", first)
    world.answer([(NAME, 60, "IN", "HTTPS", WITH_ECH)])
    for _ in range(3):  # from the cache of answers, and then from the ready replies
        for client, expected in (CI, WITHOUT_ECH), (STRICT, WITH_ECH):
            world.ask(NAME, "HTTPS", client)
            assert last_record(world) == expected
    assert len(world.log) == 1


@pytest.mark.parametrize(("record", "is_authentic"), [(WITH_ECH, False), (WITHOUT_ECH, True)])
def test_only_a_changed_answer_is_no_longer_called_authentic(world, record, is_authentic):
    world.ask(NAME, "HTTPS", want_dnssec=True)
    world.answer([(NAME, 60, "IN", "HTTPS", record)], edit=lambda wire: wire[:3] + b"\xa0" + wire[4:])
    assert bool(world.replies()[-1].flags & dns.flags.AD) == is_authentic
