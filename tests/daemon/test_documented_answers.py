"""What the real daemon tells scripts about its names and addresses, and how it takes a preload."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from releases.scenario import Daemon

pytestmark = pytest.mark.network


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    daemon = Daemon(tmp_path_factory.mktemp("daemon"))
    with daemon.running():
        daemon.live()
        yield daemon


def test_names_have_the_shape_of_cilium(daemon):
    assert daemon.get("/v1/names")["FQDNPolicySelectors"][0] == {
        "selectorString": "MatchName: , MatchPattern: *.old.demo.test.",
        "regexString": "^[-a-zA-Z0-9_]*[.]old[.]demo[.]test[.]$",
    }


def test_why_lists_what_holds_an_address(daemon):
    found = json.loads(daemon.command("why 192.0.2.20 -o json").stdout)
    (host,) = found["endpoints"]
    assert [lookup["fqdn"] for lookup in host["lookups"]] == found["global"] == ["cdn.demo.test."]
    assert found["shared"] == [
        {"set": "inet dnsproxy cdn4", "element": "192.0.2.20", "name": "cdn.demo.test."}
    ]
    assert daemon.get("/v1/why/192.0.2.30")["endpoints"][0]["reason"].startswith("kept: ")
    assert daemon.get("/v1/why/192.0.2.10?endpoint=tv")["endpoints"][0]["reason"].startswith("not open: ")
    assert daemon.request("GET", "/v1/why/www.demo.test")[0] == 400
    assert "unknown client" in daemon.command("why 192.0.2.10 -e 10.1.0.99 -o json").stdout


def test_the_global_cache_has_the_names_that_only_a_connection_keeps(daemon):
    names = {row["fqdn"].removesuffix(".demo.test.") for row in daemon.get("/v1/lookups?source=global")}
    assert names == {"www", "cdn", "granted", "one.old", "two.old"}
    assert {
        "dnsproxy_cache_names 3.0",
        'dnsproxy_cache_names{cache="endpoints"} 3.0',
        'dnsproxy_cache_names{cache="global"} 5.0',
        'dnsproxy_cache_ips{cache="global"} 7.0',
    } <= set(daemon.get("/metrics").splitlines())


def test_a_token_without_a_port_gets_a_note(tmp_path):
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text("0123456789abcdef")
    daemon = Daemon(tmp_path, admin={"socket": "admin.sock", "token_file": "token"})
    with daemon.running():
        assert "admin.token_file: a token needs a fixed port" in (tmp_path / "log").read_text()


def cilium_entry(name, address):
    now = datetime.now(UTC)
    times = {"lookup-time": now.isoformat(), "expiration-time": (now + timedelta(hours=1)).isoformat()}
    return {"endpoint-id": 7, "fqdn": name, "ttl": 3600, "ips": [address], **times}


def test_a_preload_opens_allowed_names_once_for_each_content(tmp_path):
    daemon = Daemon(tmp_path, state={"directory": "state", "preload": "cilium.json"})
    entries = [cilium_entry("WWW.demo.test.", "192.0.2.77"), cilium_entry("denied.demo.test.", "192.0.2.66")]
    (tmp_path / "cilium.json").write_text(json.dumps(entries))
    with daemon.running():
        assert [row["ips"] for row in daemon.get("/v1/lookups?endpoint=tv")] == [["192.0.2.77"]]
        assert "ep.default.tv.port4 '{ 192.0.2.77 . tcp . 443" in (tmp_path / "out").read_text()
        daemon.command("cache clean --force --cut-connections")
    with daemon.running():
        assert daemon.get("/v1/lookups") == []


@pytest.mark.parametrize("command", ["check", "run"])
def test_an_error_in_a_preload_names_its_entry(tmp_path, command):
    (tmp_path / "cilium.json").write_text(json.dumps([cilium_entry("www.demo.test.", "192.0.2")]))
    done = Daemon(tmp_path, state={"directory": "state", "preload": "cilium.json"}).command(command)
    assert done.returncode == 3
    assert "[0].ips[0]" in done.stderr
