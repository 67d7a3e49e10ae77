"""Evictions, and a start that answers before the sets are read back: the daemon, NSD and the kernel."""

import sys
from contextlib import suppress

import dns.exception
import dns.message
import dns.query
import pytest
from patience import PATIENCE, wait_for
from sites import LEARNED, open_connection, site

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

FIRST, SECOND, THIRD = (f"198.51.100.{number}" for number in range(1, 4))
# Reading the sets back never ends, as if they were huge.
ENDLESS_REPAIR = """
import asyncio
from dnsproxy.daemon import app
from dnsproxy.namemanager.reconciler import Reconciler

async def read_back(self, specs):
    if list(specs):
        await self._courier.while_answers_pass(asyncio.Event().wait())

Reconciler.read_back = read_back
app.FIRST_REPAIR = 3600

from dnsproxy.cli import main
main()
"""


@pytest.fixture
def place():
    with site() as made:
        made.nsd({"open.test": f"a 1 A {FIRST}\nb 1 A {SECOND}\nc 1 A {THIRD}"}, "192.0.2.53")
        made.write(
            defaults="0.4.0",
            firewall={"inside": ["client", "other"]},
            cache={"minimum_ttl": 1},
            zombies={"per_endpoint": 2},
        )
        made.start()
        with made.serve():
            yield made


def resolve(place, label, timeout=PATIENCE):
    query = dns.message.make_query(f"{label}.open.test", "A")
    return place.client.call(lambda: dns.query.udp(query, "10.1.0.1", timeout=timeout)).answer


def output(place, *arguments):
    done = place.dnsproxy(*arguments, "--socket", str(place.directory / "admin.sock"), check=False)
    return " ".join(done.stdout.split())


def test_status_and_why_tell_of_an_eviction(place):
    for label in "abc":
        resolve(place, label)
    place.wait_for_collected(lambda: len(place.addresses()) == 2, "an eviction")
    (evicted,) = {FIRST, SECOND, THIRD} - place.addresses()
    assert "evicted 1 old address of default/client to make room" in output(place, "status")
    assert "to make room for newer addresses" in output(place, "why", evicted, "-e", "client")
    assert output(place, "cache", "list").count("recently used") == 2


def test_an_answer_before_the_first_repair_has_its_address_in_the_kernel(place):
    def is_answered():
        with suppress(dns.exception.Timeout, OSError):
            return resolve(place, "a", timeout=0.5)

    resolve(place, "a")
    resolve(place, "b")
    place.stop()
    # The stored state has an address that the kernel has lost.
    place.router.run("nft", f"delete element inet dnsproxy {LEARNED} {{ {FIRST} . tcp . 443 }}")
    place.router.popen(sys.executable, "-c", ENDLESS_REPAIR, "run", "--config", str(place.config))
    wait_for(is_answered, "the first answer")
    open_connection(place.client, FIRST).close()
    assert "state STARTING" in output(place, "status")
