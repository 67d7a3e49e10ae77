"""A client that resolves once keeps its address while the name has it: the daemon, NSD and the kernel."""

import dns.message
import dns.query
import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import POLICY, open_connection, site

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

KEPT, LOST, NEW, GRANTED = (f"198.51.100.{number}" for number in range(1, 5))
UPSTREAM, OFFICE = "192.0.2.53", "198.51.100.53"


def zones(moving=LOST, kept=KEPT):
    return {"open.test": f"kept 1 A {kept}\nmoving 1 A {moving}", "other.test": f"www 1 A {GRANTED}"}


@pytest.fixture
def place():
    with site() as made:
        made.names = made.nsd(zones(), UPSTREAM)
        made.write(
            firewall={"inside": ["client", "other"]},
            dns={"servers": [OFFICE]},
            cache={"minimum_ttl": 1},
            zombies={"grace": 0},
        )
        made.start()
        with made.serve():
            yield made


def resolve(place, name, server="10.1.0.1"):
    query = dns.message.make_query(name, "A")
    place.client.call(lambda: dns.query.udp(query, server, timeout=PATIENCE))


def command(place, *arguments, **options):
    return place.dnsproxy(*arguments, "--socket", str(place.directory / "admin.sock"), **options)


def connects(place, address):
    try:
        open_connection(place.client, address, timeout=2).close()
    except OSError:
        return False
    return True


def move(place):
    place.names.terminate()
    place.names.wait(PATIENCE)
    place.names = place.nsd(zones(moving=NEW), UPSTREAM)


def await_closed(place, address):
    """Hurry the passes and collections until an address has left the sets."""

    def is_closed():
        place.look()
        return address not in place.addresses()

    place.wait_for_collected(is_closed, f"{address} to close")


@pytest.mark.parametrize("restart", [False, True])
def test_only_the_address_that_its_name_has_lost_closes(place, restart):
    resolve(place, "kept.open.test")
    resolve(place, "moving.open.test")
    if restart:
        place.stop()
        place.router.run("nft", "flush", "ruleset")  # as a reboot does
        place.start()
    assert place.addresses() == {KEPT, LOST}
    move(place)
    await_closed(place, LOST)
    why = command(place, "why", KEPT, "-e", "client", check=False).stdout
    assert "if its name still has it" in why
    assert [connects(place, address) for address in (KEPT, LOST, NEW)] == [True, False, False]


def test_the_server_that_the_client_asked_decides_after_a_restart(place):
    place.nsd(zones(moving=GRANTED, kept=NEW), OFFICE)
    resolve(place, "kept.open.test", OFFICE)
    assert place.addresses() == {NEW}
    wait_for(lambda: b"198.51.100.53" in stored(place), "the server to be stored")
    place.stop()
    place.start()
    resolve(place, "moving.open.test")
    move(place)
    await_closed(place, LOST)
    assert connects(place, NEW)


def stored(place):
    return b"".join(file.read_bytes() for file in (place.directory / "state").glob("state.db*"))


@pytest.mark.parametrize("ending", ["cache clean", "a removed entry", "deny"])
def test_a_renewed_address_can_be_ended(place, ending):
    resolve(place, "kept.open.test")
    resolve(place, "moving.open.test")
    move(place)
    await_closed(place, LOST)
    if ending == "cache clean":
        command(place, "cache", "clean", "--force", "-p", "kept.open.test")
    else:
        changed = (
            POLICY + "  deny: [kept.open.test]" if ending == "deny" else POLICY.replace("*.open", "a.open")
        )
        (place.policies / "policy.yaml").write_text(changed)
        command(place, "reload")
    assert not connects(place, KEPT)
