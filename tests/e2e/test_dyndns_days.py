"""DynDNS as the whole program over hours and days, on a clock that jumps (libfaketime).

After each jump a request to the admin socket wakes the program. The next jump waits until no record is due.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, asynccontextmanager, suppress
from datetime import datetime
from itertools import pairwise
from pathlib import Path

import pytest
import yaml
from helpers import needs
from helpers.dyndns.web_server import authority, reply, serving
from helpers.netns import network_namespace
from helpers.patience import PATIENCE, wait_for
from helpers.router import pihole
from helpers.router.sites import NSD, ask_admin

LIBRARY = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
pytestmark = [pytest.mark.network, pytest.mark.skipif(LIBRARY is None, reason="needs libfaketime")]

MINUTE = 60
SECRET = "geheim:Pa55/w@rd#?"
IPV4, OTHER, IPV6, OTHER6 = "93.184.216.34", "93.184.216.35", "2a01:238:1::1", "2a01:238:1::2"


@pytest.fixture(scope="module")
def ca(tmp_path_factory):
    return authority(tmp_path_factory.mktemp("ca"))


class Line:
    """A line to the internet with some records, the program that keeps them, and its clock."""

    def __init__(self, folder, port, ca):
        self.folder, self._port, self._ahead = folder, port, 0.0
        (folder / "policies").mkdir()
        settings = {"policy": {"directory": "policies"}, "state": {"directory": "state"}}
        settings |= {"admin": {"socket": "admin.sock"}}
        settings |= {"dyndns": {"hook_command": ["/bin/sh", "-c", f"cat >> {folder}/hook"]}}
        (folder / "dnsproxy.yaml").write_text(yaml.safe_dump(settings))
        (folder / "password").write_text(SECRET)
        (folder / "clock").write_text("+0")
        self.environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(sys.path), "SSL_CERT_FILE": ca.cafile, "DNSPROXY_LOOP": "asyncio",
            "LD_PRELOAD": str(LIBRARY), "FAKETIME_NO_CACHE": "1",
            "FAKETIME_TIMESTAMP_FILE": str(folder / "clock"),
        }  # fmt: skip

    @property
    def now(self):
        return time.time() + self._ahead

    def add(self, host, ipv4=IPV4, ipv6=None, **spec):
        """Write the document of a record, and the files with its addresses."""
        self.move(host, ipv4, ipv6)
        families = ["ipv4"] if ipv6 is None else ["ipv4", "ipv6"]
        spec.setdefault("fqdn", f"{host}.example.de")
        spec |= {"endpoint": f"https://127.0.0.1:{self._port}/nic/update"}
        spec |= {"password": {"file": str(self.folder / "password")}, "families": families}
        spec |= {"sources": {each: [f"file:{self.folder}/{host}.{each}"] for each in families}}
        document = {"apiVersion": "dyndns.contrib.strato.com/v1alpha1", "kind": "Domain"}
        document |= {"metadata": {"name": host}, "spec": spec}
        (self.folder / "policies" / f"{host}.yaml").write_text(yaml.safe_dump(document))

    def move(self, host, ipv4, ipv6=None):
        """Change the addresses of a record's line; an empty one is none."""
        (self.folder / f"{host}.ipv4").write_text(ipv4)
        (self.folder / f"{host}.ipv6").write_text(ipv6 or "")

    @asynccontextmanager
    async def running(self, *wrapper, program="dyndns"):
        command = [*wrapper, sys.executable, "-m", "dnsproxy", program]
        with (self.folder / "log").open("w") as log:
            process = subprocess.Popen(  # noqa: ASYNC220 - it takes a moment
                [*command, "--config", self.folder / "dnsproxy.yaml"],
                env=self.environment,
                stdout=log,
                stderr=log,
            )
        try:
            await self._rest()
            yield process
        finally:
            process.terminate()
            code = await asyncio.to_thread(process.wait, PATIENCE)
            # libfaketime leaves these behind if the process that made them has executed another program.
            for name in ("faketime_shm", "sem.faketime_sem"):
                Path(f"/dev/shm/{name}_{process.pid}").unlink(missing_ok=True)  # noqa: ASYNC240 - in memory
        assert code == 0, self.said()

    def amend(self, **settings):
        with (self.folder / "dnsproxy.yaml").open("a") as file:
            yaml.safe_dump(settings, file)

    def command(self, *words):
        command = [sys.executable, "-m", "dnsproxy", *words, "--config", self.folder / "dnsproxy.yaml"]
        return subprocess.run(command, capture_output=True, text=True, check=False, timeout=PATIENCE)

    def said(self):
        return (self.folder / "log").read_text()

    async def told(self, reason):
        """Wait until the hook was told of something. Its timeout counts the jumps too."""
        hook = self.folder / "hook"
        await asyncio.to_thread(wait_for, lambda: hook.exists() and reason in hook.read_text(), reason)

    def records(self):
        """Return the status of each record by host."""
        with suppress(OSError):  # it does not listen yet
            status, found = ask_admin(self.folder / "admin.sock", "GET", "/v1/domains")
            return {each["metadata"]["name"]: each["status"] for each in found} if status == 200 else {}
        return {}

    async def pass_time(self, seconds):
        """Let time pass in one jump, and wait until all that is due was done."""
        self.set_ahead(self._ahead + seconds)
        await self._rest()

    def set_ahead(self, seconds):
        """Set all clocks of the program: so many seconds ahead of the real ones."""
        self._ahead = seconds
        # Debian 13's libfaketime ends a program that finds the file empty, so it is replaced in one step.
        draft = self.folder / "clock.new"
        draft.write_text(f"{seconds:+.3f}")
        draft.replace(self.folder / "clock")

    async def _rest(self):
        def resting():
            due = [datetime.fromisoformat(each["nextRun"]).timestamp() for each in self.records().values()]
            return due and min(due) > self.now

        await asyncio.to_thread(wait_for, resting, "a rest")


@asynccontextmanager
async def provider(folder, ca, answers=None):
    """Play the provider; yield a line and the requests: for each host, their times and addresses."""
    requests = defaultdict(list)

    def answer(seen):
        host = seen.query["hostname"].split(".")[0]
        requests[host].append((line.now, seen.query["myip"]))
        return (answers or {}).get(host) or reply(200, f"good {seen.query['myip']}")

    async with serving(answer, ca.context) as web:
        line = Line(folder, web.port, ca)
        yield line, requests


@pytest.mark.exhaustive
async def test_half_a_day_with_trouble_on_three_lines(tmp_path, ca):
    busy = reply(503, "busy", Retry_After="1")
    async with provider(tmp_path, ca, {"busy": busy}) as (line, requests):
        line.add("busy", interval=10)
        line.add("turns", interval=10)
        line.add("shared", ipv6=IPV6, interval=10)
        line.add("away", interval=10)
        async with line.running():
            while len(requests) < 4:
                await line.pass_time(2)
            line.move("shared", "100.64.7.7", OTHER6)
            line.move("away", "")
            for step in range(78):
                line.move("turns", (OTHER, IPV4)[step % 2])
                await line.pass_time(10 * MINUTE)
                if "IpAddressLost" in line.said():
                    break
            await line.told("IpAddressLost")
    assert len(requests["busy"]) <= 8, "pauses grow, although the provider says one second"
    assert 10 <= len(requests["turns"]) <= 13 + 6, "one in an hour after the third change back"
    assert "two internet connections" in line.said()
    assert [each for _, each in requests["shared"]] == [f"{IPV4},{IPV6}", OTHER6]


@pytest.mark.exhaustive
async def test_ten_records_are_not_updated_at_one_moment(tmp_path, ca):
    async with provider(tmp_path, ca) as (line, requests):
        for number in range(10):
            line.add(f"host{number}")
        async with line.running():
            while len(requests) < 10:
                await line.pass_time(2)
    times = sorted(when for each in requests.values() for when, _ in each)
    assert len(times) == 10
    assert min(after - before for before, after in pairwise(times)) > 0.9


def fill(path):
    with suppress(OSError), path.open("wb", buffering=0) as file:
        while file.write(bytes(4096)):
            pass


@pytest.mark.kernel
async def test_on_a_full_disk_a_new_address_is_sent_once(tmp_path, ca):
    (tmp_path / "state").mkdir()
    small = (
        "unshare",
        "--mount",
        "sh",
        "-c",
        f'mount -t tmpfs -o size=512k none {tmp_path}/state; exec "$@"',
        "sh",
    )
    async with provider(tmp_path, ca) as (line, requests):
        line.add("www", interval=10)
        async with line.running(*small) as process:
            filling = Path(f"/proc/{process.pid}/root{tmp_path}/state/filling")
            fill(filling)
            line.move("www", OTHER)
            await line.pass_time(10 * MINUTE)
            filling.unlink()  # noqa: ASYNC240 - in memory
            sent = [address for _, address in requests["www"]]
            await line.pass_time(10 * MINUTE)
    assert sent == [address for _, address in requests["www"]] == [IPV4, OTHER]


@pytest.mark.kernel
async def test_after_a_start_of_the_host_nothing_is_sent_for_five_minutes(tmp_path, ca):
    (tmp_path / "boot").write_text("another\n")
    there = "/proc/sys/kernel/random/boot_id"
    anew = ("unshare", "--mount", "sh", "-c", f'mount --bind {tmp_path}/boot {there}; exec "$@"', "sh")
    async with provider(tmp_path, ca) as (line, requests):
        line.add("www", interval=10)
        async with line.running():
            while not requests:
                await line.pass_time(2)
        line.move("www", OTHER)
        line.set_ahead(20 - time.monotonic())  # the wall clock is wrong, and the host has run for 20 seconds
        async with line.running(*anew):
            await line.pass_time(4 * MINUTE)
            sent = [address for _, address in requests["www"]]
            await line.pass_time(1 * MINUTE)
    assert sent == [IPV4]
    assert [address for _, address in requests["www"]] == [IPV4, OTHER]


class Zone:
    """The provider's zone in NSD, behind Unbound. Unbound's cache runs on the clock of the line."""

    SERVER, RESOLVER = "127.0.0.2", "127.0.0.3"

    def __init__(self, line, stack):
        self._file, nsd, unbound = (line.folder / name for name in ("zone", "nsd.conf", "unbound.conf"))
        self._serial = 0
        self._write(OTHER)
        zones = f'zone:\n  name: example.de\n  zonefile: "{self._file}"'
        listen = f"  ip-address: {self.SERVER}"
        nsd.write_text(NSD.format(directory=line.folder, zones=zones, addresses=listen, nsid="zone"))
        unbound.write_text(
            f'server: username: "" chroot: "" pidfile: "" use-syslog: no interface: {self.RESOLVER}\n'
            'module-config: "iterator" do-not-query-localhost: no\n'
            f'forward-zone: name: "." forward-addr: {self.SERVER}\n'
        )
        self._nsd = stack.enter_context(subprocess.Popen(["nsd", "-d", "-c", nsd]))
        stack.callback(self._nsd.terminate)
        wait_for(lambda: self.address_at(self.SERVER) == OTHER, "NSD")
        resolver = stack.enter_context(
            subprocess.Popen(["unbound", "-d", "-c", unbound], env=line.environment)
        )
        stack.callback(resolver.terminate)
        wait_for(lambda: self.address_at(self.RESOLVER) == OTHER, "Unbound")

    def _write(self, address, *records):
        self._serial += 1
        head = f"$TTL 600\n@ SOA ns hostmaster {self._serial} 60 60 60 60\n@ NS ns\nwww A {address}"
        self._file.write_text("\n".join([head, *records, ""]))

    def set(self, address, *records):
        self._write(address, *records)
        self._nsd.send_signal(signal.SIGHUP)
        serial = f". {self._serial} 60"
        wait_for(lambda: serial in self.dig(self.SERVER, "example.de", "SOA"), "the new zone")

    def address_at(self, server):
        return self.dig(server, "www.example.de")

    def dig(self, server, *question):
        command = ["dig", "+short", "+tries=1", "+time=1", f"@{server}", *question]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


@pytest.fixture
def own_network():
    needs.programs("nsd", "unbound", "dig")
    with network_namespace(), ExitStack() as stack:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        yield stack


@pytest.mark.kernel
@pytest.mark.parametrize("program", ["dyndns", "run"])
async def test_a_changed_record_is_right_again_within_two_hours(tmp_path, ca, own_network, program):
    updates = []

    def answer(seen):
        updates.append(seen.query["myip"])
        zone.set(updates[-1])
        return reply(200, f"good {updates[-1]}")

    async def pass_minutes(count):
        for _ in range(count // 5):
            await line.pass_time(5 * MINUTE)

    async with serving(answer, ca.context) as web:
        line = Line(tmp_path, web.port, ca)
        zone = Zone(line, own_network)
        (tmp_path / "resolv.conf").write_text(f"nameserver {zone.RESOLVER}\n")
        # The proxy has no policy for the name, and must not need a resolv.conf.
        upstream = {"servers": [zone.RESOLVER]} if program == "run" else {"resolv_conf": "resolv.conf"}
        line.amend(upstream=upstream, listen=["127.0.0.1:5353"], sets={"backend": "show"})
        line.add("www")
        async with line.running(program=program):
            await pass_minutes(20)
            assert line.records()["www"]["dnsAddresses"] == [IPV4]
            assert "DnsMismatch" not in line.said(), "the cache had the former address at first"

            zone.set(OTHER)
            await pass_minutes(120)
            assert zone.address_at(zone.RESOLVER) == IPV4
            assert line.records()["www"]["lastResult"] is True

            zone.set(OTHER)
            await pass_minutes(120)
            shown, doctor = line.command("domains", "show", "www.example.de"), line.command("doctor")
    assert updates == [IPV4, IPV4]
    assert f"wrong in DNS: DNS has {OTHER} instead of {IPV4}. Another client" in shown.stdout
    assert f"in DNS       {OTHER}" in shown.stdout
    assert f"DNS has {OTHER}" in " ".join(doctor.stdout.split())
    assert doctor.returncode == 1


FILTER = "127.0.0.4"


def use_resolver(line, address):
    (line.folder / "resolv.conf").write_text(f"nameserver {address}\n")


def checked_zone(line, stack, *command, env=None):
    """Start the zone, and a filtering resolver in front of it, which the line asks."""
    zone = Zone(line, stack)
    stack.callback(stack.enter_context(subprocess.Popen(command, env=env)).terminate)
    wait_for(lambda: zone.address_at(FILTER) == OTHER, command[0])
    line.amend(upstream={"resolv_conf": "resolv.conf"})
    use_resolver(line, FILTER)
    return zone


async def after_hours(line, hours):
    for _ in range(2 * hours):
        await line.pass_time(31 * MINUTE)
    return line.records()


def dnsmasq(*options, cache_size=0):
    needs.programs("dnsmasq")
    basics = "-kRhz", f"-c{cache_size}", "--pid-file", "-C/dev/null", f"-a{FILTER}", f"-S{Zone.SERVER}"
    return "dnsmasq", *basics, *options


@pytest.mark.kernel
async def test_a_changed_record_is_noticed_behind_a_pihole(tmp_path, ca, own_network):
    async with provider(tmp_path, ca) as (line, requests):
        command = dnsmasq(*pihole.HABITS, "--user=root", cache_size=100)
        zone = checked_zone(line, own_network, *command, env=line.environment)
        zone.set(IPV4)
        line.add("www")
        async with line.running():
            assert (await after_hours(line, 1))["www"]["dnsAddresses"] == [IPV4]
            zone.set(OTHER)
            shown = (await after_hours(line, 3))["www"]
    assert shown["phase"] == "dns-mismatch"
    assert [address for _, address in requests["www"]] == [IPV4, IPV4]


@pytest.mark.kernel
async def test_an_alarm_ends_if_the_router_hides_the_corrected_record(tmp_path, ca, own_network):
    async with provider(tmp_path, ca) as (line, requests):
        # A router's protection against rebinding removes the addresses of its own prefix.
        zone = checked_zone(line, own_network, *dnsmasq(f"--bogus-nxdomain={IPV6}"))
        zone.set(IPV4, f"www AAAA {OTHER6}")
        line.add("www", ipv6=IPV6)
        async with line.running():
            assert (await after_hours(line, 9))["www"]["phase"] == "dns-mismatch"
            zone.set(IPV4, f"www AAAA {IPV6}")
            assert (await after_hours(line, 2))["www"]["phase"] == "dns-mismatch"
            shown = (await after_hours(line, 5))["www"]
    assert (shown["lastResult"], len(requests["www"])) == (True, 1)
    assert shown["lookupProblem"].startswith(f"could not check {IPV6}:")


@pytest.mark.kernel
async def test_an_invented_soa_record_is_no_deletion_but_that_of_the_apex_is(tmp_path, ca, own_network):
    needs.programs("smartdns")
    settings = tmp_path / "smartdns.conf"
    settings.write_text(
        f"bind {FILTER}:53\nserver {Zone.SERVER}\nforce-AAAA-SOA yes\nspeed-check-mode none\ncache-size 0\n"
        f"cache-persist no\ndualstack-ip-selection no\nlog-file {tmp_path}/smartdns.log\n"
    )
    async with provider(tmp_path, ca) as (line, _):
        zone = checked_zone(line, own_network, "smartdns", "-f", "-c", settings, "-p", tmp_path / "pid")
        zone.set(IPV4, f"@ A {IPV4}", f"@ AAAA {IPV6}", f"www AAAA {IPV6}")
        line.add("www", ipv6=IPV6)
        line.add("apex", ipv6=IPV6, fqdn="example.de")
        async with line.running():
            for shown in (await after_hours(line, 3)).values():
                assert shown["lastResult"], shown
                assert f"could not check {IPV6}: the resolver seems to filter" in shown["lookupProblem"]
            zone.set(IPV4, f"@ A {IPV4}")
            use_resolver(line, zone.RESOLVER)
            for shown in (await after_hours(line, 3)).values():
                assert "may have been deleted" in shown["message"]


@pytest.mark.kernel
async def test_further_addresses_get_a_remark_and_no_alarm(tmp_path, ca, own_network):
    async with provider(tmp_path, ca) as (line, requests):
        zone = checked_zone(line, own_network, *dnsmasq())
        zone.set(IPV4, f"www A {OTHER}", f"www AAAA {OTHER6}")
        line.add("www")
        async with line.running():
            assert (await after_hours(line, 2))["www"]["lastResult"]
            shown = line.command("domains", "show", "www.example.de")
            assert f"up to date: DNS also has {OTHER6}, {OTHER}," in shown.stdout
            assert shown.returncode == line.command("doctor").returncode == 0
            zone.set(IPV4)
            assert (await after_hours(line, 1))["www"]["message"] is None
            assert len(requests["www"]) == 1
            zone.set(OTHER)
            assert (await after_hours(line, 3))["www"]["phase"] == "dns-mismatch"
