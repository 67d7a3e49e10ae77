"""DynDNS beside the proxy: what starts it, what it survives, and what it remembers."""

from __future__ import annotations

import asyncio

import pytest
from helpers.patience import PATIENCE

from dnsproxy.cache.caches import Caches
from dnsproxy.config import read
from dnsproxy.dyndns import documents
from dnsproxy.dyndns.domain import Documents
from dnsproxy.dyndns.service import Domains, make_sync
from dnsproxy.errors import DnsproxyError
from dnsproxy.state.journal import Journal
from dnsproxy.state.keeper import Keeper
from dnsproxy.state.storage import SharedStorage
from dnsproxy.state.store import Store

DOMAIN = """
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: www}
spec: {fqdn: www.example.de, ipAddress: 93.184.216.34, enabled: false, interval: 5, password: {name: p}}
---
apiVersion: v1
kind: Secret
metadata: {name: p}
stringData: {password: hush}
"""


class FakeSync:
    """Keeps records until it is cancelled, or breaks down."""

    made: list[FakeSync]

    def __init__(self):
        self.wanted = []
        self.started = asyncio.Event()
        self.broken = asyncio.Event()
        self.made.append(self)

    def update(self, found):
        self.wanted = found.domains

    def look_again(self):
        self.looked = True

    async def run(self):
        self.started.set()
        await self.broken.wait()
        raise RuntimeError("a fault")


@pytest.fixture
def made():
    FakeSync.made = []
    return FakeSync.made


@pytest.fixture
async def kept(made):
    found = Domains(FakeSync, restart_delay=0.0)
    task = asyncio.create_task(found.run())
    yield found
    task.cancel()
    await asyncio.wait([task])


async def until(count, made):
    async with asyncio.timeout(PATIENCE):
        while len(made) < count:  # noqa: ASYNC110 - it is what is tested that makes them
            await asyncio.sleep(0)
        await made[-1].started.wait()


async def test_nothing_is_made_before_the_first_document(kept, made):
    kept.update(Documents())
    kept.look_again()
    await asyncio.sleep(0)
    assert made == []
    kept.update(Documents(("a",)))
    await until(1, made)
    assert made[0].wanted == ("a",)
    kept.update(Documents())
    assert made[0].wanted == ()


async def test_what_breaks_down_starts_again_with_the_same_records(kept, made):
    kept.update(Documents(("a", "b")))
    await until(1, made)
    made[0].broken.set()
    await until(2, made)
    assert made[1].wanted == ("a", "b")


async def test_a_pause_ends_when_it_is_over(kept, made):
    kept.update(Documents(("a",)))
    await until(1, made)
    await kept.pause()
    await asyncio.sleep(0)
    assert len(made) == 1
    kept.resume()
    await until(2, made)


async def test_the_proxys_state_stays_lost_for_the_records_though_it_was_read_before(tmp_path):
    (tmp_path / "state.db").write_bytes(b"damaged" * 1000)
    store = Store(tmp_path)
    assert store.acquire()
    keeper = Keeper(Journal(Caches(minimum_ttl=0, addresses_per_name=0, names_per_endpoint=10)), store)
    await keeper.load()  # as the proxy does at its start, which sets the file aside
    with pytest.raises(DnsproxyError, match="was lost"):
        await SharedStorage(keeper).load()
    await keeper.close()


def test_the_real_thing_is_made_of_the_settings(tmp_path):
    made = make_sync(read("dyndns: {hook_command: [/bin/true]}", "dnsproxy.yaml"), None)
    made.update(documents.load([("domain.yaml", DOMAIN)]))
    assert made.problems() == []


RECORD, SECRET = DOMAIN.replace("enabled: false", "enabled: true").split("---")
TYPO = RECORD.replace("interval", "intervall")


@pytest.mark.parametrize(
    ("edited", "names"),
    [
        ({"record": TYPO, "secret": SECRET}, ["www"]),
        ({"record": RECORD + "  ]", "secret": SECRET}, ["www"]),
        ({"record": RECORD, "secret": SECRET.replace("stringData", "strinData")}, ["www"]),
        ({"record": TYPO, "secret": SECRET, "other": RECORD.replace("name: www", "name: new")}, ["new"]),
        ({"secret": SECRET, "other": TYPO.replace("www", "other")}, []),
    ],
    ids=["typo", "no YAML", "typo in the Secret", "renamed", "deleted beside an error"],
)
def test_an_edit_with_an_error_leaves_the_last_good_version_in_force(edited, names):
    FakeSync.made = []
    domains = Domains(FakeSync)
    domains.sync = FakeSync()
    for files in ({"record": RECORD, "secret": SECRET}, edited, edited):
        domains.update(documents.load(files.items()))
    assert [domain.name for domain in domains.sync.wanted] == names
    assert all(domain.password.reveal() == b"hush" for domain in domains.sync.wanted)
