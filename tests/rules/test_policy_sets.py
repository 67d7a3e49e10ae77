"""The sets that a policy names once for all its names, and policies that only fill sets."""

from __future__ import annotations

import pytest

from dnsproxy import config
from dnsproxy.errors import DocumentError
from dnsproxy.firewall.closed import is_enforced
from dnsproxy.sources import files, folder, held_files
from dnsproxy.sources.docker import labels
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.switched_off import Unrestricted
from dnsproxy.wire import names

HOST = 'endpointSelector: {matchLabels: {"reserved:host": ""}}'
CILIUM = f"""
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {{name: c, annotations: {{dnsproxy/set: "4#inet#t#a, ip6#t#b"}}}}
spec:
  {HOST}
  egress:
  - toPorts: [{{ports: [{{port: "53"}}], rules: {{dns: [{{matchPattern: "*"}}]}}}}]
  - toFQDNs: [{{matchName: a.example}}]
"""


def native(spec, name="p"):
    return (
        f"apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {{name: {name}}}\nspec: {{{HOST}, {spec}}}\n"
    )


def loaded(*texts, **options):
    table, policy = load([("policy.yaml", "---\n".join(texts))], **options)
    return table.host, policy


def verdict(name, *texts, **options):
    host, policy = loaded(*texts, **options)
    return policy.view(host).verdict(names.from_text(name))


def sets_of(name, *texts, **options):
    return [each for grant in verdict(name, *texts, **options).grants.grants for each in grant.sets]


@pytest.mark.parametrize("mode", ["enforce", "audit"])
def test_only_allowed_names_fill_the_sets_of_their_policy(mode):
    allow = "[a.example, {name: b.example, set: [all, own]}, {name: c.example, follow: true}, 192.0.2.1]"
    text = native(f"mode: {mode}, set: all, allow: {allow}, resolve: [d.example]")
    found = [sets_of(f"{label}.example", text) for label in "abcde"]
    assert found == [["all"], ["all", "own"], ["all"], [], []]


def test_the_sets_of_a_policy_without_entries_are_known():
    host, policy = loaded(native("mode: audit, set: [ip#t#a, ip6#t#b], allow: []"))
    assert policy.sets == policy.selection(host).sets == {"4#ip#t#a", "6#ip6#t#b"}


def test_the_annotation_takes_the_names_of_tofqdns_and_not_those_of_dns_rules():
    assert sets_of("a.example", CILIUM) == ["4#inet#t#a", "6#ip6#t#b"]
    assert sets_of("b.example", CILIUM) == []


@pytest.mark.parametrize("wrong", ["", "inet#t#a", "ep.default.host.addr", "ip#t#ep.a", "ip#t"])
def test_a_wrong_set_in_the_annotation_is_an_error(wrong):
    with pytest.raises(DocumentError, match=r"dnsproxy/set.*invalid set"):
        loaded(CILIUM.replace("ip6#t#b", wrong))


@pytest.mark.parametrize("key", ["allow", "resolve", "deny"])
def test_the_keys_of_cilium_work_in_every_list(key):
    text = native(f'{key}: [{{matchName: a.example}}, {{matchPattern: "*.b.example"}}]')
    assert verdict("a.example", text).rule.path == f"spec.{key}[0]"
    assert verdict("x.b.example", text).rule.path == f"spec.{key}[1]"
    assert verdict("x.a.example", text).rule is None


@pytest.mark.parametrize(
    ("entry", "words"),
    [
        ("name: a.example, matchName: b.example", "matchName: means the same as `name`"),
        ("matchname: a.example", "did you mean 'matchName'"),
        ('matchName: "*.example"', r"allow\[0\].matchName: "),
    ],
)
def test_an_error_names_the_key_as_it_is_written(entry, words):
    with pytest.raises(DocumentError, match=words):
        loaded(native(f"allow: [{{{entry}}}]"))


@pytest.mark.parametrize("head", ["", "allow:\n", "toFQDNs:\n"])
def test_the_error_for_a_bare_list_has_a_policy_that_works(head):
    with pytest.raises(DocumentError) as caught:
        loaded(f'{head}- matchName: a.example\n- matchPattern: "*.b.example"\n- c.example:443\n')
    policy = str(caught.value).partition("write:\n")[2]
    allowed = [verdict(f"{label}.example", policy).allowed for label in ("a", "x.b", "c", "d")]
    assert allowed == [True, True, True, False]


def test_a_file_of_dnsmasq_gets_a_note(tmp_path):
    (tmp_path / "vpn.conf").write_text("# VPN\nnftset=/video.example.com/4#inet#fw4#vpn\n")
    selection = folder.named([tmp_path])
    assert "sets-recipes.md" in selection.notes[0].message
    assert not selection.missing


FILLING = native("mode: sets, set: vpn, allow: [a.example, {name: home.dyn.example, follow: true}]", "vpn")
COMPANIES = {
    "alone": "",
    "enforced": native("allow: [a.example:443]"),
    "audited": native("mode: audit, allow: []"),
    "block list": native("deny: [b.example, 192.0.2.1]"),
    "strict": native('resolve: ["*"]', 'p, annotations: {dnsproxy/dns-strict: "true"}'),
    "cilium": CILIUM,
}


@pytest.mark.parametrize("is_off", [False, True])
@pytest.mark.parametrize("enforcement", ["default", "always", "audit"])
@pytest.mark.parametrize("company", COMPANIES)
def test_a_policy_for_sets_changes_no_decision(company, enforcement, is_off):
    def decisions(text):
        table, policy = load([("policy.yaml", text)], enforcement=enforcement)
        if is_off:
            table, policy = Unrestricted(admits_strangers=False).rules(table, policy)
        host, view = table.host, policy.view(table.host)
        found = [repr(policy.connections(host)), policy.kinds(host), is_enforced(policy, host), policy.notes]
        for label in "a", "b", "home.dyn", "dyn":
            name = names.from_text(f"{label}.example")
            result = view.verdict(name)
            is_open = any(grant.opens((6, 22)) for grant in result.grants.grants)
            found.append((result.allowed, result.audited, view.is_above(name), is_open))
        return found

    other = COMPANIES[company]
    assert decisions(f"{other}---\n{FILLING}") == decisions(other)
    assert sets_of("home.dyn.example", other, FILLING, enforcement=enforcement) == ["vpn"]


def test_following_opens_no_name_that_the_endpoint_may_not_ask_for():
    cilium = CILIUM.replace('"*"', "b.example").replace("a.example", "home.dyn.example")
    assert sets_of("home.dyn.example", cilium, FILLING) == ["vpn"]


@pytest.mark.parametrize(
    ("spec", "words"),
    [
        ("allow: [a.example]", "fills no set"),
        ("set: s, allow: [a.example:443]", "without ports"),
        ("set: s, allow: [192.0.2.1]", "only names"),
        ("set: s, allow: [{name: a.example, cnames: true}]", "cnames: .* remove this key"),
        ('set: s, allow: [], resolve: ["*"]', "resolve: .* remove this key"),
        ("set: s, deny: [a.example]", "deny: .* remove this key"),
    ],
)
def test_a_policy_for_sets_refuses_keys_that_would_have_no_effect(spec, words):
    with pytest.raises(DocumentError, match=words):
        loaded(native(f"mode: sets, {spec}"))


def test_a_file_that_is_cut_off_after_its_policy_for_sets_frees_nobody(tmp_path):
    settings = config.read(f"policy: {{directory: {tmp_path}}}", "dnsproxy.yaml")
    (tmp_path / "audit.yaml").write_text(native("mode: audit, allow: []", "audit"))
    (tmp_path / "host.yaml").write_text(f"{FILLING}---\n{COMPANIES['enforced']}")
    before = files.load_documents(settings)
    (tmp_path / "host.yaml").write_text(FILLING)
    ((fault, _),) = held_files.suspicions(before, files.load_documents(settings))
    assert "no longer restricts" in fault.message


def test_follow_without_a_set_in_a_label_does_not_deny_everything():
    own = ("dnsproxy.allow", "{matchName: a.example, follow: true}"), ("dnsproxy.deny", "b.example")
    _, statement, errors = labels.policy_of(labels.PolicyLabels(own, ()))
    assert "add the key `set`" in errors[0]
    assert [rule.text for _, rule in statement.denied_names] == ["b.example"]
