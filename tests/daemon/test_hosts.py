"""Leases from /etc/hosts, on virtual time. tests/e2e/test_learn_services.py has the packets."""

import asyncio
from textwrap import dedent
from types import SimpleNamespace

import pytest
from helpers.engine.fakes import Writer
from helpers.pods.fake_cluster import background
from helpers.router.local_programs import documents

from dnsproxy.daemon import hosts
from dnsproxy.linux import hosts_file
from dnsproxy.namemanager.elements import address_of
from dnsproxy.wire.names import from_text

pytestmark = pytest.mark.virtual


async def test_a_line_stays_open_for_a_week_and_only_for_this_host(tmp_path, monkeypatch):
    async def no_changes(_since):
        yield await asyncio.Future()

    (tmp_path / "hosts").write_text("21.0.0.1 db.test\n21.0.0.2 other.test\n")
    policies = documents("host", ["db.test:443"]) + documents("ci", ["*.test:443"], addresses=["10.0.0.1"])
    monkeypatch.setattr("dnsproxy.namemanager.agenda.LOOK", 3600)
    writer = Writer(policies, repair_interval=3600, collect_interval=600)
    writer.plan.governs = lambda _: True
    monkeypatch.setattr(hosts_file, "HOSTS", tmp_path / "hosts")
    monkeypatch.setattr(hosts, "time", SimpleNamespace(monotonic=writer.clock))
    monkeypatch.setattr(hosts, "FileWatcher", lambda _: SimpleNamespace(changes=no_changes))
    names = hosts.HostsNames(writer.plan, writer.manager)
    names.follow_rules()
    async with writer.running(), background(names.run()):
        for _ in range(7 * 24):
            await asyncio.sleep(3601)
            opened = {address_of(key) for content in writer.in_kernel().values() for key in content}
            assert opened == {bytes([21, 0, 0, 1])}


async def test_under_the_users_rules_a_followed_name_gets_no_address_from_the_file(tmp_path, monkeypatch):
    (tmp_path / "hosts").write_text("21.0.0.1 home.test\n21.0.0.2 db.test\n")
    monkeypatch.setattr(hosts_file, "HOSTS", tmp_path / "hosts")
    policy = """
        clients: [host]
        mode: sets
        set: "4#inet#admit#home4"
        allow: [{name: home.test, follow: true}, db.test]
    """
    writer = Writer(dedent(policy))
    hosts.HostsNames(writer.plan, writer.manager).follow_rules()
    cache = writer.plan.places["default/host"].cache
    assert cache.addresses(from_text("db.test"))
    assert not cache.addresses(from_text("home.test"))


def test_a_blocklist_hides_neither_later_lines_nor_a_change(tmp_path, monkeypatch):
    monkeypatch.setattr(hosts_file, "HOSTS", tmp_path / "hosts")
    monkeypatch.setattr(hosts_file, "MOST_NAMES", 2)
    monkeypatch.setattr("socket.gethostname", lambda: "Pi")
    blocklist = "127.0.0.1 ads.test\n0.0.0.0 more.test\n::0\tmore.test\n0 more.test\n" * 10
    for name in "db.test", "other.test":
        hosts_file.HOSTS.write_text(f"{blocklist}127.0.1.1 pi\n21.0.0.1 {name}\n")
        assert [texts[0] for _, texts in hosts_file.cached_lines()] == ["ads.test", "ads.test", "pi", name]
