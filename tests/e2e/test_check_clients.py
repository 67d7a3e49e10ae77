"""Name checks with the habits of real clients, with lost packets, and with the advice of `why`."""

from __future__ import annotations

import base64
import hashlib
import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from urllib.parse import urlencode

import pytest
import yaml
from helpers import needs
from helpers.commands.answers import evidence_lines
from helpers.patience import PATIENCE, wait_for
from helpers.router.checked_site import (
    ALLOWED,
    await_queues,
    connect,
    dig,
    documents,
    enforce,
    goes_on,
    look_up,
    reported,
    restart,
    secure,
    send,
)
from helpers.router.checked_site import changing as changing  # noqa: PLC0414 - a fixture
from helpers.router.checked_site import fresh as fresh  # noqa: PLC0414 - a fixture
from helpers.router.checked_site import place as place  # noqa: PLC0414 - a fixture
from helpers.router.sites import site
from helpers.router.two_sites import BAD, GOOD, SERVER, answers, curl, hello, request

from dnsproxy.firewall.name_checks.table import EVICTED, FORGOTTEN, UNKNOWN
from dnsproxy.observe.refused import NOT_ALLOWED, NOT_CHECKED

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]


def why(place, target=""):
    return place.admin("GET", f"/v1/why?{urlencode({'endpoint': 'client', 'target': target})}")


@contextmanager
def beside(function, *arguments):
    """Run a server's function while the block runs."""
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(function, *arguments)
        yield
        done.result()


def accepted(listener):
    listener.settimeout(PATIENCE)
    server = listener.accept()[0]
    server.settimeout(PATIENCE)
    return server


# --- Habits of clients ---


@pytest.mark.parametrize("name", [GOOD, BAD])
def test_an_empty_line_behind_a_body_is_skipped(place, name):
    with connect(place, port=80) as sock:
        sock.sendall(request(GOOD, b"21.5") + b"\r\n")
        assert answers(sock, GOOD)
        assert goes_on(sock, name, request(name)) == (name == GOOD)


FETCH_THEN_WEBSOCKET = """
require("dns").lookup = (name, options, found) =>
    options.all ? found(null, [{address: "%s", family: 4}]) : found(null, "%s", 4);
const url = `//${process.argv[1]}:8080/`;
fetch("http:" + url).then(answer => answer.text()).then(() => setImmediate(() => {
    const socket = new WebSocket("ws:" + url);
    socket.onopen = () => socket.send("first");
    socket.onmessage = ({data}) => {
        if (data == "first") return socket.send("last");
        console.log("echoed");
        process.exit();
    };
    socket.onerror = () => process.exit(1);
}));
""" % (SERVER, SERVER)  # noqa: UP031 - the script is full of braces


def serve_page_and_websocket(listener):
    """Answer both on one connection, and echo two short frames."""
    with accepted(listener) as server, server.makefile("rb") as stream:

        def head():
            return b"".join(iter(lambda: stream.readline() or b"\r\n", b"\r\n"))

        head()
        server.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 200000\r\n\r\n" + bytes(200_000))
        key = re.search(rb"(?i)sec-websocket-key: (\S+)", head())[1]
        digest = hashlib.sha1(key + b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11", usedforsecurity=False).digest()
        headers = b"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: " + base64.b64encode(
            digest
        )
        server.sendall(b"HTTP/1.1 101 Switching Protocols\r\n" + headers + b"\r\n\r\n")
        for _ in range(2):
            size, mask = stream.read(2)[1] & 0x7F, stream.read(4)
            text = bytes(octet ^ mask[at % 4] for at, octet in enumerate(stream.read(size)))
            server.sendall(bytes((0x81, size)) + text)


def test_node_opens_a_websocket_on_the_connection_of_an_earlier_request(place):
    node = "node", "--experimental-websocket", "-e"
    needs.command("open a WebSocket with Node", *node, "WebSocket")

    def output(name):
        return place.client.run(*node, FETCH_THEN_WEBSOCKET, name, check=False, timeout=PATIENCE).stdout

    with place.serve(8080) as listener:
        with beside(serve_page_and_websocket, listener):
            assert output(GOOD) == "echoed\n"
        with reported(place, server_name=f"{BAD}.", port=8080):
            assert output(BAD) == ""


def test_a_body_that_looks_like_an_upgrade_releases_nothing(place):
    upgrade = f"GET / HTTP/1.1\r\nHost: {GOOD}\r\nUpgrade: websocket\r\n\r\n".encode()
    with place.serve(8080) as listener, connect(place, port=8080) as sock, accepted(listener) as server:
        sock.sendall(request(GOOD))
        assert answers(server, GOOD)
        server.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 12\r\n\r\n")
        assert answers(sock, "\r\n\r\n")
        sock.sendall(upgrade)
        assert answers(server, "websocket")
        server.sendall(b"HTTP/1.1 101")
        assert answers(sock, "101")
        with reported(place, reason="it sends no WebSocket frame after its upgrade"):
            assert not goes_on(sock, BAD, request(BAD))


EVERY_NAME = {
    "apiVersion": "cilium.io/v2",
    "kind": "CiliumNetworkPolicy",
    "spec": {
        "endpointSelector": {},
        "egress": [
            {"toPorts": [{"ports": [{"port": "53"}], "rules": {"dns": [{"matchPattern": "*"}]}}]},
            {"toFQDNs": [{"matchName": GOOD}], "toPorts": [{"ports": [{"port": "443"}]}]},
        ],
    },
}
ONE_CERTIFICATE = f"""daemon off; master_process off; user root; pid nginx.pid; events {{ }}
http {{ access_log off; client_body_temp_path temp; ssl_certificate key; ssl_certificate_key key; server {{
    listen 443 ssl http2; default_type text/html;
    if ($host = {BAD}) {{ return 200 'document.write("site $host")'; }}
    return 200 'site $host <script src="https://{BAD}/"></script>';
}} }}"""


@pytest.mark.parametrize("strict", [False, True])
def test_chromium_shares_a_connection_between_names_unless_dns_is_strict_and_check_says_so(strict):
    needs.programs("chromium", "nginx", "openssl")
    with site() as place:
        place.nsd({"open.test": f"good A {SERVER}\nelse A {SERVER}"})
        words = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out key"
        words += f" -subj /CN={GOOD} -addext subjectAltName=DNS:{GOOD},DNS:{BAD}"
        subprocess.run(words.split(), cwd=place.directory, check=True, capture_output=True)
        (place.directory / "nginx.conf").write_text(ONE_CERTIFICATE)
        place.world.popen("nginx", "-p", str(place.directory), "-c", "nginx.conf", "-e", "stderr")
        wait_for((place.directory / "nginx.pid").exists, "nginx")
        annotations = {"dnsproxy/check-names": "true", "dnsproxy/dns-strict": json.dumps(strict)}
        policy = {**EVERY_NAME, "metadata": {"name": "test", "annotations": annotations}}
        place.write(json.dumps(policy), firewall={"inside": ["client"]})
        place.start()
        await_queues(place)
        place.client.resolver("10.1.0.1")

        # Chromium shares no connection whose certificate has an error, so it has to trust this key.
        public = subprocess.check_output(
            ["openssl", "pkey", "-in", "key", "-pubout", "-outform", "der"], cwd=place.directory
        )
        fingerprint = base64.b64encode(hashlib.sha256(public).digest()).decode()
        trusted = f"--ignore-certificate-errors-spki-list={fingerprint}"
        options = "--headless --no-sandbox --disable-gpu --disable-background-networking --no-proxy-server"
        words = *options.split(), trusted, f"--user-data-dir={place.directory / 'profile'}", "--dump-dom"
        page = place.client.run("chromium", *words, f"https://{GOOD}/", check=False, timeout=140).stdout
        assert (f"site {GOOD}" in page, f"site {BAD}" in page) == (True, not strict)
        notes = " ".join(place.dnsproxy("check", "--config", str(place.config)).stdout.split())
        assert ("through an allowed HTTP/2 connection" in notes) == (not strict)


# --- Advice ---


def paste(place, allow, advice):
    enforce(place, [*allow, *(yaml.safe_load(advice) or ())])
    look_up(place, GOOD)


def decline_as_postgresql(listener):
    """Skip the connections of `why`, which send nothing, and answer the first request with an error."""
    while True:
        with accepted(listener) as server:
            if server.recv(8):
                server.sendall(b"N")
                server.recv(1000)
                error = b"SFATAL\0Mthe database has answered\0\0"
                server.sendall(b"E" + (4 + len(error)).to_bytes(4) + error)
                return


def test_why_proposes_the_name_without_a_check_for_psql_and_that_opens_nothing_else(changing):
    needs.programs("psql")
    place, allow = changing, [*ALLOWED, f"{GOOD}:5432/TLS"]
    paste(place, allow, "")

    def psql():
        where = f"host={GOOD} hostaddr={SERVER} gssencmode=disable"
        return place.client.run("psql", "-X", where, check=False, timeout=PATIENCE).stderr

    assert "Open 5432/TCP without" in " ".join(
        place.dnsproxy("check", "-c", str(place.config)).stdout.split()
    )
    with place.serve(5432), reported(place, port=5432, reason="it is not a TLS handshake"):
        assert "has answered" not in psql()
    for target in "", f"{GOOD}:5432", f"{SERVER}:5432":
        found = why(place, target)
        assert found["answer"].endswith("needs one: it is not a TLS handshake")
        assert found["entry"] == f'"{GOOD}:5432/TCP"'
        assert "opens every site there" in found["advice"]

    paste(place, allow, found["advice"])
    with place.serve(5432) as listener, beside(decline_as_postgresql, listener):
        assert "has answered" in psql()
        with pytest.raises(OSError, match="refused"):
            connect(place, "198.51.100.77", 5432)
    assert not curl(place.client, BAD)


@pytest.mark.parametrize(
    ("data", "port"), [(hello(None), 443), (b"SSH-2.0\r\n", 443), (b"\0", 80)], ids=range(3)
)
def test_the_advice_for_a_client_without_a_name_opens_no_other_site(changing, data, port):
    with reported(changing, port=port, server_name=None):
        assert not send(changing, GOOD, data, port=port)
    found = why(changing)
    assert "showed no server name" in found["answer"]
    assert not [line for line in evidence_lines(found) if line.startswith("for now")]
    paste(changing, ALLOWED, found["advice"])
    scheme = "https" if port == 443 else "http"
    assert [curl(changing.client, name, scheme=scheme) for name in (GOOD, BAD)] == [True, False]


@pytest.mark.parametrize("scheme", ["https", "http"])
def test_the_advice_for_a_refused_name_opens_no_other_site(changing, scheme):
    with reported(changing, server_name=f"{BAD}."):
        assert not curl(changing.client, BAD, scheme=scheme)
    paste(changing, ALLOWED, why(changing)["advice"])
    look_up(changing, BAD)
    assert curl(changing.client, BAD, scheme=scheme)
    with reported(changing, server_name="third.open.test."):
        curl(changing.client, "third.open.test", scheme=scheme)


def test_learn_warns_of_an_address_that_would_lift_a_check(fresh):
    fresh.write(documents(mode="audit"), firewall={"inside": ["client"]})
    fresh.start()
    await_queues(fresh)
    dig(fresh.client, GOOD)
    with reported(fresh, server_name=None, verdict="audited"):
        assert send(fresh, GOOD, hello(None))
    done = fresh.dnsproxy("learn", "client", "--config", str(fresh.config))
    assert f'"{SERVER}:443/TCP" has no name check' in " ".join((done.stdout + done.stderr).split())


# --- Resets that the policy has not caused ---


@contextmanager
def explained(place, reason, port=80):
    """Expect an event with a reason, which `why` then tells too."""
    with reported(place, endpoint="default/client", reason=reason, port=port, verdict="denied"):
        yield
    for target in "", f"{GOOD}:{port}":
        assert why(place, target)["answer"].endswith(reason)


def test_a_reset_after_a_restart_has_its_reason(place):
    with connect(place, port=80) as sock:
        assert goes_on(sock, GOOD, request(GOOD))
        place.stop()
        restart(place)
        with explained(place, UNKNOWN):
            assert not goes_on(sock, GOOD, request(GOOD))


def test_a_reset_of_a_connection_that_is_older_than_its_check_has_its_reason(changing):
    paste(changing, [f"{GOOD}:80/TCP"], "")
    with connect(changing, port=80) as older:
        paste(changing, ALLOWED, "")
        with explained(changing, NOT_CHECKED):
            assert not goes_on(older, GOOD, request(GOOD))


def test_a_revoked_connection_is_not_taken_for_an_older_one(changing):
    paste(changing, [*ALLOWED, f"{BAD}:443/TLS"], "")
    look_up(changing, BAD)
    with secure(changing, BAD) as revoked:
        with reported(changing, server_name=f"{BAD}."):
            enforce(changing)
        with reported(changing, reason=NOT_ALLOWED):
            assert not goes_on(revoked, BAD, request(BAD))


def with_limits(place, **limits):
    patch = "from dnsproxy.firewall.name_checks import table; from functools import partial\n"
    place.start(patch=f"{patch}table.Limits = partial(table.Limits, **{limits})")
    await_queues(place)
    dig(place.client, GOOD)


def test_a_reset_for_lack_of_room_has_its_reason(fresh):
    with_limits(fresh, flows=2)
    with connect(fresh, port=80) as first, connect(fresh, port=80) as second, connect(fresh, port=80):
        assert goes_on(second, GOOD, request(GOOD))
        with explained(fresh, EVICTED):
            assert not goes_on(first, GOOD, request(GOOD))


@contextmanager
def losing(place, sock):
    """Lose the data of one connection behind the router."""
    rule = f"tcp sport {sock.getsockname()[1]} ip length > 80 counter drop"
    place.world.run(
        "nft", f"table ip loss {{ chain lose {{ type filter hook input priority 0; {rule}; }}; }}"
    )
    yield lambda: "packets 0 " not in place.world.run("nft", "list table ip loss").stdout
    place.world.run("nft", "delete table ip loss")


def padded(name, size):
    return request(name).replace(b"\r\n\r\n", b"\r\nA: " + b"a" * size + b"\r\n\r\n")


def test_a_lost_request_arrives_although_other_connections_have_filled_the_memory(fresh):
    with_limits(fresh, memory=100_000)
    with connect(fresh, port=80) as sock, ExitStack() as others:
        with losing(fresh, sock) as has_lost:
            sock.sendall(request(GOOD))
            wait_for(has_lost, "the loss")
            for _ in range(30):
                assert goes_on(others.enter_context(connect(fresh, port=80)), GOOD, padded(GOOD, 7000))
        assert answers(sock, GOOD)
        assert not goes_on(sock, BAD, request(BAD))


def test_a_lost_request_that_was_forgotten_ends_with_a_reset_and_its_reason(fresh):
    with_limits(fresh, memory=3000)
    with connect(fresh, port=80) as sock, losing(fresh, sock), explained(fresh, FORGOTTEN):
        assert not goes_on(sock, GOOD, request(GOOD) * 80)
    assert curl(fresh.client, GOOD, scheme="http")
