"""What IPAddressDeny= does to queries. system/test_units.py has it under real systemd."""

import pytest

from dnsproxy.linux import ip_filter, systemd

ANY = "::/0 0.0.0.0/0"


@pytest.mark.parametrize(
    ("denied", "allowed", "server", "missing"),
    [
        ("", "", "192.0.2.53", []),
        (ANY, "127.0.0.0/8 ::1/128", "192.0.2.53", []),
        (ANY, "", "192.0.2.53", []),
        (ANY, "192.0.2.53/32", "192.0.2.53", ["127.0.0.1"]),
        (ANY, "192.0.2.0/24", "127.0.0.53", ["127.0.0.1", "127.0.0.53"]),
        (ANY, "127.0.0.0/8", "127.0.0.53", []),
        (ANY, "2001:db8::/32", "2001:db8::53", ["::1"]),
        ("127.0.0.0/8", "", "192.0.2.53", ["127.0.0.1"]),
    ],
)
def test_the_lists_of_a_service_and_its_slices_count_together(monkeypatch, denied, allowed, server, missing):
    monkeypatch.setattr(systemd, "show", lambda *_: {"IPAddressDeny": ["", denied]})
    own_filter = ip_filter.of_service({"IPAddressAllow": [allowed]}, "system.slice")
    assert own_filter.missing_for_dns([server]) == missing
