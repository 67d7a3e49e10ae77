"""nginx with two sites on the same addresses, and ways to ask for one of them."""

from __future__ import annotations

import socket
import ssl
import struct
import subprocess
from contextlib import contextmanager, suppress

from helpers.patience import PATIENCE, wait_for

GOOD, BAD = "good.open.test", "else.open.test"  # of one length, so that one can replace the other in a hello
SERVER, SERVER6 = "198.51.100.2", "2001:db8:1::2"
RETRYING = "198.51.100.3"  # it asks for a second hello
LARGE = 64 * 1024 * 1024  # octets of /large: more than all buffers on the way hold


def start_nginx(namespace, directory):
    """Serve both sites on the ports 80, 443 and 8443 of all addresses; return the process."""
    directory.mkdir()
    servers = ""
    for name, options in (GOOD, "fastopen=16 backlog=4096"), (BAD, ""):
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        names = f"-subj /CN={name} -addext subjectAltName=DNS:{name} -keyout {name} -out {name}"
        subprocess.run(f"{request} {names}".split(), cwd=directory, check=True, capture_output=True)
        site = f"""server_name {name}; ssl_certificate {name}; ssl_certificate_key {name}; root .;
            location = / {{ return 200 "site {name}\\n"; }}
            location /uploads/ {{ dav_methods PUT; create_full_put_path on; }}"""
        servers += f"""
            server {{ listen 80; listen [::]:80; listen 8443 ssl;
                listen 443 ssl http2 {options}; listen [::]:443 ssl {options}; {site} }}
            server {{ listen {RETRYING}:443 ssl; ssl_ecdh_curve secp521r1; {site} }}"""
    folders = "".join(
        f"{kind}_temp_path temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    (directory / "nginx.conf").write_text(f"""
        daemon off; master_process off; user root; pid nginx.pid; events {{ worker_connections 1000; }}
        http {{ access_log off; ssl_protocols TLSv1.2 TLSv1.3; ssl_early_data on; sendfile on;
            keepalive_timeout 600; send_timeout 600; client_header_timeout 600; client_max_body_size 0;
            {folders} {servers} }}""")
    with (directory / "large").open("wb") as large:
        large.truncate(LARGE)
    namespace.sysctl("net.ipv4.tcp_fastopen", 3)
    process = namespace.popen("nginx", "-p", str(directory), "-c", "nginx.conf", "-e", "stderr")
    wait_for((directory / "nginx.pid").exists, "nginx")
    return process


def context():
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    made.check_hostname, made.verify_mode = False, ssl.CERT_NONE
    return made


def hello(name, padding=0):
    """Return a hello of TLS 1.2, whose answer shows the certificate."""
    made = context()
    made.maximum_version = ssl.TLSVersion.TLSv1_2
    made.set_alpn_protocols(["http/1.1", *["x" * 249] * (padding // 250)])
    with suppress(ssl.SSLWantReadError):
        made.wrap_bio(ssl.MemoryBIO(), sent := ssl.MemoryBIO(), server_hostname=name).do_handshake()
    return sent.read()


def in_records(whole, size):
    """Return a hello in records of a size."""
    parts = (whole[start : start + size] for start in range(5, len(whole), size))
    return b"".join(whole[:3] + len(part).to_bytes(2) + part for part in parts)


def request(name, body=b"", path="/"):
    return f"GET {path} HTTP/1.1\r\nHost: {name}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


def answers(sock, name):
    """Read until a site has named itself; False if the connection ends before."""
    heard = b""
    with suppress(ConnectionError):
        while name.encode() not in heard and (more := sock.recv(65536)):
            heard += more
    return name.encode() in heard


def curl(namespace, name, address=SERVER, *options, scheme="https"):
    """Tell whether curl gets a site from an address. It must not have to wait for a refusal."""
    where = f"[{address}]" if ":" in address else address
    words = "curl", "-sk", "--noproxy", "*", "-m", str(PATIENCE), "--connect-to", f"::{where}:", *options
    done = namespace.run(*words, f"{scheme}://{name}/", check=False, timeout=2 * PATIENCE)
    assert done.returncode != 28, "curl has timed out"
    return f"site {name}" in done.stdout


@contextmanager
def raw_connection(namespace, client):
    """Connect; yield one function that sends a segment as it is, and one that returns the server's next."""
    raw = namespace.call(lambda: socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_TCP))
    with raw, namespace.call(lambda: socket.create_connection((SERVER, 443), PATIENCE)) as sock:
        raw.settimeout(PATIENCE)
        port = sock.getsockname()[1]

        def receive():
            while (packet := raw.recv(65536))[20:24] != struct.pack("!HH", 443, port):
                pass
            return packet

        # The server first sends a plain ACK if it still has a refused connection from the same port.
        syn_ack = next(packet for packet in iter(receive, None) if packet[33] & 2)
        theirs, ours = struct.unpack_from("!II", syn_ack, 24)

        def send(offset, data, ttl):
            numbers = (ours + offset) % 2**32, (theirs + 1) % 2**32
            tcp = struct.pack("!HHIIBBH4x", port, 443, *numbers, 80, 24, 999) + data
            summed = socket.inet_aton(client) + socket.inet_aton(SERVER) + struct.pack("!HH", 6, len(tcp))
            checksum = -int.from_bytes(summed + tcp + bytes(len(tcp) % 2)) % 0xFFFF
            raw.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, ttl)
            raw.sendto(tcp[:16] + checksum.to_bytes(2) + tcp[18:], (SERVER, 0))

        yield send, receive


def send_segments(namespace, client, name, *parts):
    """Send segments (offset, data, TTL). Tell whether the site answers; else a reset comes."""
    with raw_connection(namespace, client) as (send, receive):
        for part in parts:
            send(*part)
        while name.encode() not in (packet := receive()):
            if packet[33] & 4:
                return False
        return True
