from __future__ import annotations

import base64

import pytest
from helpers.dyndns.dyndns_world import document, faults
from helpers.dyndns.dyndns_world import document as domain

from dnsproxy.dyndns.documents import load
from dnsproxy.dyndns.domain import Missing, PasswordPlace
from dnsproxy.dyndns.models import ENDPOINT
from dnsproxy.dyndns.outcomes import Password
from dnsproxy.sources import folder
from dnsproxy.sources.folder import broken_records
from dnsproxy.wire import addresses

# The original's own sample, and a Secret as its README has it.
SAMPLE = """\
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata:
  name: www-example-de
spec:
  fqdn: "www.example.de"
  enabled: true
  interval: 5
  password:
    name: strato-dyndns-password
"""
SECRET = """\
apiVersion: v1
kind: Secret
metadata:
  name: strato-dyndns-password
type: Opaque
data:
  password: {data}
"""
HIDDEN = "hunter2-geheim"


def secret(password: str = HIDDEN) -> str:
    return SECRET.format(data=base64.b64encode(password.encode()).decode() or '""')


def one(*texts: str):
    (found,) = load([("d.yaml", "---\n".join(texts))]).domains
    return found


def test_the_originals_sample_means_what_it_meant():
    found = one(SAMPLE, secret())
    assert (found.fqdn, found.hostname, found.username) == ("www.example.de",) * 3
    assert (found.enabled, found.interval, found.mode, found.endpoint) == (True, 300.0, "Dynamic", ENDPOINT)
    assert found.password == Password(HIDDEN.encode())
    assert found.search.ipv4 is not None
    assert found.search.ipv6 is None  # the original keeps no AAAA record


def test_defaults_are_the_originals():
    found = one(domain())
    assert (found.enabled, found.interval) == (True, 300.0)


def test_a_fixed_address_is_manual_mode_and_looks_for_nothing():
    found = one(domain(ipAddress="93.184.216.34"))
    assert found.mode == "Manual"
    assert [each.address for each in found.fixed] == [addresses.from_text("93.184.216.34")]
    assert found.search.ipv4 is found.search.ipv6 is None


def test_both_families_may_come_from_two_places():
    found = one(domain(ipAddress="93.184.216.34", families="[ipv6, ipv4]", suffix='"::1:2/56"'))
    assert found.mode == "Dynamic"
    assert found.search.ipv4 is None
    assert found.search.ipv6.prefix_length == 56
    assert found.search.ipv6.suffix == addresses.from_text("::1:2")


@pytest.mark.parametrize(
    ("spec", "families"),
    [
        ({}, "4"),
        ({"families": "[ipv6]"}, "6"),
        ({"families": "[ipv6, ipv4]"}, "46"),
        ({"suffix": '"::1/64"'}, "6"),
    ],
)
def test_families(spec, families):
    search = one(domain(**spec)).search
    assert families == ("4" if search.ipv4 else "") + ("6" if search.ipv6 else "")


def test_an_international_name_is_sent_in_a_labels():
    assert one(domain(fqdn="Straße.Example.de")).hostname == "xn--strae-oqa.example.de"
    assert one(domain(fqdn="WWW.Example.DE")).hostname == "www.example.de"


def test_a_host_with_two_owners_is_an_error_in_both_places():
    found = faults(domain("a", fqdn="www.example.de"), domain("b", fqdn="WWW.example.de", enabled="false"))
    assert [fault[: fault.index(": ")] for fault in found] == ["0.yaml:5:9", "1.yaml:5:9"]
    assert all("www.example.de is used by 2 Domains" in fault for fault in found)


def test_two_objects_of_one_name_are_an_error():
    found = faults(domain("a"), domain("a", fqdn="b.example.de"))
    assert all("duplicate Domain default/a" in fault for fault in found)
    assert len(found) == 2


def test_a_secret_may_come_later_and_says_so():
    loaded = load([("d.yaml", SAMPLE)])
    (found,) = loaded.domains
    assert isinstance(found.password, Missing)
    assert str(loaded.notes[0]).startswith("d.yaml:10:5: spec.password: the Secret default/strato-dyndns")


def test_the_namespace_of_a_secret_counts_and_a_hint_tells_where_it_is():
    asks = SAMPLE + "    namespace: other\n"
    missing = one(asks, secret()).password
    assert "the Secret other/strato-dyndns-password is missing or invalid" in missing.reason
    assert "exists in the namespace default" in missing.reason
    moved = secret().replace("  name: strato", "  namespace: other\n  name: strato")
    assert one(asks, moved).password == Password(HIDDEN.encode())


@pytest.mark.parametrize(
    ("written", "octets"),
    [
        ("geheim\n", b"geheim"),
        ("geheim\r\n", b"geheim"),
        (" geheim ", b" geheim "),
        (":@/#?%+&= äß", ":@/#?%+&= äß".encode()),
    ],
)
def test_one_newline_at_the_end_goes_and_nothing_else(written, octets):
    assert one(SAMPLE, secret(written)).password.reveal() == octets


def test_string_data_wins():
    both = secret("old") + "stringData:\n  password: new\n"
    assert one(SAMPLE, both).password.reveal() == b"new"


@pytest.mark.parametrize(
    ("text", "what"),
    [
        (secret().replace("password:", "passwort:"), "has no key 'password'"),
        (secret(""), "has an empty value for the key"),
        (secret("\n"), "has an empty value for the key"),
        (SECRET.format(data=HIDDEN + "!"), "invalid base64"),
        (SECRET.format(data=HIDDEN).replace("data", "stringData") + f"  other: {{a: {HIDDEN}}}\n", "text"),
        (SECRET.format(data="12345").replace("data", "stringData"), "write it in quotes"),
        (secret().replace("v1", "v2"), "expected v1 for the kind Secret"),
    ],
)
def test_a_secret_that_cannot_be_used_is_refused_and_not_quoted(text, what):
    found = faults(SAMPLE + "---\n" + text)
    assert any(what in fault for fault in found)
    assert HIDDEN not in "".join(found)
    assert "12345" not in "".join(found)


def test_other_places_of_a_password():
    assert one(domain(password="{file: /etc/x}")).password == PasswordPlace("file", "/etc/x")
    assert one(domain(password="{env: X}")).password == PasswordPlace("env", "X")
    assert one(domain(password="{credential: x}")).password == PasswordPlace("credential", "x")


def test_other_kinds_are_passed_over_and_a_mistaken_one_is_not():
    policy = "apiVersion: dnsproxy/v1\nkind: EgressPolicy\nspec: nonsense\n"
    assert one(policy, domain(), "just text\n").fqdn == "www.example.de"
    (fault,) = faults(domain().replace("kind: Domain", "kind: Domian"))
    assert "unknown kind 'Domian'" in fault


def test_lists_are_written_out():
    items = "".join("- " + text.replace("\n", "\n  ").rstrip() + "\n" for text in (SAMPLE, secret()))
    assert one("apiVersion: v1\nkind: List\nitems:\n" + items).password == Password(HIDDEN.encode())


def test_all_faults_of_all_texts_come_at_once():
    assert len(faults(domain(interval=1), "kind: Domain\na: [", domain("b", enabled="3"))) == 3


@pytest.mark.parametrize(
    "bad",
    [
        domain("bad", fqdn="localhost"),
        domain("bad", password="{name: empty}")
        + "---\n"
        + secret("").replace("strato-dyndns-password", "empty"),
        domain("bad") + "---\n" + domain("bad", fqdn="c.example.de"),
        secret().replace("v1", "v2"),
        "kind: Domain\na: [",
    ],
)
def test_a_document_with_a_fault_is_left_out_and_the_others_count(bad):
    found = load([("bad.yaml", bad), ("d.yaml", domain())])
    assert [each.fqdn for each in found.domains] == ["www.example.de"]
    assert found.faults


def test_a_file_that_is_no_yaml_is_ours_unless_it_may_have_a_policy():
    ours, both = (
        "kind: Domain\nfile: /etc/dnsproxy/password\na: [",
        "kind: Domain\n---\nkind: EgressPolicy\na: [",
    )
    texts = [("ours.yaml", ours), ("both.yaml", both)]
    assert broken_records(texts, load(texts).broken) == {"ours.yaml"}


def test_a_secret_that_is_no_utf_8_is_reported_with_its_place(tmp_path):
    (tmp_path / "s.yaml").write_bytes(b"kind: Secret\nstringData: {a: gr\xfcn}")
    found = load(folder.named([tmp_path], "name").texts)
    assert [(each.line, each.column) for each in found.faults] == [(2, 19)]
    assert "invalid UTF-8" in str(found.faults[0])
    assert found.broken == {f"{tmp_path}/s.yaml"}


def test_a_broken_text_of_others_breaks_nothing_of_ours():
    assert len(load([("policy.yaml", "kind: EgressPolicy\na: ["), ("d.yaml", domain())]).domains) == 1


def test_nothing_that_is_loaded_shows_the_password():
    loaded = load([("d.yaml", SAMPLE + "---\n" + secret())])
    shown = repr(loaded) + str(loaded) + repr(loaded.domains[0])
    assert HIDDEN not in shown
    assert base64.b64encode(HIDDEN.encode()).decode() not in shown


def test_the_fingerprint_follows_the_spec_and_not_the_metadata():
    prints = {one(domain(**spec)).fingerprint for spec in ({}, {"interval": 6}, {"username": "x"})}
    assert len(prints) == 3
    assert one(domain()).fingerprint == one(domain("b", fqdn="www.example.de")).fingerprint
    assert one(domain(enabled="true")).fingerprint == one(domain()).fingerprint  # a default written out


@pytest.mark.parametrize("password", [r"one\ntwo", r"one\rtwo", r"one\n\ntwo"])
def test_a_line_end_inside_a_password_is_refused(password):
    secret = f'apiVersion: v1\nkind: Secret\nmetadata: {{name: s}}\nstringData: {{password: "{password}"}}'
    (error,) = faults(secret, document(password="{name: s}"))
    assert "the Secret default/s has a line break in" in error


def test_a_domain_for_each_family_is_pointed_to_families():
    first, _ = faults(document(), document("six", fqdn="www.example.de", families="[ipv6]"))
    assert "`families: [ipv4, ipv6]`" in first
