"""The advice for a wrong password names its place, and what makes dnsproxy read it again."""

import pytest

from dnsproxy.dyndns.domain import Missing, PasswordPlace
from dnsproxy.dyndns.password_steps import password_steps


@pytest.mark.parametrize(
    ("source", "place", "step"),
    [
        (Missing("no such Secret"), "the record's Secret,", "dnsproxy reload"),
        (PasswordPlace("secret", "shop/dyndns"), "the Secret shop/dyndns;", "no restart"),
        (PasswordPlace("file", "/etc/password"), "in /etc/password,", "at its next check"),
        (PasswordPlace("env", "PASSWORD"), "the variable PASSWORD", "restart it"),
        (PasswordPlace("credential", "own"), "LoadCredential=own,", "systemctl restart"),
        (
            PasswordPlace("credential", "dyndns-password"),
            "/etc/dnsproxy/dyndns-password",
            "systemctl restart",
        ),
    ],
)
def test_the_steps_fit_the_source(source, place, step):
    steps = password_steps(source)
    assert place in steps
    assert step in steps
