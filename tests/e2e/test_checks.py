"""Of two sites on one address, only the allowed one loads: real nginx, real clients, the whole program."""

from __future__ import annotations

import json
import re
import socket
import ssl
from contextlib import closing, suppress
from copy import copy
from pathlib import Path

import pytest
from helpers import needs
from helpers.engine.tls_hello import server_hello
from helpers.guides.sections import section
from helpers.patience import PATIENCE, wait_for
from helpers.router.checked_site import (
    ALLOWED,
    CLIENT,
    LOST,
    SERVICE,
    await_queues,
    connect,
    dig,
    documents,
    enforce,
    goes_on,
    look_up,
    metric,
    queues,
    reported,
    restart,
    secure,
    send,
)
from helpers.router.checked_site import changing as changing  # noqa: PLC0414 - a fixture
from helpers.router.checked_site import fresh as fresh  # noqa: PLC0414 - a fixture
from helpers.router.checked_site import place as place  # noqa: PLC0414 - a fixture
from helpers.router.firewall_world import without_owner
from helpers.router.sites import ENDPOINTS
from helpers.router.two_sites import (
    BAD,
    GOOD,
    LARGE,
    RETRYING,
    SERVER,
    SERVER6,
    answers,
    context,
    curl,
    hello,
    in_records,
    raw_connection,
    request,
    send_segments,
)

from dnsproxy.linux import version
from dnsproxy.linux.nfqueue import Queues
from dnsproxy.observe.checks import CHECKS
from dnsproxy.sandbox.stream import reset_on_close

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]


# --- Ordinary clients ---


@pytest.mark.parametrize(
    ("who", "address", "scheme"),
    [
        *(("client", address, "https") for address in (SERVER, SERVER6, RETRYING, SERVICE)),
        *(("router", address, "https") for address in (SERVER, SERVER6, SERVICE)),
        *(("other", address, "https") for address in (SERVER, SERVICE)),
        ("client", SERVER, "http"),
        ("client", SERVER6, "http"),
        ("router", SERVER, "http"),
    ],
)
def test_curl_loads_the_allowed_site_and_the_other_is_refused_and_named(place, who, address, scheme):
    if who == "router" and (reason := version.too_old("host")):
        pytest.skip(reason)
    namespace, endpoint = getattr(place, who), f"default/{who.replace('router', 'host')}"
    options = ("--curves", "X25519:P-521") if address == RETRYING else ()
    assert curl(namespace, GOOD, address, *options, scheme=scheme)
    with reported(place, endpoint=endpoint, address=address, server_name=f"{BAD}.", verdict="denied"):
        assert not curl(namespace, BAD, address, *options, scheme=scheme)


def test_the_guide_to_tightening_a_policy(fresh):
    guide = section("policy.md", "The long form") + section("policy.md", "Tighten a policy")
    guide = guide.replace("example.com", "open.test").replace("app: build", "app: test")
    # Each block begins with an Endpoint, and the test's client has one already.
    loose, tight = re.findall(r"```yaml\n.*?\n---\n(.*?)```", guide, re.DOTALL)
    policy = fresh.policies / "policy.yaml"
    policy.write_text(loose)
    fresh.start()
    dig(fresh.client, GOOD)
    assert curl(fresh.client, BAD, SERVER)

    policy.write_text(tight)
    fresh.admin("POST", "/v1/reload")
    await_queues(fresh)
    assert curl(fresh.client, GOOD, SERVER)
    assert not curl(fresh.client, BAD, SERVER)
    fresh.assert_ends_well("policy.md")


def test_chromium_loads_only_the_allowed_site(place, tmp_path):
    """Its hello has a post-quantum key and a dummy ECH extension."""
    needs.programs("chromium")

    def page(name):
        options = "--headless --no-sandbox --disable-gpu --disable-background-networking --no-proxy-server"
        rules = f"--host-resolver-rules=MAP *.open.test {SERVER}, MAP * ~NOTFOUND"
        words = *options.split(), "--ignore-certificate-errors", f"--user-data-dir={tmp_path / name}", rules
        return place.client.run(
            "chromium", *words, "--dump-dom", f"https://{name}/", check=False, timeout=140
        )

    assert f"site {GOOD}" in page(GOOD).stdout
    with reported(place, server_name=f"{BAD}."):
        assert f"site {BAD}" not in page(BAD).stdout


def test_openssl_resumes_a_session_with_early_data(place, tmp_path):
    get, session = tmp_path / "get", tmp_path / "session"
    get.write_bytes(request(GOOD))
    closing_request = f"GET / HTTP/1.0\r\nHost: {GOOD}\r\n\r\n"
    client = "openssl", "s_client", "-connect", f"{SERVER}:443", "-ign_eof", "-servername", GOOD
    place.client.run(*client, "-sess_out", str(session), stdin=closing_request, check=False, timeout=PATIENCE)
    resumed = "-sess_in", str(session), "-early_data", str(get)
    said = place.client.run(*client, *resumed, stdin=closing_request, check=False, timeout=PATIENCE).stdout
    assert "Early data was accepted" in said
    assert said.count(f"site {GOOD}") == 2


def test_udp_stays_closed_so_that_quic_falls_back(place):
    sock = place.client.call(lambda: socket.socket(type=socket.SOCK_DGRAM))
    with sock, reported(place, protocol="udp", port=443, verdict="denied"):
        sock.sendto(b"QUIC", (SERVER, 443))


@pytest.mark.parametrize("chunked", [False, True])
def test_an_upload_arrives_whole_and_the_request_behind_it_is_judged(place, tmp_path, chunked):
    content = request(BAD) * 100_000
    (tmp_path / "upload").write_bytes(content)
    options = (
        "-H",
        "Transfer-Encoding: chunked" if chunked else "X-Nothing: 1",
        "-T",
        str(tmp_path / "upload"),
    )
    common = "-sS", "--noproxy", "*", "--connect-to", f"::{SERVER}:"
    upload = *common, *options, f"http://{GOOD}/uploads/{chunked}"
    for name in GOOD, BAD:
        second = "--next", *common, "-H", f"Host: {name}", "-w", "%{num_connects}", f"http://{GOOD}/"
        done = place.client.run("curl", *upload, *second, check=False, timeout=PATIENCE)
        assert (place.directory / "nginx/uploads" / str(chunked)).read_bytes() == content
        assert (f"site {name}\n0" in done.stdout) == (name == GOOD), done.stderr


def test_a_websocket_is_not_read_after_the_server_has_accepted_it(place):
    upgrade = f"GET / HTTP/1.1\r\nHost: {GOOD}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n".encode()
    with place.serve(8080) as listener, connect(place, port=8080) as sock:
        listener.settimeout(PATIENCE)
        with listener.accept()[0] as server:
            server.settimeout(PATIENCE)
            sock.sendall(upgrade)
            assert answers(server, "websocket\r\n\r\n")
            server.sendall(b"HTTP/1.1 101 Switching Protocols\r\n\r\n")
            assert answers(sock, "Protocols")
            sock.sendall(b"\x81\x85\0\0\0\0frame")
            assert answers(server, "frame")


@pytest.mark.parametrize("scheme", ["https", "http"])
def test_a_download_stays_in_the_kernel(place, scheme):
    before = int(queues(place)[5300][7])  # the number of the last packet
    words = "-sk", "--noproxy", "*", "--http1.1", "--connect-to", f"::{SERVER}:", "-o", "/dev/null"
    done = place.client.run(
        "curl", *words, "-w", "%{size_download}", f"{scheme}://{GOOD}/large", timeout=PATIENCE
    )
    assert int(done.stdout) == LARGE
    assert int(queues(place)[5300][7]) - before < LARGE // 65536 // 4  # no packet is larger than 64 KB


# --- Clients that try to get around it ---


def fast_open(place, name, address=SERVER):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    for each in GOOD, name:  # the first one fetches the cookie
        answered = False
        with place.client.call(lambda: socket.socket(family)) as sock, suppress(ConnectionResetError):
            sock.sendto(hello(each), socket.MSG_FASTOPEN, (address, 443))
            sock.settimeout(PATIENCE)
            answered = answers(sock, each)
    return answered


def second_hello(place, name):
    """nginx takes the name of the second hello. Any answer to it counts."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context().wrap_bio(incoming, outgoing, server_hostname=GOOD)

    def next_hello():
        with suppress(ssl.SSLWantReadError):
            client.do_handshake()
        return outgoing.read()

    with connect(place, RETRYING) as sock, suppress(ConnectionResetError):
        sock.sendall(next_hello())
        while GOOD.encode() not in (second := next_hello()):
            assert incoming.write(sock.recv(65536))
        sock.sendall(second.replace(GOOD.encode(), name.encode()))
        heard = b""
        while len(heard) < 100 and (more := sock.recv(65536)):
            heard += more
        return len(heard) >= 100
    return False


def reordered(place, name):
    whole = hello(name)
    parts = (60, whole[60:], 64), (0, whole[:60], 64), (40, whole[40:], 64)
    return send_segments(place.client, CLIENT, name, *parts)


def first_lost(place, name):
    first = hello(GOOD)
    second = first.replace(GOOD.encode(), name.encode())
    return send_segments(place.client, CLIENT, name, (0, first, LOST), (0, second, 64))


def second_request(place, name):
    with connect(place, port=80) as sock:
        sock.sendall(request(GOOD))
        assert answers(sock, GOOD)
        sock.sendall(request(name))
        return answers(sock, name)


WAYS = {
    "capitals": lambda place, name: send(
        place, name, hello(name).replace(name.encode(), name.upper().encode())
    ),
    "small records": lambda place, name: send(place, name, in_records(hello(name), 20)),
    "hello of 20 kB": lambda place, name: send(place, name, hello(name, 20_000)),
    "fast open": fast_open,
    "fast open over IPv6": lambda place, name: fast_open(place, name, SERVER6),
    "second hello": second_hello,
    "reordered and overlapping segments": reordered,
    "after a hello that was lost": first_lost,
    "second request": second_request,
    "site in the URL": lambda place, name: send(place, name, request(GOOD, path=f"http://{name}/"), port=80),
}


@pytest.mark.parametrize("way", WAYS)
def test_an_unusual_way_reaches_only_the_allowed_site(place, way):
    assert WAYS[way](place, GOOD)
    assert not WAYS[way](place, BAD)


@pytest.mark.parametrize(
    ("data", "port", "reason"),
    [
        (lambda: hello(None), 443, "it shows no server name"),
        (lambda: request(GOOD), 443, "it is not a TLS handshake"),
        (lambda: hello(GOOD), 80, "it is not an HTTP request"),
        (lambda: f"GET http://{BAD}/\r\n".encode(), 80, "it is not an HTTP/1 request"),
    ],
)
def test_a_stream_without_a_name_is_reset(place, data, port, reason):
    with reported(place, port=port, reason=reason, server_name=None), connect(place, port=port) as sock:
        sock.sendall(data())
        with pytest.raises(ConnectionResetError):
            sock.recv(1)


def test_a_connection_inherits_no_permission_from_an_earlier_one_on_its_port(place):
    """After a reset by the server, conntrack gives the old entry, with its mark, to the next connection."""
    with place.serve(8080) as listener:
        listener.settimeout(PATIENCE)
        with connect(place, port=8080) as first:
            with listener.accept()[0] as server:
                server.settimeout(PATIENCE)
                first.sendall(hello(GOOD))
                assert answers(server, GOOD)
                server.sendall(server_hello() + b"passed")
                assert answers(first, "passed")
                reset_on_close(server)
            source = first.getsockname()
            with pytest.raises(ConnectionResetError):
                first.recv(1)
        second = place.client.call(lambda: socket.create_connection((SERVER, 8080), PATIENCE, source))
        with second, reported(place, port=8080, server_name=f"{BAD}."):
            second.sendall(hello(BAD))


def test_urgent_data_is_refused(place):
    with reported(place, reason="it has urgent data"), connect(place, port=80) as sock:
        sock.send(b"GET", socket.MSG_OOB)
        with pytest.raises(ConnectionResetError):
            sock.recv(1)


def test_a_connection_that_conntrack_has_lost_is_reset(place):
    with connect(place, SERVER6) as sock:
        port = str(sock.getsockname()[1])
        wait_for(
            lambda: place.world.run("ss", "-Htn", "state", "established", f"dport = {port}").stdout,
            "the end of the handshake",
        )
        place.router.run("conntrack", "-D", "-f", "ipv6", "-p", "tcp", "--sport", port)
        sock.sendall(hello(BAD))
        assert not answers(sock, BAD)


def test_an_untracked_connection_does_not_pass(place):
    rule = "tcp sport 1234 notrack"
    place.router.run(
        "nft", f"table ip6 raw {{ chain raw {{ type filter hook prerouting priority -300; {rule}; }}; }}"
    )
    seen = "table ip6 seen { chain seen { type filter hook input priority 0; tcp sport 1234 counter; }; }"
    place.world.run("nft", seen)
    with place.client.call(lambda: socket.socket(socket.AF_INET6)) as sock:
        sock.bind(("::", 1234))
        sock.setblocking(False)
        sock.connect_ex((SERVER6, 443))
        assert curl(place.client, GOOD, SERVER6)  # it takes the same way, later
    assert "packets 0 " in place.world.run("nft", "list table ip6 seen").stdout


def test_multipath_tcp_falls_back_to_one_stream(place):
    def multipath():
        return socket.socket(proto=socket.IPPROTO_MPTCP)

    if not Path("/proc/sys/net/mptcp").exists():
        pytest.skip("needs Linux with CONFIG_MPTCP")
    for namespace in place.world, place.client:
        namespace.sysctl("net.mptcp.enabled", 1)  # Some kernels have it off in a new namespace.
    with place.world.call(multipath) as listener, place.client.call(multipath) as sock:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("0.0.0.0", 8080))
        listener.listen()
        listener.settimeout(PATIENCE)
        sock.settimeout(PATIENCE)
        sock.connect((SERVER, 8080))
        sock.sendall(request(GOOD))
        with listener.accept()[0] as server:
            assert answers(server, GOOD)
    lines = place.client.run("cat", "/proc/net/netstat").stdout.splitlines()
    counters = dict(zip(*(line.split() for line in lines if line.startswith("MPTcpExt")), strict=True))
    assert counters["MPCapableFallbackSYNACK"] != "0"


# --- Changes of the policy ---


def test_an_allowed_name_needs_a_lookup_and_its_revocation_ends_only_its_connections(changing):
    place = changing
    place.admin("DELETE", f"/v1/lookups?matchpattern={BAD}&connections=true")  # of another test
    enforce(place, [*ALLOWED, f"{BAD}:443/TLS"])
    with reported(place, server_name=f"{BAD}.", reason="no lookup of this name returned this address"):
        assert not curl(place.client, BAD)
    look_up(place, BAD)
    with secure(place, BAD) as revoked, secure(place) as kept:
        with reported(place, server_name=f"{BAD}.", reason="no rule allows this name on this port"):
            enforce(place)
        assert not goes_on(revoked, BAD, request(BAD))
        kept.sendall(request(GOOD))
        assert answers(kept, GOOD)


def test_a_connection_ends_when_its_endpoint_loses_the_label_for_its_name(changing):
    place = changing
    spec = {"endpointSelector": {"matchLabels": {"role": "more"}}, "allow": [f"{BAD}:443/TLS"]}
    more = {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "metadata": {"name": "more"}, "spec": spec}

    def endpoints(*words):
        place.dnsproxy("endpoints", *words, "--config", str(place.config))

    def declare(text):
        (place.directory / "draft").write_text(text)
        (place.directory / "draft").replace(place.policies / "endpoints.yaml")
        place.admin("POST", "/v1/reload")

    # An endpoint from the API can get other labels while the policies stay the same, as a pod can.
    _, other = ENDPOINTS.split("---")
    declare(f"{other}---\n{json.dumps(more)}")
    endpoints("add", "client", CLIENT, "--label", "app=test", "--label", "role=more")
    try:
        for name in GOOD, BAD:
            dig(place.client, name)
        with secure(place, BAD) as revoked:
            with reported(place, server_name=f"{BAD}.", reason="no rule allows this name on this port"):
                endpoints("add", "client", CLIENT, "--label", "app=test")
            assert not goes_on(revoked, BAD, request(BAD))
    finally:
        endpoints("remove", "client")
        declare(ENDPOINTS)


def test_checked_connections_follow_their_client_to_another_endpoint(fresh):
    fresh.start()
    enforce(fresh, [*ALLOWED, f"{BAD}:443/TLS"])
    await_queues(fresh)
    for name in GOOD, BAD:
        dig(fresh.client, name)
    with secure(fresh, BAD) as revoked, secure(fresh) as kept, connect(fresh, port=80) as plain:
        assert goes_on(plain, GOOD, request(GOOD))
        (fresh.directory / "draft").write_text(ENDPOINTS.replace("name: client", "name: renamed"))
        (fresh.directory / "draft").replace(fresh.policies / "endpoints.yaml")
        fresh.admin("POST", "/v1/reload")
        assert goes_on(plain, GOOD, request(GOOD))
        with reported(fresh, endpoint="default/renamed", server_name=f"{BAD}."):
            enforce(fresh)
        assert not goes_on(revoked, BAD, request(BAD))
        assert goes_on(kept, GOOD, request(GOOD))


def test_all_names_of_an_address_still_count_after_a_restart(changing):
    enforce(changing, [*ALLOWED, f"{BAD}:443/TLS"])
    look_up(changing, BAD)  # the element in the kernel has the other name only
    changing.stop()
    restart(changing)
    assert curl(changing.client, BAD)


def test_a_connection_that_is_older_than_the_check_is_reset_and_the_queue_is_open_only_with_one(changing):
    place = changing
    enforce(place, [f"{GOOD}:443/TCP"])
    look_up(place, GOOD)
    wait_for(lambda: not queues(place), "the end of the queues")
    assert "dnsproxy/check" not in place.router.run("nft", "list table inet dnsproxy").stdout
    with connect(place) as older:
        enforce(place)
        assert not goes_on(older, BAD, hello(BAD))


def test_audit_mode_only_records_also_without_the_daemon(changing):
    place = changing
    enforce(place, mode="audit")
    look_up(place, GOOD)
    before = metric(place, 'check_names_total{check="tls",verdict="audited"}')
    for scheme, port in ("https", 443), ("http", 80):
        with reported(place, server_name=f"{BAD}.", port=port, verdict="audited"):
            assert curl(place.client, BAD, scheme=scheme)
    assert metric(place, 'check_names_total{check="tls",verdict="audited"}') == before + 1
    with secure(place) as allowed, secure(place, BAD) as recorded:
        place.kill()
        assert curl(place.client, BAD)
        restart(place)
        enforce(place)
        allowed.sendall(request(GOOD))
        assert answers(allowed, GOOD)
        assert not goes_on(recorded, BAD, request(BAD))


# --- Without the daemon ---


def read(sock, octets):
    while octets:
        octets -= len(more := sock.recv(min(octets, 1 << 20)))
        assert more, "the download has ended early"


def test_a_download_survives_a_kill_and_a_take_over_and_new_connections_wait(place):
    with secure(place) as download, place.client.call(socket.socket) as waiting:
        download.sendall(request(GOOD, path="/large"))
        read(download, LARGE // 4)
        place.kill()
        waiting.setblocking(False)
        waiting.connect_ex((SERVER, 443))
        read(download, LARGE // 4)
        assert waiting.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == b"\2", "it is not in SYN_SENT"
        restart(place)
        waiting.settimeout(2 * PATIENCE)
        waiting.sendall(hello(GOOD))
        assert answers(waiting, GOOD)

        former = place.proxy
        restart(place, "--take-over")
        assert former.wait(PATIENCE) == 0
        read(download, LARGE // 2)
    assert curl(place.client, GOOD)
    assert not curl(place.client, BAD)
    assert not [entry for entry in place.events_of_log() if entry.get("part") == CHECKS]


def test_another_program_at_the_queue_is_named_by_status_and_doctor_and_dns_goes_on(place):
    place.kill()
    with closing(place.router.call(Queues)) as other:
        other.bind(5300)
        restart(place, with_queues=False)
        wait_for(lambda: CHECKS in place.admin("GET", "/v1/status")["broken"], "the problem")
        for command in "status", "doctor":
            said = place.dnsproxy(command, "--config", str(place.config), check=False).stdout
            assert "another program uses netfilter queue 5300" in " ".join(said.split())
    await_queues(place)
    assert curl(place.client, GOOD)


# --- Other kernels, floods and instances ---


NO_QUEUE = """
from dnsproxy.firewall.chains import Queue
from dnsproxy.nftables.ruleset import NftFirewall
takes = NftFirewall.takes
async def without_queue(self, rule):
    return not isinstance(rule[0], Queue) and await takes(self, rule)
NftFirewall.takes = without_queue
"""


def test_without_a_queue_in_the_kernel_checked_ports_are_closed_and_status_says_why(fresh):
    fresh.start(patch=NO_QUEUE)
    dig(fresh.client, GOOD)
    with pytest.raises(ConnectionRefusedError):
        connect(fresh)
    done = fresh.dnsproxy("status", "--config", str(fresh.config), check=False)
    assert done.returncode == 1
    assert "no netfilter queue, so ports with a check stay closed" in " ".join(done.stdout.split())


def test_the_kernel_limits_the_queued_packets_of_each_client(fresh):
    fresh.start(patch="from dnsproxy.firewall import checks; checks.PACKET_RATE, checks.PACKET_BURST = 1, 50")
    for client in fresh.client, fresh.other:
        dig(client, GOOD)
    await_queues(fresh)
    start = hello(GOOD)[:20]
    with raw_connection(fresh.client, CLIENT) as (send_segment, _):
        for _ in range(1000):
            send_segment(0, start, 64)
    assert curl(fresh.other, GOOD)
    assert int(queues(fresh)[5300][7]) < 500


def test_the_firewall_is_read_back_as_it_was_written_and_is_shown_with_the_queue(place):
    before = place.router.run("nft", "-a", "list chain inet dnsproxy dnsproxy/check-queue").stdout
    place.kill()
    restart(place)
    assert place.router.run("nft", "-a", "list chain inet dnsproxy dnsproxy/check-queue").stdout == before
    assert place.admin("GET", "/v1/status")["state"] == "enforcing"
    assert "queue to 5300" in place.dnsproxy("firewall", "show", "--config", str(place.config)).stdout


def test_a_saved_ruleset_loads_where_nft_can_write_the_queue(place):
    saved = place.router.run("nft", "list", "table", "inet", "dnsproxy")
    if "managed by iptables-nft" in saved.stdout + saved.stderr:
        # This kernel lacks CONFIG_NFT_QUEUE. All other rules must load.
        text = re.sub(r"queue num \d+( bypass)?|xt target \S+", "accept", saved.stdout)
    else:
        text = saved.stdout
    text = re.sub(r".*cgroupv2.*", "", without_owner(text))  # these belong to the running daemon
    assert "dnsproxy/check-queue" in text
    place.other.run("nft", "--check", "-f", "-", stdin=text)


def test_two_daemons_on_one_router_check_their_own_clients(fresh):
    second = copy(fresh)
    second.directory = fresh.directory / "second"
    second.config, second.log, second.policies = (
        second.directory / name for name in ("yaml", "log", "policies")
    )
    second.policies.mkdir(parents=True)
    cases = (fresh, fresh.client, "10.1.0.1", GOOD, BAD), (second, fresh.other, "10.2.0.1", BAD, GOOD)
    for daemon, client, address, allowed, _ in cases:
        settings = {"firewall": {"inside": [client.name]}, "sets": {"table": f"inet {client.name}"}}
        daemon.write(documents([f"{allowed}:443/TLS"]), listen=[f"{address}:53"], **settings)
        daemon.start()
    for _, client, _, allowed, refused in cases:
        dig(client, allowed)
        assert curl(client, allowed)
        assert not curl(client, refused)
