from __future__ import annotations

import pytest
from helpers.policies.cilium_vectors import NAME, VECTORS, expression, reference, wire
from helpers.policies.rule_strategies import odd_names, pattern_texts, plain_names
from hypothesis import example, given
from hypothesis import strategies as st

from dnsproxy.rules.pattern import MAX_PATTERN, Pattern, fits, is_sayable, match_name, match_pattern
from dnsproxy.wire.names import from_labels, from_text, to_text

PARSERS = {NAME: match_name, "matchPattern": match_pattern}


@pytest.mark.parametrize(("field", "text", "name", "matches"), VECTORS)
def test_vector(field, text, name, matches):
    assert PARSERS[field](text).matches(wire(name)) is matches


@pytest.mark.parametrize(("field", "text", "name", "matches"), VECTORS)
def test_the_reference_agrees_with_the_vectors(field, text, name, matches):
    assert reference(text, to_text(wire(name))) is matches


@given(pattern_texts(), plain_names() | odd_names())
@example("*", b"\x00")
@example("**.x", from_labels([b"a.b", b"x"]))
def test_matches_what_the_expression_on_text_matches(text, name):
    assert match_pattern(text).matches(name) is reference(text, to_text(name))


def test_a_dot_inside_a_label_is_not_two_labels():
    name = from_labels([b"www.example", b"com"])
    assert to_text(name) == "www\\.example.com."
    assert not any(
        match_pattern(text).matches(name) for text in ("www.example.com", "*.example.com", "*.com", "*")
    )


# --- scenarios 1 to 5


def test_dots_are_literal_and_both_ends_are_bound():
    assert expression("a.example.com").pattern == "a[.]example[.]com[.]"
    pattern = match_pattern("a.example.com")
    assert pattern.matches(from_text("a.example.com"))
    for other in ("axexample.com", "b.a.example.com", "a.example.com.test", "a.example.comx"):
        assert not pattern.matches(from_text(other))


def test_a_dot_alone_is_the_root_only():
    assert match_pattern(".").matches(b"\x00")
    assert not match_pattern(".").matches(from_text("a"))


@pytest.mark.parametrize("text", ["*", "*.", "**", "**.", "***", "****."])
def test_stars_alone_are_everything_and_one_canonical_text(text):
    pattern = match_pattern(text)
    assert (pattern.text, pattern.everything, pattern.written) == ("*", True, text)


@pytest.mark.parametrize(
    ("text", "canonical"),
    [
        ("*.com", "*.com."), ("***.com", "**.com."), ("***.com.", "**.com."), ("WWW.X.COM", "www.x.com."),
        ("www.example.com.", "www.example.com."), ("www.**.x", "www.*.x."), ("**x", "*x."), ("x**", "x*."),
        ("a**b***c.x", "a*b*c.x."), ("**.**.x", "**.*.x."), ("**.*", "**.*."), ("*.*", "*.*."), (".", "."),
    ],
)  # fmt: skip
def test_canonical_text(text, canonical):
    assert match_pattern(text).text == canonical
    assert match_pattern(canonical).text == canonical


@given(pattern_texts())
def test_canonical_text_is_stable_and_keeps_the_meaning(text):
    canonical = match_pattern(text).text
    assert match_pattern(canonical) == match_pattern(text)
    assert expression(canonical).pattern == expression(text).pattern


def test_patterns_are_equal_by_canonical_text():
    spellings = {match_pattern(text) for text in ("cilium.io", "cilium.io.", "Cilium.io")} | {
        match_name("CILIUM.IO")
    }
    assert len(spellings) == 1
    assert match_pattern("*.x") != match_pattern("**.x")


# --- what is refused


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("[a-z]+.example.com", ["'['", "regular expressions are not supported", "'*'", "'**.'"]),
        ("^example.com$", ["'^'", "regular expressions are not supported"]),
        (r"example\.com", ["regular expressions are not supported"]),
        ("(a|b).example.com", ["'('", "regular expressions are not supported"]),
        ("https://example.com", ["is a URL", "write example.com here, and add 443 to the ports"]),
        ("https://", ["invalid URL", "the host is missing"]),
        ("https://[2001:db8::1]/", ["is an address"]),
        ("example.com:443", ["a name and a port", "write example.com here, and add 443 to the ports"]),
        ("2001:db8::1", ["is an address", "under `allow`"]),
        ("::/0", ["is an address"]),
        ("a:b:c", ["':'", "without a port"]),
        ("example.com/path", ["'/'", "without a port, path"]),
        ("a.com,b.com", ["','", "one name per entry"]),
        (" example.com", ["' '", "remove the whitespace"]),
        ("example.com\n", ["remove the whitespace"]),
        ("ex\u2028\u0378mple.com", ["invalid internationalized name"]),
        ("ex!mple.com", ["'!'", "letters, digits"]),
        ("", ["the name is empty"]),
        (".example.com", ["begins with a dot"]),
        ("a..example.com", ["empty label"]),
        ("example.com..", ["empty label"]),
        ("..", ["empty label"]),
        ("a" * (MAX_PATTERN + 1), ["256 characters", "the limit is 255"]),
        (f"{'a' * 64}.com", ["a label of 64 characters", "at most 63", "shorten"]),
        (f"*{'a' * 40}*{'a' * 24}.com", ["a label of 64 characters"]),
        (f"**.{'a' * 64}", ["a label of 64 characters"]),
        (".".join(["a" * 50] * 5), ["256 bytes", "at most 255", "shorten"]),
        ("**." + ".".join(["a" * 50] * 4 + ["a" * 48]), ["256 bytes"]),
    ],
)
def test_what_is_refused_and_why(text, parts):
    with pytest.raises(ValueError) as refused:
        match_pattern(text)
    message = str(refused.value)
    assert [part for part in parts if part not in message] == []


def test_a_plain_name_has_no_star():
    with pytest.raises(ValueError, match=r"use a pattern \(matchPattern\) for wildcards"):
        match_name("*.example.com")


def test_a_policy_cannot_say_a_name_that_it_would_read_as_something_else():
    assert is_sayable("_dmarc.example.com.")
    assert is_sayable("0x10")
    for text in ("*.com", "*", "192.0.2.1.", "a.test:443", "https://a.test", "a\\032b.test"):
        assert not is_sayable(text)


def test_the_longest_names_are_accepted():
    longest = ".".join(["a" * 63, "b" * 63, "c" * 63, "d" * 61])
    assert match_name(longest).matches(from_text(longest))
    assert match_pattern(f"*{'a' * 63}*.com").matches(from_text("a" * 63 + ".com"))
    assert match_pattern("*" * MAX_PATTERN).everything


@given(st.lists(st.integers(1, 70), min_size=1, max_size=5), st.sampled_from(["", "."]))
def test_a_name_that_a_document_may_hold_has_a_place_in_a_dns_message(lengths, final):
    text = ".".join("a" * length for length in lengths) + final
    try:
        pattern = match_name(text)
    except ValueError:
        with pytest.raises(ValueError):
            from_text(text)
    else:
        assert pattern.matches(from_text(text))


@given(st.text(max_size=30))
def test_any_text_is_a_pattern_or_a_sentence(text):
    try:
        assert isinstance(match_pattern(text), Pattern)
    except ValueError as refused:
        assert str(refused)  # noqa: PT017 - either outcome is right


# --- one label


@pytest.mark.parametrize(
    ("pieces", "label", "fit"),
    [
        ((b"www",), b"www", True), ((b"www",), b"ww", False), ((b"", b""), b"anything", True),
        ((b"a", b"a"), b"a", False), ((b"a", b"a"), b"aa", True), ((b"ab", b"bc"), b"abc", False),
        ((b"a", b"b", b"c"), b"a-b-c", True), ((b"a", b"b", b"c"), b"acb", False),
        ((b"", b"ab", b"ab", b""), b"xabab", True), ((b"", b"ab", b"ab", b""), b"xaba", False),
        ((b"a", b""), b"a!", False), ((b"a!",), b"a!", True),
    ],
)  # fmt: skip
def test_fits(pieces, label, fit):
    assert fits(pieces, label) is fit


@pytest.mark.parametrize(
    ("text", "above"),
    [("www.example.com", ["example.com.", "com.", "."]), ("**.a*.test", ["a*.test.", "test.", "."]),
     ("com", ["."]), (".", []), ("*", [])],
)  # fmt: skip
def test_the_zones_of_a_pattern_are_all_names_above_its_names(text, above):
    assert match_pattern(text).zones() == above
