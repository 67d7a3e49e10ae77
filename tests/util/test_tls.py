"""Whom the proxy trusts as a DNS server over TLS, and what it says about the others."""

from __future__ import annotations

import ssl

import pytest

from dnsproxy.util import tls


def failed(code, text="certificate problem"):
    error = ssl.SSLCertVerificationError(1, text)
    error.verify_code, error.verify_message = code, text
    return error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (failed(62), "its certificate is not valid for the name dns.test"),
        (
            failed(18),
            "its certificate is not signed by an authority that this host trusts (see /etc/ssl/certs)",
        ),
        (failed(23, "certificate revoked"), "its certificate is not accepted: certificate revoked"),
        (ConnectionRefusedError(111, "Connection refused"), "Connection refused"),
        (ConnectionResetError(), "it has closed the connection"),
        (TimeoutError(), "it does not respond"),
    ],
)
def test_each_reason_is_said_in_words(error, expected):
    assert tls.reason(error, "dns.test") == expected


def test_a_certificate_is_demanded_and_its_name_compared():
    context = tls.context()
    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)
    assert context.minimum_version >= ssl.TLSVersion.TLSv1_2


@pytest.mark.parametrize(("code", "words"), [(9, "clock is probably behind"), (10, "clock is ahead")])
def test_a_certificate_of_another_time_names_the_clock(code, words):
    assert f"{words} (it shows 20" in tls.reason(failed(code), "dns.test")
