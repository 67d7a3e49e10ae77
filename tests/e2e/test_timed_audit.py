"""`dnsproxy audit`: for a time, what the policy lacks passes and is recorded."""

import json
import select
import socket
import time
from contextlib import contextmanager

import pytest
from helpers.engine.tls_hello import hello
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import ENDPOINTS, open_connection, site
from helpers.router.unit_site import ADDRESS, ALICE, WEB, command, look_up, udp_socket, unit_site
from releases.scenario import LAST_RELEASE, with_code_of

pytestmark = pytest.mark.kernel

# All these addresses are in the namespace `world`.
OLD, NEW, NEW6, DENIED, NAS = "198.51.100.1", "93.184.216.34", "2001:db8:1::7", "198.51.100.66", "10.9.9.9"
NAS_BY_NAT64, ROUTER = "64:ff9b::a09:909", "198.51.103.1"
POLICY = f"""
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: test}}
spec:
  endpointSelector: {{}}
  allow: ["old.test:443/TCP", "old.test:8443/TLS"]
  deny: [ads.test, {DENIED}]
"""


@pytest.fixture
def gateway():
    with site() as made:
        made.write(POLICY, firewall={"inside": ["client", "other"], "log_rate": 1000})
        (made.policies / "endpoints.yaml").write_text(ENDPOINTS.replace("app: test", "app: tv", 1))
        for address in NEW, NAS:
            made.world.address("router", f"{address}/32")
            made.router.route(f"{address}/32", "192.0.2.53")
        made.world.address("router", f"{NAS_BY_NAT64}/128")
        made.router.route(f"{NAS_BY_NAT64}/128", "2001:db8:53::53")
        made.router.address("world", f"{ROUTER}/32")
        made.nsd({"test": f"old A {OLD}\ntwin A {OLD}\nnas A {NAS}\n* A {NEW}"})
        with made.serve():
            made.start()
            made.await_refusal_log()
            yield made


def connects(machine, address, port=443):
    try:
        open_connection(machine, address, port).close()
    except OSError:
        return False
    return True


def await_record(place, address, verdict, endpoint="client"):
    def is_there():
        rows = place.admin("GET", f"/v1/seen?endpoint={endpoint}")
        return any((row.get("address"), row["verdict"]) == (address, verdict) for row in rows)

    wait_for(is_there, f"{address} as {verdict}")


@contextmanager
def conversation(gateway, address, port):
    """Yield a function that tells whether some data reaches the server, always on the same connection."""
    with gateway.serve(port) as listener, open_connection(gateway.client, address, port) as client:
        listener.settimeout(PATIENCE)
        server, _ = listener.accept()

        def arrives(data=b"more"):
            try:
                client.sendall(data)
                if client in select.select([client, server], [], [], PATIENCE)[0]:
                    return False  # It was reset.
                server.recv(65_536)
                server.sendall(b"ok")
                return client.recv(2) == b"ok"
            except ConnectionResetError:  # The daemon can also reset it between two calls.
                return False

        with server:
            yield arrives


def test_it_opens_public_addresses_for_one_endpoint_and_nothing_else(gateway):
    client = gateway.client
    assert look_up(client, "new.test") != NEW
    command(gateway, "audit", "client")
    (gateway.policies / "policy.yaml").write_text(POLICY + "  resolve: [more.test]\n")
    gateway.admin("POST", "/v1/reload")
    assert look_up(client, "new.test") == NEW
    assert NEW not in (look_up(client, "ads.test"), look_up(gateway.other, "new.test"))
    assert not connects(gateway.other, NEW)
    with gateway.router.call(lambda: socket.create_server((ROUTER, 443))):
        for address in NEW, NEW6, DENIED, NAS, NAS_BY_NAT64, ROUTER:
            passes = address in (NEW, NEW6)
            assert connects(client, address) == passes, address
            await_record(gateway, address, "audited" if passes else "denied")
            assert gateway.admin("GET", f"/v1/why?endpoint=client&target=[{address}]:443")["fine"] == passes
    for name, passes in (
        ("new.test", True),
        ("unasked.test", True),
        ("ads.test", False),
        ("old.test:80", True),
    ):
        answer = gateway.admin("GET", f"/v1/why?endpoint=client&target={name}")["answer"]
        assert ("closed" not in answer and "denied" not in answer) == passes, answer
    assert gateway.admin("POST", "/v1/sets/resync")["problem"] is None
    status = command(gateway, "status").stdout
    assert "AUDITING" in status
    assert "default/client (by root) ends" in status
    assert "(audit)" in command(gateway, "grants", "list").stdout
    command(gateway, "grants", "revoke", "1")
    assert not connects(client, NEW)
    assert "ENFORCING" in command(gateway, "status").stdout
    gateway.stop()
    events = map(json.loads, (gateway.directory / "events.jsonl").read_text().splitlines())
    assert [event["change"] for event in events if event["type"] == "audit"] == ["started", "revoked"]
    assert [each["by"] for each in gateway.events_of_log() if each["event"] == "audit"] == ["root"] * 2


def test_why_says_that_the_address_of_a_denied_name_passes(gateway):
    assert look_up(gateway.client, "old.test") == OLD
    (gateway.policies / "policy.yaml").write_text(POLICY.replace("ads.test", "old.test"))
    gateway.admin("POST", "/v1/reload")

    def is_fine(target):
        return gateway.admin("GET", f"/v1/why?endpoint=client&target={target}")["fine"]

    assert (connects(gateway.client, OLD), is_fine(f"{OLD}:443")) == (False, False)
    command(gateway, "audit", "client")
    assert (connects(gateway.client, OLD), is_fine(f"{OLD}:443")) == (True, True)
    assert not is_fine("old.test:443")


def test_learn_adds_what_was_missing_even_after_later_refusals_and_a_restart(gateway):
    client = gateway.client
    look_up(client, "before.test")
    command(gateway, "audit", "client")
    assert "dnsproxy grants revoke 1" in command(gateway, "learn", "client").stdout
    assert connects(client, look_up(client, "new.test"))
    assert not connects(client, DENIED)
    assert not connects(client, look_up(client, "nas.test"))
    await_record(gateway, NAS, "denied")
    command(gateway, "grants", "revoke", "1")
    assert NEW not in (look_up(client, "new.test"), look_up(client, "after.test"))
    assert not connects(client, NEW)
    await_record(gateway, NEW, "denied")
    gateway.stop()
    gateway.log = gateway.directory / "second.log"
    gateway.start()
    shown = command(gateway, "learn", "client", "--apply").stdout
    assert f"the new entries open them: {NAS}\n" in shown
    for name in "old.test", "new.test", "nas.test":
        assert connects(client, look_up(client, name))
    assert NEW not in (look_up(client, "before.test"), look_up(client, "after.test"))
    assert not connects(client, DENIED)


def test_it_outlasts_a_crash_and_ends_on_time_without_a_daemon(gateway):
    client = gateway.client
    assert look_up(client, "old.test") == OLD
    command(gateway, "audit", "client")
    gateway.kill()
    gateway.router.run("nft", "delete", "table", "inet", "dnsproxy")
    gateway.log = gateway.directory / "second.log"
    gateway.start()
    assert connects(client, look_up(client, "new.test"))
    assert connects(client, look_up(client, "old.test"))
    began = time.monotonic()
    gateway.admin("POST", "/v1/audits?endpoint=client&seconds=8")  # It replaces the first one.
    gateway.kill()
    with conversation(gateway, NEW, 80) as arrives:
        wait_for(lambda: not arrives(), "the end of the audit")
    assert time.monotonic() - began > 6.9
    assert (connects(client, NEW), connects(client, OLD)) == (False, True)


@pytest.mark.parametrize("first", [hello("twin.test"), b"no TLS at all\n"], ids=["other name", "no name"])
def test_a_name_check_only_records_until_the_end(gateway, first):
    assert look_up(gateway.client, "old.test") == OLD
    command(gateway, "audit", "client")
    with conversation(gateway, OLD, 8443) as arrives:
        assert not arrives(hello("ads.test"))
    await_record(gateway, OLD, "denied")
    with conversation(gateway, OLD, 8443) as arrives:
        assert arrives(first)
        await_record(gateway, OLD, "audited")
        assert arrives()
        command(gateway, "grants", "revoke", "1")
        wait_for(lambda: not arrives(), "the reset")


@contextmanager
def udp_stream(gateway, address):
    """Yield a function that tells whether a packet of the server reaches the client, which stays silent."""
    with udp_socket(gateway.world) as server, udp_socket(gateway.client) as client:
        server.bind((address, 5004))
        server.settimeout(PATIENCE)
        client.sendto(b"play", (address, 5004))
        _, viewer = server.recvfrom(10)

        def arrives():
            server.sendto(b"frame", viewer)
            return bool(select.select([client], [], [], 1)[0] and client.recv(10))

        yield arrives


def test_a_udp_stream_lasts_until_it_is_denied_or_the_audit_ends(gateway):
    command(gateway, "audit", "client")
    with udp_stream(gateway, NEW) as arrives, udp_stream(gateway, OLD) as denied_arrives:
        (gateway.policies / "policy.yaml").write_text(POLICY.replace(DENIED, OLD))
        gateway.admin("POST", "/v1/reload")
        wait_for(lambda: not denied_arrives(), "the end of the denied stream")
        assert arrives()
        command(gateway, "audit", "client", "--for", "1s")
        wait_for(lambda: not arrives(), "the end of the stream")
    assert gateway.admin("GET", "/v1/grants") == []


def test_the_last_release_keeps_the_audit_and_the_grants(gateway, tmp_path):
    command(gateway, "allow", "twin.test:443", "-e", "client")
    command(gateway, "audit", "client")
    grants = gateway.admin("GET", "/v1/grants")
    gateway.stop()
    gateway.log = gateway.directory / "release.log"
    gateway.start(patch=with_code_of(LAST_RELEASE, tmp_path))
    kept = gateway.admin("GET", "/v1/grants")
    assert [(row["number"], row["name"]) for row in kept] == [(row["number"], row["name"]) for row in grants]
    assert len(kept) == 2
    assert connects(gateway.client, look_up(gateway.client, "new.test"))


def test_an_audit_that_cannot_work_is_refused():
    with site() as made:
        made.write()
        made.start()
        for words, code, message in (
            (["client"], 1, "needs the firewall of dnsproxy: set `firewall.inside`, and restart"),
            (["host"], 1, "no policy restricts"),
            (["nobody"], 2, "unknown endpoint"),
            (["client", "--for", "25h"], 2, "at most 24h"),
        ):
            done = command(made, "audit", *words, check=False)
            assert (done.returncode, message in done.stderr) == (code, True), done.stderr
        assert made.admin("GET", "/v1/grants") == []


def test_a_unit_a_user_and_the_host(tmp_path):
    address = ADDRESS["nobody"][4]
    with unit_site(tmp_path, host=True) as place:
        place.await_refusal_log()
        programs = {"host": place.router, WEB: place.web, ALICE: place.alice}
        for number, (name, program) in enumerate(programs.items(), 1):
            assert not connects(program, address)
            command(place, "audit", name)
            assert connects(program, look_up(program, "nobody.test"))
            assert not connects(place.job, address)
            await_record(place, address, "audited", name)
            command(place, "learn", name, "--apply")
            command(place, "grants", "revoke", str(number))
            assert connects(program, look_up(program, "nobody.test"))
            assert not connects(program, ADDRESS["job"][4])


@pytest.mark.parametrize("labels", [", labels: {app: test}", ""], ids=["equal labels", "no labels"])
def test_learn_adds_only_what_this_endpoint_needed_in_the_timed_audit(gateway, labels):
    (gateway.policies / "endpoints.yaml").write_text(ENDPOINTS.replace(", labels: {app: test}", labels))
    (gateway.policies / "policy.yaml").write_text(POLICY + "  mode: audit\n")
    gateway.admin("POST", "/v1/reload")
    assert look_up(gateway.client, "unwanted.test") == NEW  # The operator then leaves it out of the policy.
    (gateway.policies / "policy.yaml").write_text(POLICY)
    gateway.admin("POST", "/v1/reload")
    command(gateway, "audit", "client")
    assert "unwanted.test: seen only outside of the timed audit" in command(gateway, "learn", "client").stdout
    # As with a CDN, an allowed name has opened the address, so the firewall does not report this connection.
    assert look_up(gateway.client, "old.test") == OLD
    assert connects(gateway.client, look_up(gateway.client, "twin.test"))
    command(gateway, "grants", "revoke", "1")
    assert '\n+  - "twin.test:443/TCP"' in command(gateway, "learn", "client", "--apply").stdout
    assert connects(gateway.client, look_up(gateway.client, "twin.test"))
    assert look_up(gateway.other, "twin.test") != OLD
    assert look_up(gateway.client, "unwanted.test") != NEW
