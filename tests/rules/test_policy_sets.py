"""The sets that a policy names once for all its names."""

from __future__ import annotations

import pytest

from dnsproxy.errors import DocumentError
from dnsproxy.rules.loading import load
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
