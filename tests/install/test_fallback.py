"""What is loaded after nftables.service has failed. A script stands in for nft, and keeps its input."""

import pytest

from dnsproxy.errors import DnsproxyError
from dnsproxy.install import service
from dnsproxy.install.fallback import load_user_tables

THEIRS = "table inet filter {\n\tchain input {\n\t}\n}\n"
OURS = "table inet dnsproxy {\n\tchain dnsproxy/forward {\n\t}\n}"


@pytest.fixture
def nftables_service(tmp_path, monkeypatch):
    def prepare(text, *, state="failed", option="-f", exit_code=0):
        """Return the path of the file that gets the input of nft."""
        nft, rules, loaded = tmp_path / "nft", tmp_path / "nftables.conf", tmp_path / "loaded"
        nft.write_text(f"#!/bin/sh\ncat >{loaded}\nexit {exit_code}\n")
        nft.chmod(0o755)
        rules.write_text(text)
        unit = {"ActiveState": state, "ExecStart": f"{{ path={nft} ; argv[]={nft} {option} {rules} ; }}"}
        monkeypatch.setattr(service, "show", lambda _: unit)
        return loaded

    return prepare


def test_the_users_tables_are_loaded_and_the_file_stays(nftables_service, tmp_path):
    loaded = nftables_service(THEIRS + OURS)
    assert load_user_tables().startswith("loaded ")
    assert loaded.read_text() == THEIRS
    assert (tmp_path / "nftables.conf").read_text() == THEIRS + OURS


@pytest.mark.parametrize(
    ("text", "facts"),
    [(THEIRS + OURS, {"state": "inactive"}), (THEIRS + OURS, {"option": "--check"}), (THEIRS, {})],
    ids=["no failure", "another command", "another cause"],
)
def test_nothing_is_loaded_unless_our_tables_may_be_the_cause(nftables_service, text, facts):
    loaded = nftables_service(text, **facts)
    assert "nothing was loaded" in load_user_tables()
    assert not loaded.exists()


def test_a_second_refusal_is_an_error(nftables_service):
    nftables_service(THEIRS + OURS, exit_code=1)
    with pytest.raises(DnsproxyError, match="even without dnsproxy's tables"):
        load_user_tables()
