"""The values of a Domain, each as people write it. What documents amount to together: test_documents."""

from __future__ import annotations

import json

import pytest
from helpers.dyndns.dyndns_world import document as domain
from helpers.dyndns.dyndns_world import faults
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.dyndns.api_group import GROUP
from dnsproxy.dyndns.documents import load
from dnsproxy.dyndns.models import DomainSpec

HIDDEN = "hunter2-geheim"


@pytest.mark.parametrize(
    ("spec", "what"),
    [
        ({"fqdn": '"*.example.de"'}, "wildcards are not supported"),
        ({"fqdn": "localhost"}, "single label"),
        ({"fqdn": ".".join(["a" * 60] * 5)}, "at most 253"),
        ({"fqdn": "a" * 64 + ".de"}, "must be at most 63 letters"),
        ({"fqdn": "_x.example.de"}, "must be at most 63 letters"),
        ({"fqdn": "www.example.de."}, "empty label"),
        ({"fqdn": "1.2.3.4"}, "is an address"),
        ({"fqdn": '"2a01::1"'}, "must be at most 63 letters"),
        ({"fqdn": "-a.example.de"}, "must be at most 63 letters"),
        ({"fqdn": '"a b.example.de"'}, "must be at most 63 letters"),
        ({"fqdn": '"www.example.de\\n"'}, "must be at most 63 letters"),
        ({"fqdn": '"\u2026.example.de"'}, ""),
        ({"interval": 4}, "expected at least 5"),
        ({"interval": 2**31}, "at most"),
        ({"interval": '"5"'}, "write it without quotes"),
        ({"interval": "5m"}, "expected a number of minutes"),
        ({"enabled": '"yes"'}, "expected true or false"),
        ({"ipAddress": "010.1.1.1"}, "invalid IPv4 address"),
        ({"ipAddress": "10.1.1.1"}, "not public"),
        ({"ipAddress": "0.0.0.0"}, "not public"),
        ({"ipAddress": "100.64.0.1"}, "not public"),
        ({"ipAddress": "224.0.0.1"}, "not public"),
        ({"ipv6Address": '"fe80::1%eth0"'}, "invalid IPv6 address"),
        ({"ipv6Address": '"::ffff:1.2.3.4"'}, "invalid IPv6 address"),
        ({"ipv6Address": '"2001:db8::1"'}, "not public"),
        ({"families": "[]"}, "empty"),
        ({"families": "[ipv5]"}, "'ipv4' or 'ipv6'"),
        ({"families": "[ipv6]", "ipAddress": "93.184.216.34"}, "requires ipv4 in families"),
        ({"suffix": '"1::1/64"'}, "overlap the 64 bits"),
        ({"suffix": '"::100:0:0:0:1/57"'}, "overlap the 57 bits"),
        ({"suffix": '"::1"'}, "such as ::1/64"),
        ({"suffix": '"::/64"'}, "must not all be zero"),
        ({"suffix": '"::1/64"', "ipv6Address": '"2a01::1"'}, "cannot be combined with a fixed"),
        ({"password": "{}"}, "set exactly one of name"),
        ({"password": '{name: ""}'}, "empty"),
        ({"password": "{name: a, env: B}"}, "set exactly one of name"),
        ({"password": HIDDEN}, "expected a mapping"),
        ({"password": "{file: relative}"}, "not an absolute path"),
        ({"password": None}, "required"),
        ({"endpoint": "http://dyndns.strato.com/nic/update"}, "must start with https://"),
        ({"endpoint": "https://me:geheim@dyndns.strato.com/nic/update"}, "HOST/PATH without credentials"),
        ({"username": '"a:b"'}, "contain a colon"),
        ({"sources": "{ipv4: [ftp://x]}"}, "invalid source"),
        ({"sources": '{ipv4: ["https://me:geheim@ip.example"]}'}, "user name or password"),
        ({"sources": '{ipv4: ["fritzbox:me:geheim@192.168.178.1"]}'}, "user name or password"),
        ({"sources": "{ipv4: [fritzbox]}", "quorum": 2}, "a quorum of 2 needs more"),
        ({"hostname": "a.example.de"}, "'hostname': valid keys"),
        ({"refreshDays": 24}, "expected at least 25"),
        ({"ipaddress": "93.184.216.34"}, "did you mean 'ipAddress'"),
    ],
)
def test_what_could_never_work_is_refused_at_its_place(spec, what):
    (fault,) = faults(domain(**spec))
    line = fault.split(":")
    assert line[0] == "0.yaml"
    assert int(line[1]) >= 4
    assert int(line[2]) >= 1
    assert what in fault
    assert HIDDEN not in fault
    assert "geheim" not in fault


def test_ranges_that_are_allowed_are_published():
    assert faults(domain(ipAddress="10.1.1.1", allowRanges="[10.0.0.0/8]")) == []


@pytest.mark.parametrize("address", ["0.0.0.0", "127.0.0.1", "169.254.1.1", "224.0.0.1", "255.255.255.255"])
def test_no_range_allows_an_address_that_leads_nowhere(address):
    (fault,) = faults(domain(ipAddress=address, allowRanges="[0.0.0.0/0]"))
    assert "not public" in fault


odd = [
    "::1/64",
    "2a01::1",
    "https://[",
    "1.2.3.4",
    "xn--",
    "a.b",
    "\u0663.4",
    "file:/x",
    "::/\u0663",
    "10.0.0.0/8",
]
texts = st.text(max_size=12) | st.sampled_from(odd)
values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | texts,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=4,
)
KEYS = [field.alias for field in DomainSpec.model_fields.values()]


@given(st.dictionaries(st.sampled_from(KEYS), values), st.just("www") | values)
def test_no_document_raises_anything(spec, name):
    """Whatever stands in it: DNS starts, and a fault is told."""
    good = {"fqdn": "www.example.de", "password": {"env": "PASSWORD"}}
    head = {"apiVersion": f"{GROUP}/v1alpha1", "kind": "Domain", "metadata": {"name": name}}
    found = load([("d.yaml", json.dumps(head | {"spec": good | spec}))])
    assert found.domains or found.faults
