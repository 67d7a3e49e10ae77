"""The lines of a downloaded list: those of AdGuard and dnsmasq, invalid ones, and one that was cut off."""

from functools import cache
from unittest.mock import Mock

import publicsuffixlist
import pytest
from helpers.policies.list_files import BELOW, DOMAIN, ONLY_NAME, errors, filler, load, matched, warnings

from dnsproxy.explain.check import list_notes
from dnsproxy.explain.entries import overrides
from dnsproxy.rules.pattern import match_pattern
from dnsproxy.sources.documents import lint
from dnsproxy.wire import names


@pytest.mark.parametrize(
    ("line", "key", "expected"),
    [
        ("@@||a.test^", "allow", DOMAIN),
        ("@@||a.test^|", "resolve", DOMAIN),
        ("@@||a.test^$important", "allow", DOMAIN),
        ("@@|a.test^$important", "allow", ONLY_NAME),
        ("@@|A.test^|", "resolve", ONLY_NAME),
        ("||a.test^$important", "deny", DOMAIN),
        ("|a.test^", "deny", ONLY_NAME),
        ("|a.test|", "deny", ONLY_NAME),
        *((f"address=/b.test/.a.test/{null}", "deny", DOMAIN) for null in ("#", "", "0.0.0.0")),
        ("server=/a.test/", "deny", DOMAIN),
        ("local=/a.test/ # why", "deny", DOMAIN),
    ],
)
def test_a_line_of_another_program_counts_on_its_side(line, key, expected):
    text = f"other.test\n{line}\n"
    assert matched(text, key, subdomains=True) == expected
    assert warnings(text, key) == []
    assert matched(text, "allow" if key == "deny" else "deny") == []


@pytest.mark.parametrize(
    "line",
    [
        *(
            "address=/a.test/192.0.2.1",
            "server=/a.test/127.0.0.1",
            "server=/a.test/#",
            "address=/a.test/::",
            "server=//",
            "address=/#/",
        ),
        *("||a.test^$important,client=tv", "||a.test^$badfilter", "||a.test$important", "a.test##.banner"),
    ],
)
def test_a_line_with_another_meaning_denies_nothing(line):
    assert matched(f"other.test\n{line}", "deny") == []
    assert "1 line is skipped" in warnings(f"other.test\n{line}", "deny")[0]


@pytest.mark.parametrize("line", ["a.test#why", "a.test @cn# why"])
def test_a_comment_needs_no_space(line):
    assert matched(line, "allow") == ONLY_NAME


@pytest.mark.parametrize(
    ("line", "key", "entry"),
    [
        ("x.a.test/ads", "deny", {}),
        ("<<<<<<< HEAD", "deny", {}),
        ("x.a.test:443", "deny", {}),
        ("192.0.2.1", "allow", {}),
        ("*.*.*", "allow", {}),
        ("x.a.test:22", "allow", {"ports": [443]}),
        ("x*.a.test:22", "resolve", {}),
    ],
)
def test_one_bad_line_in_a_hundred_is_skipped(line, key, entry):
    text = f"a.test\n{line}\n{filler(98)}"
    assert matched(text, key, **entry) == ONLY_NAME
    assert not load(text, key, **entry)[1].statements[0].opened
    (warning,) = warnings(text, key, **entry)
    assert warning.startswith(f"list:2:1: 1 line is skipped, {line!r}")

    assert errors(f"{text}another/one\n", key, **entry)
    assert errors(text.replace("n0.example", "# a comment"), key, **entry)


def test_many_bad_lines_of_a_long_list_share_one_short_warning():
    text = "".join(f"{'x' * 999}/{number}\n" for number in range(20)) + filler(2000)
    (warning,) = warnings(text, "deny")
    assert "20 lines are skipped" in warning
    assert len(warning) < 500


def test_a_page_around_a_list_is_an_error():
    assert "HTML page" in errors(f"<html><pre>\n{filler(500)}</pre></html>", "deny")[0]


@pytest.fixture(scope="module", autouse=True)
def _parse_the_public_suffixes_once():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(publicsuffixlist, "PublicSuffixList", cache(publicsuffixlist.PublicSuffixList))
        yield


@pytest.mark.parametrize("start", ["", "a.test\n"])
@pytest.mark.parametrize("suffix", ["com", "co.uk"])
@pytest.mark.parametrize("front", [".", "**.", "*.", "domain:", "+.", "payload:\n- .", ""])
def test_a_last_line_that_was_cut_off_opens_no_public_suffix(start, front, suffix):
    def covers(text, key="allow"):
        table, policy = load(text, key, subdomains=not front)
        return policy.view(table.host).verdict(names.from_text(f"stranger.{suffix}")).rule is not None

    text = start + front + suffix
    assert not covers(text)
    assert not covers(text, "resolve")
    assert "no line end" in warnings(text, "allow", subdomains=not front)[0]
    assert covers(f"{text}\n")
    assert covers(text, "deny")


def test_any_other_last_line_needs_no_line_end():
    assert matched("payload:\n- .a.test", "allow") == BELOW
    assert warnings("nas", "allow") == []


def test_a_list_of_exceptions_alone_is_no_block_list():
    assert "under `allow`" in errors("@@||a.test^", "deny")[0]


@pytest.mark.parametrize(
    "entry",
    [{"except": ["192.0.2.1"]}, {"except": ["a.test:443"]}, {"file": None, "name": "a.test", "except": []}],
)
def test_except_takes_only_names_out_of_a_list(entry):
    assert "spec.deny[0].except" in errors("a.test", "deny", **entry)[0]


@pytest.mark.parametrize(("more", "entry"), [("@@|x.a.test^", {}), ("", {"except": ["x.a.test"]})])
def test_a_zone_with_an_exception_keeps_its_keys_and_can_be_granted(more, entry):
    table, policy = load(f"||a.test^\n||b.test^\n{more}", "deny", **entry)
    for zone, has_exception in ("a.test", True), ("b.test", False):
        assert policy.view(table.host).is_above(names.from_text(zone)) == has_exception
        assert bool(overrides.of_pattern(policy, table.host, match_pattern(f"**.{zone}"))) != has_exception


@pytest.mark.parametrize("line", ["192.0.2.{}", "a**{}.test"])
def test_a_remark_comes_once_for_a_list(line):
    endpoints, policy = load("\n".join(map(line.format, range(200))), "deny")
    (note,) = policy.notes + lint.beyond_sets(policy, endpoints, inside=False, host=False)
    assert "199 more lines" in note.message


def test_a_star_in_a_list_for_sets_gets_a_note():
    (note,) = list_notes.notes(load("*.a.test", "sets")[1])
    assert "subdomains: true" in note.message
    assert not list(list_notes.notes(load("*.a.test", "sets", subdomains=True)[1]))


def test_the_ipv6_twin_of_a_blocking_line_needs_no_warning():
    assert warnings("address=/a.test/0.0.0.0\naddress=/a.test/::", "deny") == []


def test_important_is_not_blamed_for_a_skipped_star():
    (warning,) = warnings("a.test\n@@|x-*.a.test^$important", "allow")
    assert "modifier" not in warning


def test_the_public_suffixes_are_read_once_for_a_last_line_with_many_names(monkeypatch):
    reading = Mock(wraps=publicsuffixlist.PublicSuffixList)
    monkeypatch.setattr(publicsuffixlist, "PublicSuffixList", reading)
    assert matched("nftset=/c.test/b.test/a.test/vpn", "allow") == DOMAIN
    assert reading.call_count <= 1
