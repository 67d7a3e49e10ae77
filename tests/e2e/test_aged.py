"""Evictions, and a start that answers before the sets are read back: the daemon, NSD and the kernel."""

import signal
import sys
from contextlib import suppress

import dns.exception
import dns.message
import dns.query
import pytest
from helpers.engine.tls_hello import hello
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import LEARNED, POLICY, open_connection, site

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

FIRST, SECOND, THIRD = (f"198.51.100.{number}" for number in range(1, 4))
# Reading the sets back lasts until SIGWINCH, as if they were huge.
SLOW_REPAIR = """
import asyncio
import signal
from dnsproxy.daemon import app
from dnsproxy.namemanager.reconciler import Reconciler

may_read, read_at_once = asyncio.Event(), Reconciler.read_back

async def read_back(self, specs):
    asyncio.get_running_loop().add_signal_handler(signal.SIGWINCH, may_read.set)
    if specs := list(specs):
        await self._courier.while_answers_pass(may_read.wait())
        await read_at_once(self, specs)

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


def is_answered(place):
    with suppress(dns.exception.Timeout, OSError):
        return resolve(place, "a", timeout=0.5)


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


def test_answers_before_the_first_repair_are_open_and_stored_and_follow_a_tightened_policy(place):
    def is_stored(name):
        return any(name in file.read_bytes() for file in (place.directory / "state").glob("state.db*"))

    resolve(place, "a")
    resolve(place, "b")
    place.stop()
    # The stored state has an address that the kernel has lost.
    place.router.run("nft", f"delete element inet dnsproxy {LEARNED} {{ {FIRST} . tcp . 443 }}")
    tightened = POLICY.replace('"*.open.test:443/TCP"', '"a.open.test:443/TCP", "c.open.test:443/TCP"')
    (place.policies / "policy.yaml").write_text(tightened)
    daemon = place.router.popen(sys.executable, "-c", SLOW_REPAIR, "run", "--config", str(place.config))
    wait_for(lambda: is_answered(place), "the first answer")
    open_connection(place.client, FIRST).close()
    assert not resolve(place, "b")
    assert resolve(place, "c")
    wait_for(lambda: is_stored(b"\1c\4open\4test"), "the new name in the stored state")
    assert place.admin("GET", "/v1/status")["state"] == "starting"
    daemon.send_signal(signal.SIGWINCH)
    wait_for(lambda: place.admin("GET", "/v1/status")["state"] == "enforcing", "the first repair")
    assert place.addresses() == {FIRST, THIRD}


def test_a_checked_connection_works_before_the_first_repair(place):
    (place.policies / "policy.yaml").write_text(POLICY.replace("443/TCP", "8443/TLS"))
    place.admin("POST", "/v1/reload")
    resolve(place, "b")
    place.stop()
    place.router.popen(sys.executable, "-c", SLOW_REPAIR, "run", "--config", str(place.config))
    wait_for(lambda: is_answered(place), "the first answer")
    with place.serve(8443) as listener, open_connection(place.client, FIRST, 8443) as client:
        client.sendall(hello("a.open.test"))
        listener.settimeout(PATIENCE)
        with listener.accept()[0] as server:
            server.settimeout(PATIENCE)
            assert b"a.open.test" in server.recv(4096)
    assert place.admin("GET", "/v1/status")["state"] == "starting"
