"""An entry means the same in a policy, an option, an allow-list and a grant."""

import json
import os
from pathlib import Path

import pytest
from pydantic import ValidationError

from dnsproxy.admin.parameters import OfGrant
from dnsproxy.errors import DocumentError
from dnsproxy.rules.entries import split_entry
from dnsproxy.sandbox import policy as sandbox_policy
from dnsproxy.sandbox.options import Options
from dnsproxy.sources.documents.loading import load


def granted(statements):
    ((pattern, grant),) = statements[0].grants
    (port,) = {port for _, port in grant.ports} if grant.ports else {None}
    return pattern.text, port


def of_exec(**options):
    return granted(sandbox_policy.load(Options(["true"], **options))[0].policies)


def in_policy(entry):
    head = "apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {name: a}\n"
    _, policy = load([("f", f"{head}spec: {{endpointSelector: {{}}, allow: [{json.dumps(entry)}]}}")])
    return granted(policy.statements)


def in_option(entry):
    return of_exec(allow=[entry])


def in_piped_list(text, encoding="utf-8"):
    reader, writer = os.pipe()
    os.write(writer, text.encode(encoding))
    os.close(writer)
    with os.fdopen(reader):
        return of_exec(allow_files=[Path(f"/dev/fd/{reader}")])


def in_grant(entry):
    grant = OfGrant.model_validate({"name": entry, "seconds": 1})
    return grant.name.text, grant.port


everywhere = pytest.mark.parametrize("read", [in_policy, in_option, in_piped_list, in_grant])


@everywhere
@pytest.mark.parametrize(
    ("entry", "name", "port"),
    [
        ("straße.example", "xn--strae-oqa.example.", None),
        ("**.BÜCHER.example:443", "**.xn--bcher-kva.example.", 443),
        ("https://api.example.com:8443", "api.example.com.", 8443),
        ("HTTP://*.example.com/", "*.example.com.", 80),
        ("postgres://db.example:5432", "db.example.", 5432),
        ("example.com:22  ", "example.com.", 22),
        ("163.com", "163.com.", None),
        ("*.168.192.in-addr.arpa", "*.168.192.in-addr.arpa.", None),
    ],
)
def test_what_has_one_meaning_is_read(read, entry, name, port):
    assert read(entry) == (name, port)


@everywhere
@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ("192.168.1.*", "invalid address '192.168.1.*': write 192.168.1.0/24"),
        ("10.1.*.*:22", "write 10.1.0.0/16:22"),
        ("192.168.1.300", "invalid address"),
        ("10.0.0.0/33", "invalid address"),
        ("10.0.0.4-10.0.0.9", "write 10.0.0.4/30, 10.0.0.8/31"),
        ("10.0.0.4-5:80", "write 10.0.0.4/31:80"),
        ("fd00::*", "invalid entry 'fd00::*': expected an address"),
        (".example.com", '"**.example.com" for all names below the domain, and "example.com"'),
        (".a.test:443", '"**.a.test:443" for all names below the domain, and "a.test:443"'),
        ("login.${SITE}", "a variable was not replaced"),
        ("a.test:$PORT", "a variable was not replaced"),
        ("{{ .Values.host }}:443", "was not rendered"),
        ("https://github.com/org", "has a path"),
        ("github.com/org", "has a path"),
        ("redis://a.test", "write a.test:PORT"),
        ("\uff0a.example.com", "looks like '*' but is not"),
        ("\u2603.example", "IDNA 2008"),
    ],
)
def test_all_else_is_refused_with_its_cause(read, entry, message):
    if read is in_piped_list and entry.startswith("."):  # A list has Squid's meaning of the dot.
        return
    with pytest.raises((DocumentError, ValidationError)) as raised:
        read(entry)
    assert message in str(raised.value)


def test_a_url_keeps_its_address_and_protocol():
    assert split_entry("udp://[fd00::1]:514") == ("fd00::1", "514/udp", True)


@pytest.mark.parametrize("url", ["https://me:s3cret@a.test", "https://a.test/s3cret", "http://a.test?s3cret"])
def test_a_secret_in_a_url_is_not_repeated(url):
    with pytest.raises(DocumentError) as raised:
        in_option(url)
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "latin-1"])
@pytest.mark.parametrize("line", ["a.test:22", "  - 'a.test:22' # git", '"a.test:22",'])
def test_a_list_as_it_is_pasted_and_saved(line, encoding):
    assert in_piped_list(f"# café\r\n\r\n{line}  \r\n \r\n", encoding) == ("a.test.", 22)
