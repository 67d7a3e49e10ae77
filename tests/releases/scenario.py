"""One short life of the daemon that every version can lead: it fills each kind of state."""

import gzip
import json
import lzma
import os
import ssl
import subprocess
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import dns.message
import dns.query
import trustme
from helpers.commands import daemon_logs, program
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import ask_admin

HERE = Path(__file__).parent
RELEASES = sorted(path.parent.name for path in HERE.glob("*/state.db.gz"))


class Release(NamedTuple):
    """A release that has its code and its chart here, for the tests of an upgrade and of the way back."""

    commit: str
    version: str

    @property
    def source(self):
        return HERE / self.commit / "source.tar.xz"

    @property
    def chart(self):
        return HERE / self.commit / "chart.tar.xz"


# It was the last one with the setting `defaults`, with other units for a boot, and with tolerated errors.
RELEASE_0_12 = Release("6f84f1fd", "0.12.0")
# It gave other names to the clients of short files, and its sets had no twins.
RELEASE_0_13 = Release("8226ed9a", "0.13.0")
# Its rules for sets ended connections by conntrack labels, and an address meant all machines of its endpoint.
RELEASE_0_14 = Release("175fbb7d", "0.14.0")
LAST_RELEASE = RELEASE_0_14

FILES = {
    "zone": """
$ORIGIN demo.test.
$TTL 3600
@ SOA ns hostmaster 1 60 60 60 60
www A 192.0.2.10
www A 192.0.2.11
www AAAA 2001:db8::10
cdn CNAME edge
edge A 192.0.2.20
one.old A 192.0.2.30
two.old A 192.0.2.30
granted A 192.0.2.40
""",
    "policies/policy.yaml": """
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: host}}
---
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: tv}, spec: {addresses: [10.1.0.20]}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: all}
spec:
  endpointSelector: {}
  allow:
  - www.demo.test:443/TCP
  - "*.old.demo.test"
  - {name: cdn.demo.test, cnames: true, set: cdn}
""",
    "policies/domain.yaml": """
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: home}
spec:
  fqdn: home.example.de
  ipAddress: 93.184.216.34
  endpoint: https://127.0.0.1:PROVIDER/nic/update
  password: {name: home}
---
{apiVersion: v1, kind: Secret, metadata: {name: home}, stringData: {password: wrong}}
""",
}


def unpack(release, folder):
    """Put the state file of a release into a folder, and return what was recorded with it."""
    folder.mkdir(exist_ok=True)
    (folder / "state.db").write_bytes(gzip.decompress((HERE / release / "state.db.gz").read_bytes()))
    return json.loads((HERE / release / "state.json").read_text())


def extract(archive, folder):
    # A minimal system has no program xz.
    subprocess.run(["tar", "-xC", folder], input=lzma.decompress(archive.read_bytes()), check=True)


def with_code_of(release, folder):
    """Unpack a release into a folder, and return the patch with which `site.start` runs it."""
    extract(release.source, folder)
    first_in_path = f"import sys; sys.path.insert(0, {str(folder)!r})"
    # The version would prove nothing, since the working tree has that of the last release until the next.
    return f"{first_in_path}; import dnsproxy; assert dnsproxy.__file__.startswith({str(folder)!r})"


def with_preload(folder):
    """Write a preload without entries, and return the settings for `state` that name it."""
    (folder / "preload.json").write_text("[]")
    return {"directory": "state", "preload": "preload.json"}


@contextmanager
def provider(port, updates):
    """Run a DynDNS provider that refuses every password. Programs that start meanwhile trust it."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            updates.append(self.path)
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 7\r\n\r\nbadauth")

    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    with (
        HTTPServer(("127.0.0.1", port), Handler) as server,
        authority.cert_pem.tempfile() as trusted,
        patch.dict(os.environ, SSL_CERT_FILE=trusted),
    ):
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


class Daemon:
    """The daemon of the working tree, or of another `checkout`, with its files in `folder`."""

    def __init__(self, folder, checkout=None, provider_port=None, **changes):
        self.folder, self.checkout, self.port = folder, checkout, program.free_port()
        self.config = folder / "dnsproxy.yaml"
        self.provider_port = provider_port or program.free_port()
        self.updates = []  # the requests that the DynDNS provider got
        (folder / "policies").mkdir(exist_ok=True)
        for name, text in FILES.items():
            (folder / name).write_text(text.replace("PROVIDER", str(self.provider_port)))
        settings = {
            "listen": [f"127.0.0.1:{self.port}"],
            "upstream": {"zone": "zone"},
            "policy": {"directory": "policies", "private": ["192.0.2.0/24", "2001:db8::/32"]},
            "zombies": {"grace": 3600},
            "sets": {"backend": "show"},
            "events": {"file": "events"},
            "metrics": {"per_endpoint": True},
            "state": {"directory": "state"},
            "admin": {"socket": "admin.sock"},
        }
        self.config.write_text(json.dumps(settings | changes))

    @contextmanager
    def running(self, *, prelude=""):
        """Run it for the time of a `with`. `prelude` is Python that runs in its process first."""
        log = self.folder / "log"
        with provider(self.provider_port, self.updates):
            process = self._start(prelude, self.folder / "out", log)
            try:
                wait_for(lambda: process.poll() is not None or '"ready"' in log.read_text(), "the start")
                assert process.poll() is None, log.read_text()
                yield process
            finally:
                process.terminate()
                process.wait(PATIENCE)

    def _start(self, prelude, out, log):
        words = ["run", "--config", self.config]
        if not (self.checkout or prelude):
            return program.Program(*words, output=out, error=log)
        command = [sys.executable, "-c", f"{prelude}\nfrom dnsproxy.cli import main; main()", *words]
        with out.open("w") as output, log.open("w") as errors:
            process = subprocess.Popen(command, stdout=output, stderr=errors, cwd=self.checkout)
        daemon_logs.watch(process, log)
        return process

    def python(self, *arguments):
        """Run Python with this version of the package."""
        command = [sys.executable, *arguments]
        return subprocess.run(
            command, cwd=self.checkout, capture_output=True, text=True, timeout=PATIENCE, check=False
        )

    def command(self, line):
        words = [*line.split(), "--config", self.config]
        return self.python("-m", "dnsproxy", *words) if self.checkout else program.run(*words)

    def request(self, method, target):
        return ask_admin(self.folder / "admin.sock", method, target)

    def get(self, target):
        status, body = self.request("GET", target)
        assert status == 200, body
        return body

    def ask(self, label, kind="A"):
        query = dns.message.make_query(f"{label}.demo.test", kind)
        return dns.query.udp(query, "127.0.0.1", port=self.port, timeout=PATIENCE)

    def is_halted(self):
        return any(domain["status"]["phase"] == "halted" for domain in self.get("/v1/domains"))

    def live(self):
        """Learn leases, a CNAME target and a zombie; be refused; get a halt, a grant and an endpoint."""
        for label in ("www", "cdn", "one.old", "two.old", "denied"):
            self.ask(label)
        self.ask("www", "AAAA")
        self.request("DELETE", "/v1/lookups?matchpattern=*.old.demo.test")
        self.request("POST", "/v1/grants?name=granted.demo.test&seconds=3600&endpoint=host")
        self.request("PUT", "/v1/endpoints/default/added?addresses=10.1.0.30")
        wait_for(self.is_halted, "the halt")

    def knowledge(self):
        """Return what the daemon has to know after a restart, as far as its version has it."""
        columns = {
            "/v1/lookups?source=lookup": ("endpoint-id", "fqdn", "ttl", "ips"),
            "/v1/zombies": ("endpoint-id", "ip", "names"),
            "/v1/endpoints": ("endpoint-id",),
            "/v1/grants": ("number", "endpoint-id", "name"),
            "/v1/seen": ("endpoint-id", "name", "count"),
        }
        known = {}
        for target, keys in columns.items():
            status, rows = self.request("GET", target)
            if status == 200:
                known[target] = sorted(" ".join(_text(row[key]) for key in keys) for row in rows)
        return known


def _text(value):
    return ",".join(sorted(value)) if isinstance(value, list) else str(value)
