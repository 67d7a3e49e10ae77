"""CNAME targets, remembered for a while and up to a number."""

from __future__ import annotations

from dnsproxy.cache.aliases import ZONES, Alias, Aliases, zones_above
from dnsproxy.wire.names import from_text

CDN = Alias("default/ci", b"\x03cdn\x00", 200.0, b"\x03www\x00")


def test_an_alias_is_found_for_its_endpoint_until_it_expires():
    aliases = Aliases()
    aliases.add(CDN)
    assert aliases.find("default/ci", CDN.target, 199.9) == CDN
    assert aliases.find("default/ci", CDN.target, 200.0) is None
    assert aliases.find("default/tv", CDN.target, 100.0) is None


def test_an_endpoint_with_many_aliases_loses_its_own_and_not_those_of_others():
    aliases = Aliases(most=100)
    for number in range(5):
        aliases.add(CDN._replace(endpoint="default/tv", target=b"\x01%d\x00" % number))
    for number in range(1000):
        aliases.add(CDN._replace(target=b"\x03%03d\x00" % number))
    left = [alias.endpoint for alias in aliases]
    assert left.count("default/tv") == 5
    assert 90 < len(left) <= 100


def test_all_zones_above_the_names_of_an_answer_are_found_within_a_bound():
    names = [from_text(text) for text in ("a.cdn.test", "b.cdn.test", ".")]
    assert list(zones_above(names)) == [
        from_text(text) for text in ("a.cdn.test", "cdn.test", "test", "b.cdn.test")
    ]
    assert len(zones_above(b"\x01%c" % letter * 120 + b"\x00" for letter in b"abcdef")) == ZONES


def test_the_oldest_alias_makes_room_and_a_renewed_one_is_new():
    aliases = Aliases(most=2)
    first, second, third = (CDN._replace(target=bytes((1, number, 0))) for number in b"abc")
    for alias in (first, second, first, third):
        aliases.add(alias)
    assert list(aliases) == [first, third]


def test_aliases_outlive_the_process_and_newer_ones_stay():
    aliases = Aliases()
    newer = CDN._replace(expiry=300.0)
    aliases.add(newer)
    other = CDN._replace(endpoint="default/tv")
    aliases.restore([tuple(CDN), tuple(other)])
    assert list(aliases) == [newer, other]
