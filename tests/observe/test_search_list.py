"""Which names a resolver's search list has made, with and without knowing the list."""

import random

import pytest

from dnsproxy.observe import search_list
from dnsproxy.observe.search_list import Asked
from dnsproxy.wire import names
from dnsproxy.wire.names import from_text


def plain(name):
    return name and names.to_text(name).removesuffix(".")


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("a.example.lan", "a.example"),
        ("a.example.corp.example", "a.example"),
        ("a.example", None),
        ("b.example.lan", None),
        ("a.example.other.example", None),
        ("a.exampleplan", None),
        ("lan", None),
        ("db", "db.corp.example"),
        ("db.lan", None),
        ("printer", None),
        (".", None),
    ],
)
def test_with_a_known_list(name, expected):
    asked = set(map(from_text, ["a.example", "db", "db.lan", "db.corp.example"]))
    search = search_list.domains(["corp.example", "not..valid", "", "lan"])
    assert plain(search_list.wanted_name(from_text(name), asked, search)) == expected


def guessed(times, answered=(), allowed=()):
    """`times` has the time of each name's refusal, or those of its first and its last one."""
    refused = {}
    for name, when in times.items():
        first, last = when if isinstance(when, tuple) else (when, when)
        refused[from_text(name)] = Asked(first, last, name not in (*answered, *allowed))
    found = search_list.wanted_names(refused, lambda name, _: plain(name) in answered)
    return {plain(name): plain(wanted) for name, wanted in found.items()}


@pytest.mark.parametrize("domain", ["lan", "fritz.box", "office.home.arpa", "corp.example"])
@pytest.mark.parametrize("delay", [-0.1, 0.1])
def test_a_name_with_a_domain_beside_the_refused_name_is_its_variant(domain, delay):
    assert guessed({"a.com": 10, f"a.com.{domain}": 10 + delay}) == {f"a.com.{domain}": "a.com"}


@pytest.mark.parametrize(
    "times",
    [{"a.com": 10, "a.com.au": 10}, {"a.com": 10, "a.com.lan": 20}, {"a.com.lan": 10}, {"a.com": 1, ".": 1}],
)
def test_names_of_their_own(times):
    assert guessed(times) == {}


def test_all_variants_lead_to_the_shortest_name():
    times = {"a.com.eu.corp.example": 1, "a.com.corp.example": 2, "a.com.eu": 2, "a.com": 3}
    assert guessed(times) == {"a.com.eu.corp.example": "a.com", "a.com.corp.example": "a.com"}


def test_a_single_label_means_its_first_variant():
    assert guessed({"nas.lan": 1, "nas.corp.example": 1, "nas": 1}) == {"nas": "nas.lan"}


def test_beside_an_answered_name_only_a_local_or_proven_domain_counts():
    times = {"a.com.lan": 100, "a.com.cdn.example": 100, "a.com.corp.example": 100}
    assert guessed(times, answered=["a.com"]) == {"a.com.lan": "a.com"}
    # The second pair proves nothing, since that is also how a client follows a CNAME.
    times |= {"b.com.corp.example": 1, "b.com": 1, "b.com.cdn.example": 1}
    found = guessed(times, answered=["a.com"])
    assert (found["a.com.corp.example"], "a.com.cdn.example" in found) == ("a.com", False)


def test_a_variant_that_is_still_tried_after_its_stem_was_allowed_in_vain_is_wanted_itself():
    times = {"db.prod": 10, "db.prod.lan": (10.1, 500)}
    assert guessed(times) == {"db.prod.lan": "db.prod"}
    assert guessed(times, allowed=["db.prod"]) == {}


def test_the_suspects_alone_give_the_same_variants():
    chance = random.Random(1)
    for _ in range(500):
        refused = {}
        for _ in range(chance.randrange(30)):
            labels = chance.choices(["a", "b", "ab", "lan"], k=chance.randint(1, 4))
            refused[from_text(".".join(labels))] = Asked(chance.randrange(9), chance.randrange(9, 20))
        suspects = search_list.suspects(refused)
        fewer = {name: asked for name, asked in refused.items() if name in suspects}
        expected = search_list.wanted_names(refused, lambda *_: True)
        assert search_list.wanted_names(fewer, lambda *_: True) == expected
