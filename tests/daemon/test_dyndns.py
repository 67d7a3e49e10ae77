"""DynDNS alone: its own storage, and the process as people and systemd see it."""

from __future__ import annotations

import signal

import pytest
import yaml
from helpers.commands.program import Program
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import ask_admin

from dnsproxy.errors import DnsproxyError
from dnsproxy.state.storage import OwnStorage
from dnsproxy.state.store import Store

pytestmark = pytest.mark.network

DOMAIN = """
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: www}
spec: {fqdn: www.example.de, ipAddress: 93.184.216.34, password: {env: NO_SUCH_SECRET}}
"""


def start(tmp_path):
    """Run `dnsproxy dyndns` with one record. Return the process and its admin socket."""
    (tmp_path / "policies").mkdir()
    (tmp_path / "policies" / "domain.yaml").write_text(DOMAIN)
    settings = {"policy": {"directory": "policies"}, "state": {"directory": "state"}}
    settings |= {"admin": {"socket": "admin.sock"}}
    (tmp_path / "dnsproxy.yaml").write_text(yaml.safe_dump(settings))
    path = tmp_path / "admin.sock"
    process = Program("dyndns", "--config", tmp_path / "dnsproxy.yaml", error=tmp_path / "log")
    wait_for(lambda: '"ready"' in (tmp_path / "log").read_text(), "the start")
    wait_for(lambda: ask_admin(path, "GET", "/v1/domains")[1], "the record")  # raises if it does not listen
    return process, path


def test_a_file_that_is_removed_right_after_its_reload_does_not_stay_in_force(tmp_path):
    process, path = start(tmp_path)
    brief = tmp_path / "policies" / "brief.yaml"
    brief.write_text(DOMAIN.replace("www", "brief"))
    ask_admin(path, "POST", "/v1/reload")
    wait_for(lambda: "brief.example.de" in str(ask_admin(path, "GET", "/v1/domains")), "the new record")
    brief.unlink()
    wait_for(lambda: "brief.example.de" not in str(ask_admin(path, "GET", "/v1/domains")), "its removal")
    process.terminate()
    assert process.wait(PATIENCE) == 0


def test_it_can_be_asked_and_outlives_a_hangup(tmp_path):
    process, path = start(tmp_path)
    process.send_signal(signal.SIGHUP)
    wait_for(lambda: "documents loaded" in (tmp_path / "log").read_text(), "the documents")
    assert ask_admin(path, "POST", "/v1/reload") == (
        200,
        {"reloaded": True, "faults": [], "needs-restart": [], "notes": []},
    )
    status, ready = ask_admin(path, "GET", "/readyz")
    assert (status, ready["status"]) == (200, "ok")
    assert "NO_SUCH_SECRET is not set" in ready["notes"][0]
    process.terminate()
    assert process.wait(PATIENCE) == 0


async def test_alone_it_touches_nothing_of_the_proxys_state_but_its_own(tmp_path):
    store = Store(tmp_path)
    assert store.acquire()
    storage = OwnStorage(store)
    await storage.remember("dyndns/www.example.de", b"row")
    await storage.close()
    again = Store(tmp_path)
    assert again.acquire(), "it has let go"
    storage = OwnStorage(again)
    assert await storage.load() == {"dyndns/www.example.de": b"row"}
    await storage.close()


async def test_where_the_state_was_lost_nobody_takes_it_for_a_first_start(tmp_path):
    (tmp_path / "state.db").write_bytes(b"damaged" * 1000)
    store = Store(tmp_path)
    assert store.acquire()
    storage = OwnStorage(store)
    with pytest.raises(DnsproxyError, match="was lost"):
        await storage.load()
    await storage.remember("dyndns/www.example.de", b"row")
    assert await storage.load() == {"dyndns/www.example.de": b"row"}
    await storage.close()
