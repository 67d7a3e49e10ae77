"""Renewals and warm-up reach the server that the client's lookup did: the daemon and the kernel."""

import socket
import threading
from collections import Counter
from contextlib import contextmanager, suppress

import dns.message
import dns.rrset
import pytest
from helpers.patience import wait_for
from helpers.router.sites import POLICY, Site, site
from helpers.router.unit_site import change, look_up, start, unit_site

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

UPSTREAM, OFFICE = "198.51.100.53", "198.51.100.54"
ANSWERS = {UPSTREAM: "198.51.100.1", OFFICE: "198.51.100.2"}
SETTINGS = {
    "upstream": {"servers": [UPSTREAM]},
    "cache": {"minimum_ttl": 1, "renew": True},
    "zombies": {"grace": 0},
}


@contextmanager
def counting_server(place, address):
    """Answer every name with one address. Yield the number of queries for each name."""
    asked, stop = Counter(), threading.Event()

    def serve():
        while not stop.is_set():
            with suppress(TimeoutError):
                wire, peer = sock.recvfrom(512)
                response = dns.message.make_response(dns.message.from_wire(wire))
                (question,) = response.question
                if question.rdtype.name == "A":
                    asked[question.name.to_text(omit_final_dot=True).lower()] += 1
                    response.answer = [dns.rrset.from_text(question.name, 1, "IN", "A", ANSWERS[address])]
                sock.sendto(response.to_wire(), peer)

    with place.world.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as sock:
        sock.bind((address, 53))
        sock.settimeout(0.1)
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield asked
        finally:
            stop.set()
            thread.join()


def restart_and_renew(place, *servers, start=Site.start):
    """Restart the daemon, which makes all idle names due. Wait until some servers were asked for theirs."""
    place.stop()
    before = sum(servers, Counter())
    start(place)

    def are_renewed():
        place.look()
        asked = sum(servers, Counter())
        return all(asked[name] > before[name] for name in before)

    place.wait_for_collected(are_renewed, "the renewals")


def test_a_device_is_renewed_at_its_two_servers_also_after_a_restart():
    with (
        site() as place,
        counting_server(place, UPSTREAM) as upstream,
        counting_server(place, OFFICE) as office,
    ):
        place.write(
            firewall={"inside": ["client", "other"]}, dns={"servers": [OFFICE], "strict": True}, **SETTINGS
        )
        place.start()
        assert look_up(place.client, "wiki.open.test", OFFICE) == ANSWERS[OFFICE]
        assert look_up(place.client, "www.open.test", "10.1.0.1") == ANSWERS[UPSTREAM]
        restart_and_renew(place, office, upstream)
        assert (set(upstream), set(office)) == ({"www.open.test"}, {"wiki.open.test"})
        assert place.addresses() == set(ANSWERS.values())


def test_a_public_name_follows_when_the_operator_replaces_the_default_server(monkeypatch):
    for server in ANSWERS:
        monkeypatch.setitem(ANSWERS, server, "93.184.216.1")
    with site() as place, counting_server(place, UPSTREAM), counting_server(place, OFFICE) as successor:
        place.write(firewall={"inside": ["client", "other"]}, dns={"servers": [UPSTREAM]}, **SETTINGS)
        place.start()
        assert look_up(place.client, "www.open.test", UPSTREAM) == "93.184.216.1"
        place.stop()
        place.amend(upstream={"servers": [OFFICE]}, dns={"servers": [OFFICE]})
        place.start()

        def is_renewed():
            place.look()
            return successor["www.open.test"]

        place.wait_for_collected(is_renewed, "a renewal at the new server")
        assert place.addresses() == {"93.184.216.1"}


def test_units_users_and_the_host_keep_their_server_until_the_policy_drops_it(tmp_path):
    with (
        unit_site(tmp_path, host=True, **SETTINGS) as place,
        counting_server(place, UPSTREAM) as upstream,
        counting_server(place, OFFICE) as office,
    ):
        programs = {"web": place.web, "alice": place.alice, "host": place.router}
        change(place, **{owner: {"allow": ["*.test:443", f"{OFFICE}:53"]} for owner in programs})
        for owner, program in programs.items():
            assert look_up(program, f"{owner}-wiki.test", OFFICE) == ANSWERS[OFFICE]
            assert look_up(program, f"{owner}.test") == ANSWERS[UPSTREAM]
        restart_and_renew(place, office, upstream, start=start)
        change(place, **{owner: {"allow": ["*.test:443"]} for owner in programs})
        before = office.copy()
        restart_and_renew(place, upstream, start=start)
        assert office == before
        assert set(office) == {f"{owner}-wiki.test" for owner in programs}
        assert set(upstream) == {f"{owner}.test" for owner in programs}


def test_warm_up_fills_the_set_of_an_endpoint_with_only_a_mac_address():
    with site() as place, counting_server(place, UPSTREAM):
        policy = POLICY.replace("*.open", "www.open")
        place.write(policy, firewall={"inside": ["client", "other"]}, warm_up={"interval": 60}, **SETTINGS)
        (place.policies / "endpoints.yaml").write_text(
            "apiVersion: dnsproxy/v1\nkind: Endpoint\nmetadata: {name: client, labels: {app: test}}\n"
            "spec: {macs: ['02:00:00:00:00:01']}\n"
        )
        place.start()
        wait_for(lambda: place.addresses() == {ANSWERS[UPSTREAM]}, "the address in the kernel")
