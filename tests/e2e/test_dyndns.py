"""DynDNS as the whole program, against a server with a test CA that plays STRATO."""

from __future__ import annotations

import asyncio
import signal
from base64 import b64encode
from contextlib import asynccontextmanager, suppress

import dns.message
import dns.query
import dns.rcode
import pytest
import yaml
from helpers.commands import program
from helpers.dyndns.web_server import authority, reply, serving
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import ask_admin

from dnsproxy.cli.client import Admin
from dnsproxy.install.doctor import checks

pytestmark = pytest.mark.network

SECRET = "geheim:Pa55/w@rd#?"


@pytest.fixture(scope="module")
def ca(tmp_path_factory):
    return authority(tmp_path_factory.mktemp("ca"))


ZONE = """
$ORIGIN demo.test.
$TTL 60
@ SOA ns hostmaster 1 60 60 60 60
www A 192.0.2.10
new A 192.0.2.11
"""
POLICY = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: host, labels: {app: me}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: me}
spec:
  endpointSelector: {matchLabels: {app: me}}
  allow: ["www.demo.test:443/TCP"]
"""
IPV4, IPV6 = "93.184.216.34", "2a01:238:1::1"


def strato(seen):
    """Accept an update that has the password."""
    expected = b64encode(f"{seen.query['hostname']}:{SECRET}".encode()).decode()
    right = seen.headers["authorization"] == f"Basic {expected}"
    return reply(200, f"good {seen.query['myip']}" if right else "badauth")


class Daemon:
    """`dnsproxy run` or `dnsproxy dyndns` in a folder, and its files."""

    def __init__(self, folder):
        self.folder = folder
        self.log = folder / "log"
        self.port = program.free_port()
        (folder / "policies").mkdir()
        settings = {
            "listen": [f"127.0.0.1:{self.port}"],
            "upstream": {"zone": "zone"},
            "policy": {"directory": "policies", "private": ["192.0.2.0/24"]},
            "sets": {"backend": "show"},
            "state": {"directory": "state"},
            "admin": {"socket": "admin.sock"},
            "dyndns": {"hook_command": ["/bin/sh", "-c", f"cat > {folder}/hook"]},
        }
        self.write("dnsproxy.yaml", yaml.safe_dump(settings))
        self.write("zone", ZONE)
        self.write("policies/policy.yaml", POLICY)
        self.write("password", SECRET)

    def write(self, name, text):
        (self.folder / name).write_text(text)

    def record(self, port, host="www", **spec):
        """Write the document of one record; its addresses are in the files HOST.ipv4 and HOST.ipv6."""
        sources = {family: [f"file:{self.folder}/{host}.{family}"] for family in ("ipv4", "ipv6")}
        spec = {
            "fqdn": f"{host}.example.de",
            "endpoint": f"https://127.0.0.1:{port}/nic/update",
            "password": {"file": str(self.folder / "password")},
            "sources": sources,
        } | spec
        head = {
            "apiVersion": "dyndns.contrib.strato.com/v1alpha1",
            "kind": "Domain",
            "metadata": {"name": host},
        }
        self.write("policies/domain.yaml", yaml.safe_dump(head | {"spec": spec}))

    @asynccontextmanager
    async def running(self, command):
        """Run it until the block ends, which begins when it is ready and can be asked."""
        process = program.Program(command, "--config", self.folder / "dnsproxy.yaml", error=self.log)

        def ready():
            assert process.poll() is None, self.log.read_text()
            with suppress(OSError):  # the admin socket of `dyndns` comes a moment later
                return '"event": "ready"' in self.log.read_text() and self.admin("GET", "/readyz")
            return False

        try:
            await self.until(ready)
            yield process
        finally:
            process.terminate()
            code = await asyncio.to_thread(process.wait, PATIENCE)
        assert code == 0, self.log.read_text()

    async def until(self, condition):
        """Wait in a thread, because the provider runs in this one."""
        return await asyncio.to_thread(wait_for, condition, "the daemon")

    def admin(self, method, path):
        status, body = ask_admin(self.folder / "admin.sock", method, path)
        assert status == 200, body
        return body

    async def tells(self, words):
        """Wait until health checks tell of a trouble with the records."""
        await self.until(lambda: words in str(self.admin("GET", "/readyz")["notes"]))

    async def published(self):
        """Wait until the record is right."""
        await self.until(
            lambda: [each["status"]["lastResult"] for each in self.admin("GET", "/v1/domains")] == [True]
        )

    def ask(self, name):
        """Return the code and the records of an answer."""
        query = dns.message.make_query(f"{name}.demo.test", "A")
        answer = dns.query.udp(query, "127.0.0.1", port=self.port, timeout=PATIENCE)
        return answer.rcode(), [str(record) for rrset in answer.answer for record in rrset]


@pytest.fixture
def daemon(tmp_path, ca, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", ca.cafile)
    return Daemon(tmp_path)


async def test_an_address_is_published_once_and_its_password_is_shown_nowhere(daemon, ca):
    daemon.write("www.ipv4", IPV4)
    hook, state = daemon.folder / "hook", daemon.folder / "state" / "state.db"
    async with serving(strato, ca.context) as web:
        daemon.record(web.port)
        for _ in range(2):
            async with daemon.running("dyndns"):
                await daemon.published()
                await daemon.until(lambda: hook.exists() and "DynDnsUpdateCompleted" in hook.read_text())
    (seen,) = web.seen
    assert seen.query == {"hostname": "www.example.de", "myip": IPV4}
    for told in (daemon.log.read_text(), hook.read_text(), seen.target, state.read_bytes().decode("latin-1")):
        assert SECRET not in told


async def test_a_halt_is_told_at_the_next_start_and_wherever_one_looks(daemon, ca):
    daemon.write("www.ipv4", IPV4)
    daemon.write("password", "wrong")
    async with serving(strato, ca.context) as web:
        daemon.record(web.port)
        async with daemon.running("run"):
            await daemon.tells("halted: badauth")
        async with daemon.running("run"):
            await daemon.until(lambda: "DynDnsUpdateHalted" in daemon.log.read_text())
            await daemon.tells("halted: badauth")
            for command in (["status"], ["domains", "show", "www.example.de"]):
                shown = program.run(*command, "--config", daemon.folder / "dnsproxy.yaml").stdout
                assert "user name or password is wrong" in shown, command
    assert len(web.seen) == 1


async def test_no_range_that_is_allowed_publishes_loopback(daemon, ca):
    daemon.write("www.ipv4", "127.0.0.1")
    daemon.write("www.ipv6", IPV6)
    async with serving(strato, ca.context) as web:
        daemon.record(web.port, families=["ipv4", "ipv6"], allowRanges=["0.0.0.0/0"])
        async with daemon.running("dyndns"):
            await daemon.published()
    assert [seen.query["myip"] for seen in web.seen] == [IPV6]


async def test_a_line_without_ipv6_gets_its_ipv4_published_once_with_and_without_the_proxy(daemon, ca):
    daemon.write("www.ipv4", IPV4)
    async with serving(strato, ca.context) as web:
        daemon.record(web.port, families=["ipv4", "ipv6"])
        async with daemon.running("dyndns") as process:
            # The health check has this note for only two seconds, which a busy machine can miss.
            await daemon.until(lambda: "cannot detect the IPv6 address" in daemon.log.read_text())
            daemon.record(web.port, families=["ipv4", "ipv6"], interval=10)
            process.send_signal(signal.SIGHUP)
            await daemon.published()
        async with daemon.running("run"):
            await daemon.published()
    assert [seen.query["myip"] for seen in web.seen] == [IPV4]


BAD_SECRET = "{apiVersion: v1, kind: Secret, metadata: {name: strato}, data: {password: '%%%'}}"
FAULTS = {  # the change of the record, those of files, and the words that tell of it
    "a document that is no YAML": ({}, {"policies/domain.yaml": "kind: Domain\nspec: ["}, "domain.yaml:"),
    "a wrong password": ({}, {"password": "wrong"}, "halted: badauth"),
    "no password": ({}, {"password": None}, "waiting-for-secret"),
    "a source with garbage": ({}, {"other.ipv4": "\0garbage"}, "waiting-for-address"),
    "a provider that refuses connections": (
        {"endpoint": "https://127.0.0.1:1/"},
        {},
        "cannot reach the provider",
    ),
    "a Secret without base64": (
        {"password": {"name": "strato"}},
        {"policies/secret.yaml": BAD_SECRET},
        "base64",
    ),
}


@pytest.mark.parametrize("fault", FAULTS)
async def test_no_fault_of_dyndns_changes_a_dns_answer_or_delays_a_policy(daemon, ca, fault):
    spec, files, words = FAULTS[fault]
    right = dns.rcode.NOERROR, ["192.0.2.10"]
    daemon.write("www.ipv4", IPV4)
    daemon.write("other.ipv4", IPV4)
    async with serving(strato, ca.context) as web:
        daemon.record(web.port)
        async with daemon.running("run"):
            await daemon.published()
            assert daemon.ask("www") == right
            assert daemon.ask("new") == (dns.rcode.NXDOMAIN, [])
            daemon.record(web.port, "other", **spec)  # another host, so that it is looked at now
            for name, text in files.items():
                if text is None:
                    (daemon.folder / name).unlink()
                else:
                    daemon.write(name, text)
            daemon.write("policies/policy.yaml", POLICY.replace("www.", "*."))
            daemon.admin("POST", "/v1/reload")
            assert daemon.ask("new") == (dns.rcode.NOERROR, ["192.0.2.11"])
            await daemon.tells(words)
            assert daemon.ask("www") == right
        async with daemon.running("run"):
            assert daemon.ask("www") == right
            await daemon.tells(words)
            assert daemon.ask("www") == right


@pytest.mark.parametrize("password", [SECRET, "wrong"])
async def test_without_the_proxy_doctor_checks_the_records(daemon, ca, password):
    daemon.write("www.ipv4", IPV4)
    daemon.write("password", password)
    case = checks.Case(daemon.folder / "dnsproxy.yaml", lambda: Admin(daemon.folder / "admin.sock"))
    async with serving(strato, ca.context) as web:
        daemon.record(web.port)
        async with daemon.running("dyndns"):
            await (daemon.published() if password == SECRET else daemon.tells("badauth"))
            found = await asyncio.to_thread(list, checks.examine(case))
    problems = [finding.code for check, finding in found if finding.severity != "note"]
    assert problems == ([] if password == SECRET else ["dyndns-failing"])
