"""The lists of other programs are read with their own meaning, in a policy and by `exec --allow-file`."""

import json
from contextlib import nullcontext

import pytest
from helpers.policies.list_files import BELOW, DOMAIN, ONLY_NAME, errors, load, matched, warnings

from dnsproxy.errors import DocumentError
from dnsproxy.explain.check import list_notes
from dnsproxy.explain.entries import overrides
from dnsproxy.rules import list_format
from dnsproxy.rules.pattern import Pattern, match_pattern
from dnsproxy.sandbox import policy as sandbox_policy
from dnsproxy.sandbox.options import Options
from dnsproxy.sources.documents import lists, loading
from dnsproxy.sources.documents.list_reader import read_table
from dnsproxy.wire import names


def in_exec(tmp_path, text):
    (tmp_path / "list").write_text(text)
    return sandbox_policy.load(Options(["true"], allow_files=[tmp_path / "list"]))[0]


@pytest.mark.parametrize("key", ["allow", "resolve", "deny"])
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (".a.test", DOMAIN),
        (".A.Test.", DOMAIN),
        ("a.test,", ONLY_NAME),
        ("! a comment\na.test", ONLY_NAME),
        ("payload:\n  - '.A.Test'", BELOW),
        ("domain:a.test", DOMAIN),
        ("domain:a.test @ads @!cn#why", DOMAIN),
        ("domain:a.test:@ads", DOMAIN),
        ("full:a.test @ads", ONLY_NAME),
        ("a.test @cn", ONLY_NAME),
        ("+.a.test", DOMAIN),
        ("---\npayload:\n  - '+.a.test'", DOMAIN),
        ("payload:\n  - '.a.test'", BELOW),
        ("payload:\n  - DOMAIN-SUFFIX,a.test", DOMAIN),
        ("DOMAIN, a.test", ONLY_NAME),
        ("[Adblock Plus 2.0]\n! Title: none yet\n", []),
        ("127.0.0.1 localhost\nfe80::1%lo0 localhost\n0.0.0.0 0.0.0.0\nff02::1 ip6-allnodes", []),
    ],
)
def test_a_form_means_the_same_under_every_key(text, expected, key):
    assert matched(text, key) == expected
    assert warnings(text, key) == []


@pytest.mark.parametrize(
    ("line", "key", "other_key", "expected"),
    [
        ("||a.test^", "deny", "allow", DOMAIN),
        ("0.0.0.0 a.test", "deny", "allow", ONLY_NAME),
        ("127.0.0.1\tlocalhost b.test A.test#why", "deny", "resolve", ONLY_NAME),
    ],
)
def test_a_form_counts_only_where_it_does_what_its_program_does(line, key, other_key, expected):
    assert matched(line, key) == expected
    assert matched(f"other.test\n{line}", other_key) == []
    (warning,) = warnings(f"other.test\n{line}", other_key)
    assert warning.startswith("list:2:1: 1 line is skipped")
    (error,) = errors(f"{line}\n{line}", other_key)
    assert "none of its lines can be used" in error


@pytest.mark.parametrize("key", ["allow", "deny"])
@pytest.mark.parametrize(
    "line",
    [
        *(
            "||a.test^$client=laptop",
            "@@||a.test^$client=laptop",
            "a.test$dnstype=AAAA",
            "||a.test",
            "||*.a.test^",
        ),
        *(".a.test^", "/^a\\.test$/", "a.test##.banner", "||192.0.2.1^", "192.0.2.1 a.test"),
        *("DOMAIN-SUFFIX,a.test,DIRECT", "DOMAIN,a.test,REJECT", "DOMAIN-KEYWORD,a", "IP-CIDR,192.0.2.0/24"),
        *("regexp:^a\\.test$", "keyword:a", "include:other", "+.*", ".a..test", "server=/a.test/192.0.2.1"),
    ],
)
def test_a_line_that_no_entry_can_express_is_skipped_with_one_warning(line, key):
    text = f"other.test\n{line}\n\n{line}"
    assert matched(text, key) == []
    (warning,) = warnings(text, key)
    assert warning.startswith(f"list:2:1: 2 lines are skipped, first {line!r}")


def test_a_hosts_file_does_not_deny_localhost():
    table, policy = load("127.0.0.1 localhost a.test", "deny")
    assert policy.view(table.host).verdict(names.from_text("localhost")).allowed


def test_a_star_in_another_programs_line_is_not_read_as_ours():
    assert matched("other.test\nDOMAIN,*.a.test\n0.0.0.0 *.a.test", "deny") == []


def test_the_addresses_of_a_block_list_are_denied_even_if_all_other_lines_are_skipped():
    (statement,) = load("192.0.2.0/24\nkeyword:a\n2001:db8::1", "deny")[1].statements
    denied = {access.rule.text: access.rule.place for access in statement.denials}
    assert denied == {"192.0.2.0/24": "list:1", "2001:db8::1/128": "list:3"}


@pytest.mark.parametrize("line", ["a.test", "*.a.test", "**.a.test", "**.x*.a.test"])
def test_subdomains_widen_a_line_of_any_form_downwards_only(line):
    found = matched(line, "allow", subdomains=True)
    assert "y.x.a.test" in found
    assert ("a.test" in found) == (line == "a.test")


def test_a_bare_name_stays_exact_under_deny():
    assert matched("a.test", "deny") == ONLY_NAME


def test_a_port_on_a_line_cannot_open_another_protocol_than_its_entry():
    (statement,) = load("a.test:443", "allow", ports=["443/TCP"])[1].statements
    assert [set(grant.ports) for _, grant in statement.grants] == [{(6, 443)}]
    with pytest.raises(DocumentError, match="lacks this port"):
        load("a.test:443/UDP", "allow", ports=["443/TCP"])


def test_an_entry_with_ports_denies_the_addresses_of_its_list_on_those_but_takes_no_name():
    (statement,) = load("192.0.2.1", "deny", ports=["25/TCP"])[1].statements
    assert [list(access.ports) for access in statement.denials] == [[(6, 25, 25)]]
    with pytest.raises(DocumentError, match="list:1"):
        load("a.test", "deny", ports=["25/TCP"])


def test_a_line_may_open_only_quic_unless_the_policy_checks_names():
    load("a.test:443/UDP", "allow")
    with pytest.raises(DocumentError, match="would bypass"):
        load("a.test:443/UDP", "allow", annotations={"dnsproxy/check-names": "true"})


@pytest.mark.parametrize(("limit", "value"), [("MAX_LINES", 3), ("MAX_SIZE", 25)])
def test_the_limits_count_all_lists_together_and_equal_ones_once(monkeypatch, limit, value):
    monkeypatch.setattr(lists, limit, value)
    with_both_lists("a.test\nb.test", "a.test\nb.test")
    with pytest.raises(DocumentError, match="too large: all lists together"):
        with_both_lists("a.test\nb.test", "c.test\nd.test")


def test_each_line_of_a_long_list_is_read_whole_and_keeps_its_number():
    lines = [f"n{number}.test" for number in range(8_000)]
    assert list(list_format.entry_lines("\n".join(lines))) == list(enumerate(lines, 1))


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("a.test\nb.test", "# a comment\na.test\n\nb.test", True),
        ("a.test", "*.a.test", False),
        ("a.test:443", "a.test:22", False),
        ("a.test\n.b.test\nc.test", "a.test\n.b.test\n.c.test", False),
    ],
)
def test_an_edit_that_keeps_the_names_can_still_change_the_meaning_of_a_list(old, new, is_same):
    before, after = (read_table("list", text, denies=False) for text in (old, new))
    assert (before.digest == after.digest) == is_same
    assert (not before.rows_missing_in(after)) == is_same


def test_the_star_of_clash_does_not_deny_every_name():
    assert matched("payload:\n- '*'\n- other.test", "deny") == []


def test_parts_of_urls_are_skipped_below_the_header_of_an_ad_blocker():
    text = "[Adblock Plus 2.0]\n||other.test^\n.a.test\n*.a.test\n-miner/*\n&ad_type="
    assert matched(text, "deny") == []
    assert "4 lines are skipped" in warnings(text, "deny")[0]


def test_server_lines_point_to_the_setting_for_them():
    (warning,) = warnings("server=/a.test/127.0.0.1#5353\nipset=/a.test/tunnel", "sets")
    assert "upstream.routes" in warning


def test_the_advice_for_an_allowlist_of_dnsmasq_allows_its_names():
    (error,) = errors("server=/example.com/192.0.2.53\naddress=/#/", "allow")
    assert "`.example.com`" in error
    assert matched(".a.test", "allow") == DOMAIN


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("a.test", DOMAIN),
        ("0.0.0.0 a.test", DOMAIN),
        ("full:a.test", ONLY_NAME),
        ("DOMAIN,a.test", ONLY_NAME),
    ],
)
def test_subdomains_never_widen_a_name_that_its_line_calls_exact(line, expected):
    assert matched(line, "deny", subdomains=True) == expected


def test_the_words_of_geosite_are_still_names_if_a_port_follows():
    _, policy = load("domain:443\nfull:ping\ninclude:80/TCP", "allow")
    assert set(policy.selectors) == {"domain.", "full.", "include."}


@pytest.mark.parametrize(
    ("key", "subdomains", "expected"),
    [("deny", True, DOMAIN), ("deny", False, ["x.a.test"]), ("allow", True, BELOW)],
)
def test_with_subdomains_a_denied_star_is_a_domain(key, subdomains, expected):
    assert matched("*.a.test", key, subdomains=subdomains) == expected


@pytest.mark.parametrize(
    "form",
    [
        'local-zone: "{}" static',
        "{} CNAME .",
        "https://{}/ads",
        "host:{}",
        "${{{}}}",
        "(^|\\.){}$",
        "{},tracker",
    ],
)
@pytest.mark.parametrize("count", [4, 500])
def test_an_unknown_format_gets_one_message_without_advice_about_a_line(form, count):
    (error,) = errors("\n".join(form.format(f"n{number}.test") for number in range(count)))
    assert "another format" in error
    assert not any(word in error for word in ("port", "path", "whitespace", "variable", "regular"))


def test_a_few_typing_errors_in_a_long_list_get_their_own_advice():
    found = errors("\n".join([*(f"n{number}.test" for number in range(50)), *["a..test"] * 5]))
    assert [error.split(":")[1] for error in found] == ["51", "52", "53"]
    assert all("extra dot" in error for error in found)


@pytest.mark.parametrize("page", ["404: Not Found", "Too Many Requests", "||a.test^\n<html>", '{"error": 1}'])
def test_an_error_page_is_no_list(page):
    assert len(errors(page, "deny")) == 1


@pytest.mark.parametrize("page", ["404: Not Found", "404 page not found", "429: Too Many Requests"])
def test_the_plain_error_of_a_web_server_is_called_so(page):
    (error,) = errors(page)
    assert "error message of a web server" in error


@pytest.mark.parametrize("line", ["@@||a.test^$badfilter", "||a.test^$third-party", "a.test$dnstype=AAAA"])
def test_a_rule_for_a_whole_domain_is_skipped_for_its_modifier(line):
    (warning,) = warnings(f"other.test\n{line}", "allow")
    assert "a rule with a modifier" in warning


def with_both_lists(allowed, denied):
    selector = {"matchLabels": {"reserved:host": ""}}
    spec = {"endpointSelector": selector, "allow": [{"file": "allowed"}], "deny": [{"file": "denied"}]}
    document = {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "metadata": {"name": "p"}, "spec": spec}
    texts = {"allowed": allowed, "denied": denied}
    return loading.load([("p.yaml", json.dumps(document))], read_list=lambda _, path: texts[path])


@pytest.mark.parametrize(
    ("allowed", "denied", "expected"),
    [
        ("domain:a.test", "0.0.0.0 a.test", None),
        ("nftset=/a.test/b.test/tunnel", "||a.test^", None),
        ("b.test\ndomain:a.test", "||a.test^", "allowed:2:1: spec.allow[0]: this line has no effect"),
        (".a.test\nx.a.test\ny.a.test\nb.test", "||a.test^", "this line and 2 more have no effect"),
    ],
)
def test_a_list_gets_one_note_on_the_lines_that_are_wholly_denied(allowed, denied, expected):
    table, policy = with_both_lists(allowed, denied)
    found = [str(note) for note in overrides.notes(policy, table.endpoints)]
    assert len(found) == (1 if expected else 0)
    assert all(expected in note and "denied:1" in note for note in found)


def test_the_note_on_a_wide_grant_does_not_walk_a_block_list(monkeypatch):
    denied = "a.test\n" + "".join(f"n{number}.ads.test\n" for number in range(5_000))
    table, policy = with_both_lists("b.test", denied)
    compared, matches = [], Pattern.matches
    monkeypatch.setattr(Pattern, "matches", lambda self, name: compared.append(name) or matches(self, name))
    found = overrides.inside_pattern(policy, table.host, match_pattern("*.test"))
    assert [rule.text for rule in found] == ["a.test"]
    assert len(compared) < 1_000


def test_the_selectors_of_a_list_work_as_a_set():
    selectors = load("a.test\nb.test", "allow")[1].selectors
    assert selectors - {"a.test."} == selectors & {"b.test."} == {"b.test."}
    assert selectors | {"c.test."} == {"a.test.", "b.test.", "c.test."}


def notes(text, key, **entry):
    return [note.message for note in list_notes.notes(load(text, key, **entry)[1])]


@pytest.mark.parametrize(
    ("text", "key"), [("*.a.test\nb.test", "deny"), ("a.test", "deny"), ("a.test", "sets")]
)
def test_a_miss_that_nobody_would_see_gets_a_note_until_the_entry_decides(text, key):
    (note,) = notes(text, key)
    assert "`subdomains: true`" in note
    assert (
        notes(text, key, subdomains=True) == notes(text, key, subdomains=False) == notes(text, "allow") == []
    )


@pytest.mark.parametrize("key", ["allow", "deny", "sets"])
def test_an_exception_that_takes_out_less_than_it_seems_to_gets_a_note(key):
    def notes_for(*excepted, text="video.test", subdomains=True):
        return notes(text, key, subdomains=subdomains, **{"except": list(excepted)})

    for text in "video.test", "*.video.test":
        (note,) = notes_for("Video.test.", text=text)
        assert 'add "**.video.test"' in note
    (note,) = notes_for("whitelist.txt")
    assert "whitelist.txt in `except` matches nothing" in note
    assert notes_for("video.test", "**.video.test") == notes_for("video.test", subdomains=False) == []


@pytest.mark.parametrize(("text", "has_stars"), [("*.a.test", True), ("a.test", False)])
def test_the_note_is_about_the_kind_of_rows_that_the_list_has(text, has_stars):
    (note,) = list_notes.notes(load(text, "deny")[1])
    assert ("`*.NAME`" in note.message) == has_stars


@pytest.mark.parametrize(
    ("first", "second", "is_mixed"),
    [
        ("4#inet#fw4#tunnel", "4#inet#fw4#direct", True),
        ("4#inet#t#a,6#inet#t#a6", "4#inet#t#b,6#inet#t#b6", True),
        ("4#inet#fw4#tunnel", "6#inet#fw4#other", False),
        ("vpn,vpn6", "vpn", False),
        ("vpn,log", "vpn,log", False),
        ("vpn,log", "log,vpn", False),
        ("4#inet#fw4#vpn", "inet#fw4#vpn", False),
        ("inet#fw4#vlan60", "inet#fw4#vpn", True),
    ],
)
def test_a_file_that_sorts_domains_into_several_sets_is_an_error_under_allow(first, second, is_mixed):
    text = f"nftset=/a.test/{first}\nnftset=/b.test/{second}"
    assert [second.split(",")[0] in note for note in notes(text, "deny")] == [True] * is_mixed
    for key in "allow", "sets":
        with pytest.raises(DocumentError, match="several sets") if is_mixed else nullcontext():
            load(text, key)


def test_exec_reads_the_same_names_and_may_also_take_addresses_and_the_star(tmp_path):
    text = "nftset=/a.test/4#inet#fw4#tunnel\nfull:b.test\nc.test:443\nkeyword:d"
    (statement,) = (given := in_exec(tmp_path, text)).policies
    assert {pattern.text for pattern, _ in statement.grants} == set(load(text, "allow")[1].selectors)
    assert [str(note).removeprefix(f"{tmp_path}/") for note in given.errors] == warnings(text, "allow")

    (statement,) = in_exec(tmp_path, "*\n192.0.2.0/24:22").policies
    assert statement.dns_rules[0].everything is not None
    assert [access.rule.text for access in statement.opened] == ["192.0.2.0/24"]


@pytest.mark.parametrize("text", ["0.0.0.0 a.test\n0.0.0.0 b.test", "a.test:99999", "a b\n" * 20, "<html>"])
def test_exec_has_the_same_errors(tmp_path, text):
    with pytest.raises(DocumentError) as raised:
        in_exec(tmp_path, text)
    assert [str(problem).removeprefix(f"{tmp_path}/") for problem in raised.value.problems] == errors(text)
