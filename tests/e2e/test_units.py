"""Units and users as endpoints: real control groups, users and packets, with and without `firewall.host`."""

from __future__ import annotations

import socket
from itertools import product
from threading import Event

import dns.message
import dns.opcode
import dns.update
import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.firewall_world import Server, again, ask, connected
from helpers.router.local_programs import LocalProgram, running
from helpers.router.unit_site import (
    ADDRESS,
    ALICE,
    JOB,
    SERVER,
    WEB,
    WEB_UNIT,
    change,
    command,
    look_up,
    udp_socket,
    unit_site,
)
from helpers.variants import exhaustive_after

from dnsproxy.linux import conntrack
from dnsproxy.rules.units import source_prefixes

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

FREE_PORT = 20_053  # below the ports that the kernel hands out, so no socket of the daemon has it

KINDS = {4: "A", 6: "AAAA"}
# The rules of `ufw default deny outgoing` with two open ports, and the widest masquerading.
STRICT_FIREWALL = """table inet strict {
    chain input {
        type filter hook input priority filter; policy drop
        iif lo accept; ct state established,related accept; meta l4proto ipv6-icmp accept
    }
    chain output {
        type filter hook output priority filter; policy drop
        oif lo accept; ct state established,related accept; meta l4proto ipv6-icmp accept
        meta l4proto { tcp, udp } th dport { 53, 443 } accept
    }
    chain postrouting { type nat hook postrouting priority srcnat; oif != lo masquerade; }
}"""


@pytest.fixture(scope="module", params=exhaustive_after(1, [False, True]), ids=["alone", "beside the host"])
def shared(request, tmp_path_factory):
    with unit_site(tmp_path_factory.mktemp("groups"), host=request.param) as made:
        made.has_host = request.param
        made.router.address("world", "fe80::1/64")  # The link's automatic address can take a second.
        yield made


@pytest.fixture
def place(shared):
    yield shared
    change(shared)


def programs(place):
    return {"web": place.web, "job": place.job, "alice": place.alice}


def leases_of_web(place):
    """Return what its lookups have opened, without the zombies that earlier tests have left."""
    return [row for row in place.admin("GET", f"/v1/lookups?endpoint={WEB}") if row["source"] == "lookup"]


@pytest.mark.parametrize("version", [4, 6])
def test_each_reaches_its_own_name_and_not_that_of_another(place, version):
    everybody = programs(place) | ({"host": place.router} if place.has_host else {})
    for owner, program in everybody.items():
        assert ask(program, ADDRESS[owner][version], port=443) == "refused", "it has not asked yet"
    for (owner, program), other in product(everybody.items(), ADDRESS):
        answer = look_up(program, f"{other}.test", kind=KINDS[version])
        assert answer == (ADDRESS[other][version] if other == owner else "NXDOMAIN")
    for (owner, program), other, kind in product(everybody.items(), ADDRESS, ("tcp", "udp")):
        expected = "world" if other == owner else "refused"
        assert ask(program, ADDRESS[other][version], kind, 443) == expected, (owner, other, kind)
    assert place.admin("GET", "/v1/status")["state"] == "enforcing"


def test_the_other_programs_are_free_or_follow_the_hosts_policy(place):
    answer, outcome = ("NXDOMAIN", "refused") if place.has_host else (ADDRESS["nobody"][4], "world")
    assert look_up(place.router, "nobody.test") == answer
    assert ask(place.router, ADDRESS["nobody"][4], port=443) == outcome


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize("mode", ["enforce", "audit"])
def test_the_proxy_knows_the_sender_whichever_server_it_asks(place, mode, tcp):
    change(place, web={"mode": mode, "deny": ["job.test"]})
    servers = [(SERVER, 53), ("2001:db8:53::53", 53), ("127.0.0.1", 337)]
    if mode == "enforce":
        servers += [("127.0.0.53", 53), ("127.0.0.1", 53), ("::1", 53), ("192.0.2.1", 53)]
    for server, port in servers:
        place.admin("DELETE", "/v1/lookups?matchpattern=web.test")
        assert look_up(place.web, "web.test", server, tcp=tcp, port=port) == ADDRESS["web"][4]
        if server != "2001:db8:53::53" or mode == "enforce":  # A server of its own choice opens nothing.
            assert leases_of_web(place), server
        if mode == "enforce":
            assert look_up(place.web, "host.test", server, tcp=tcp, port=port) == "NXDOMAIN", server


@pytest.mark.parametrize("transport", ["+notcp", "+tcp"])
def test_a_server_on_the_link_is_intercepted_too(place, transport):
    def dig(name):
        return place.alice.run("dig", "+short", "+tries=1", transport, "@fe80::53%world", name).stdout.strip()

    assert [dig("alice.test"), dig("web.test")] == [ADDRESS["alice"][4], ""]


def test_the_c_library_finds_a_name_for_a_unit(place):
    assert ADDRESS["web"][4] in place.web.run("getent", "ahostsv4", "web.test").stdout
    assert place.web.run("getent", "ahostsv4", "job.test", check=False).returncode == 2


def test_the_port_of_another_endpoints_query_lends_nothing(place):
    turns = [("web", place.web), ("job", place.job), ("alice", place.alice), ("web", place.web)]
    for (owner, program), name in product(turns, ("web", "job", "alice")):
        answer = look_up(program, f"{name}.test", source_port=FREE_PORT)
        assert answer == (ADDRESS[name][4] if name == owner else "NXDOMAIN")
    expected = "NXDOMAIN" if place.has_host else ADDRESS["job"][4]
    assert look_up(place.router, "job.test", source_port=FREE_PORT) == expected


def test_the_address_of_another_endpoint_cannot_be_borrowed(place):
    borrowed = str(source_prefixes(f"default/{WEB}")[0].network_address)
    for server, port in ("127.0.0.1", 337), ("127.0.0.53", 53):
        assert look_up(place.job, "web.test", server, port=port, source=borrowed) == "NXDOMAIN"
    with udp_socket(place.router) as thief, udp_socket(place.router) as honest:
        thief.bind((borrowed, 0))
        query = dns.message.make_query("web.test", "A").to_wire()
        place.admin("DELETE", "/v1/lookups?matchpattern=web.test")
        for sender in thief, honest:
            sender.sendto(query, ("127.0.0.1", 337))
        honest.settimeout(PATIENCE)
        honest.recv(512)
        thief.settimeout(1)  # The proxy has read its query before the one that it has just answered.
        with pytest.raises(TimeoutError):
            thief.recv(512)
        assert not leases_of_web(place)


def test_the_mark_of_the_daemon_lends_nothing(place):
    for server in SERVER, "127.0.0.53":
        with udp_socket(place.web) as marked:
            marked.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 53)
            marked.setblocking(False)
            assert look_up(place.web, "nobody.test", server, sock=marked) == "NXDOMAIN"
    with udp_socket(place.web) as marked, pytest.raises(PermissionError):  # noqa: PT012 - only the last line raises
        marked.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 53)
        marked.sendto(b"hello", (ADDRESS["nobody"][4], 443))


@pytest.mark.parametrize("tcp", [False, True])
def test_a_firewall_that_denies_by_default_and_masquerades_does_no_harm(place, tcp):
    place.router.run("nft", "-f", "-", stdin=STRICT_FIREWALL)
    try:
        for server in SERVER, "2001:db8:53::53":
            assert look_up(place.web, "web.test", server, tcp=tcp) == ADDRESS["web"][4]
            assert look_up(place.web, "job.test", server, tcp=tcp) == "NXDOMAIN"
        assert ask(place.web, ADDRESS["web"][4], port=443) == "world"
        assert ask(place.web, ADDRESS["job"][4], port=443) == "refused"
    finally:
        place.router.run("nft", "delete table inet strict")


def test_an_endpoint_without_a_policy_notices_nothing(place):
    change(place, web={"allow": None})
    before = place.admin("GET", "/v1/status")["queries"]
    assert look_up(place.web, "nobody.test") == ADDRESS["nobody"][4]
    assert place.admin("GET", "/v1/status")["queries"] == before
    assert ask(place.web, ADDRESS["nobody"][6], port=443) == "world"


def test_programs_on_this_host_and_incoming_connections_work(place):
    with Server(place.web, "unit", 8080):
        assert ask(place.world, "192.0.2.1", port=8080) == "unit"
        assert ask(place.world, "192.0.2.1", "udp", 8080) == "unit"
        assert ask(place.alice, "127.0.0.1", port=8080) == "unit"


def test_what_a_user_has_written_arrives_after_the_socket_is_closed(place):
    change(place, alice={"allow": ["alice.test:9000"]})
    address, size = look_up(place.alice, "alice.test"), 0
    with place.world.call(lambda: socket.create_server((address, 9000))) as listener:
        with connected(place.alice, address, port=9000) as upload:
            upload.setblocking(False)
            with pytest.raises(BlockingIOError):  # noqa: PT012 - until all buffers are full
                while True:
                    size += upload.send(bytes(65_536))
        with listener.accept()[0] as stream:
            stream.settimeout(PATIENCE)
            assert len(stream.makefile("rb").read()) == size


def test_the_last_packets_of_a_users_dns_stream_stay_on_this_host(place):
    counting = f"chain c {{ type filter hook input priority 0; tcp sport {FREE_PORT} counter; }}"
    place.world.run("nft", f"table inet seen {{ {counting}; }}")
    look_up(place.alice, "alice.test", tcp=True, source_port=FREE_PORT)
    wait_for(
        lambda: f":{FREE_PORT}" not in place.router.run("ss", "-Htn").stdout, "the proxy's side to close"
    )
    assert "packets 0" in place.world.run("nft", "list table inet seen").stdout


def test_audit_mode_records_and_learn_writes_the_policy(place):
    change(place, web={"allow": [], "mode": "audit"})
    assert ask(place.web, look_up(place.web, "nobody.test"), port=443) == "world"
    wait_for(lambda: "nobody.test:443" in command(place, "learn", WEB, check=False).stdout, "the proposal")


def test_audit_mode_lets_an_update_reach_a_server_nearby(place):
    change(place, web={"mode": "audit"})
    with (
        place.world.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as server,
        udp_socket(place.web) as unit,
    ):
        server.bind((ADDRESS["nobody"][4], 53))
        server.settimeout(PATIENCE)
        unit.sendto(dns.update.UpdateMessage("test").to_wire(), server.getsockname())
        assert dns.message.from_wire(server.recv(512)).opcode() == dns.opcode.UPDATE


def test_why_and_a_grant_take_the_name_of_the_unit(place):
    assert look_up(place.web, "nobody.test") == "NXDOMAIN"
    assert f"nobody.test is denied to default/{WEB}" in command(place, "why", WEB_UNIT, check=False).stdout
    command(place, "allow", "nobody.test:443", "-e", WEB_UNIT, "--for", "1m")
    assert ask(place.web, look_up(place.web, "nobody.test"), port=443) == "world"
    assert ask(place.job, ADDRESS["nobody"][4], port=443) == "refused"
    assert "127.1" not in command(place, "why", "nobody.test:443", "-e", WEB_UNIT).stdout
    for grant in place.admin("GET", "/v1/grants"):
        place.admin("DELETE", f"/v1/grants/{grant['number']}")


def test_the_list_shows_units_and_users(place):
    assert f"default/{WEB}" in command(place, "endpoints", "show", WEB_UNIT).stdout
    rows = {line.split()[0]: line for line in command(place, "endpoints", "list").stdout.splitlines()}
    assert rows[f"default/{JOB}"].endswith(f" {JOB}@.service")
    assert rows[f"default/{ALICE}"].endswith(" user 54321")


def test_only_its_own_connection_keeps_an_address_of_an_endpoint(place):
    change(place, job={"allow": ["web.test:443"]})
    for program in place.web, place.job:
        address = look_up(program, "web.test")
    place.router.run("conntrack", "--flush")
    with connected(place.web, address, port=443) as connection:
        assert again(connection) == "world"
        reading = place.router.call(lambda: read_connections(WEB, JOB))
    assert reading[WEB] == {socket.inet_aton(address)}
    assert JOB not in reading


def read_connections(*names):
    owners = {source_prefixes(f"default/{name}")[0].network_address.packed: name for name in names}
    return conntrack.read_here(lambda address: owners.get(address, "host"), Event()).live


def test_a_flow_ends_in_both_directions_with_its_rule(place):
    address = look_up(place.web, "web.test")
    look_up(place.job, "job.test")
    with (
        connected(place.web, address, "udp", 443) as flow,
        connected(place.job, ADDRESS["job"][4], "udp", 443) as other,
    ):
        assert again(flow) == again(other) == "world"
        change(place, web={"allow": []})

        def revoked():
            return place.router.run("conntrack", "-L", "--mark", "0x20000000/0x20000000").stdout

        wait_for(lambda: f"sport={flow.getsockname()[1]} " in revoked(), "the flow to be revoked")
        assert f"sport={other.getsockname()[1]} " not in revoked()
        assert [again(flow), again(other)] == ["refused", "world"]


def test_a_name_check_judges_by_the_policy_of_the_sender(place):
    change(
        place, web={"allow": ["web.test:80/HTTP"]}, alice={"allow": ["web.test:80/HTTP", "b.test:80/HTTP"]}
    )
    wait_for(lambda: place.router.run("cat", "/proc/net/netfilter/nfnetlink_queue").stdout, "the queues")

    def request(program, host):
        with connected(program, look_up(program, "web.test"), port=80) as stream:
            stream.send(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
            try:
                return stream.recv(100).decode()
            except ConnectionResetError:
                return "refused"

    with Server(place.world, "world", 80):
        assert [request(place.web, "web.test"), request(place.web, "b.test")] == ["world", "refused"]
        assert [request(place.alice, "web.test"), request(place.alice, "c.test")] == ["world", "refused"]
    rows = place.admin("GET", f"/v1/seen?endpoint={WEB}")
    assert "b.test" in str(rows)
    assert "c.test" not in str(rows)


def test_a_unit_outside_its_slice_is_named_and_not_called_restricted(place):
    def row():
        return place.admin("GET", f"/v1/endpoints/default/{JOB}")

    outside = place.job.group.parents[2] / f"other{JOB}.slice" / f"{JOB}@2.service"
    with running(LocalProgram(place.router, outside)):
        wait_for(lambda: not row()["restricted"], "the caveat")
        status = place.admin("GET", "/v1/status")
        assert status["state"] == "not enforcing"
        assert f"{JOB}@2.service running outside" in status["problem"]
        assert ask(place.job, look_up(place.job, "job.test"), port=443) == "world"
    wait_for(lambda: row()["restricted"], "the caveat to end")


def test_the_rules_are_read_back_as_they_were_written_and_nft_takes_their_text(place):
    assert place.admin("POST", "/v1/sets/resync")["problem"] is None
    assert "repairing" not in place.log.read_text()
    if not place.has_host:  # The control group of the service does not exist here.
        text = command(place, "firewall", "show").stdout
        root = place.web.group.parents[3]
        mounting = f"mount --bind {root} /sys/fs/cgroup && nft -f -"  # nft looks for the slices only there.
        place.other.run("unshare", "--mount", "sh", "-c", mounting, stdin=text)
