"""A proxy inside the test's process, through the public names."""

import asyncio
import json
import os
import socket
import subprocess
import sys
from math import inf

import dns.asyncquery
import dns.message
import pytest
from helpers.commands.program import free_port
from helpers.patience import PATIENCE, hold_calls, soon
from helpers.router.home import document
from structlog.testing import capture_logs

from dnsproxy import DnsproxyError, DocumentError, Endpoint, Policies, Proxy, serve
from dnsproxy._api import events as api_events
from dnsproxy.daemon import clock

pytestmark = pytest.mark.network

ZONE = "$ORIGIN test.\n$TTL 600\n@ SOA ns hostmaster 1 60 60 60 60\none A 192.0.2.1\ntwo A 192.0.2.2\n"
POLICY = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: ci}
spec: {endpointSelector: {matchLabels: {role: ci}}, allow: [NAME.test]}
"""
CLIENT = "127.0.0.9"
JOB = Endpoint("job", addresses=[CLIENT], labels={"role": "ci"})


def allowing(name):
    return POLICY.replace("NAME", name)


def write_whole(path, text):
    """Replace a file in one step. The proxy watches its folder, and must not find the file empty."""
    new = path.with_name(".new")
    new.write_text(text)
    new.replace(path)


@pytest.fixture
def settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "zone").write_text(ZONE)
    (tmp_path / "policies.d").mkdir()
    (tmp_path / "policies.d" / "ci.yaml").write_text(allowing("one"))
    return {
        "listen": [f"127.0.0.1:{free_port()}"],
        "upstream": {"zone": "zone", "mark": 0},
        "sets": {"backend": "show"},
        "state": {"directory": "state"},
        "admin": {"socket": None, "listen": None},
    }


async def allowed(proxy):
    ((address, port),) = proxy.addresses
    answered = []
    for name in "one", "two":
        query = dns.message.make_query(f"{name}.test", "A")
        if (await dns.asyncquery.udp(query, address, PATIENCE, port, source=CLIENT)).answer:
            answered.append(name)
    return answered


@pytest.mark.loops
@pytest.mark.parametrize("from_file", [False, True])
async def test_the_folder_is_in_force_and_can_be_read_again(settings, tmp_path, from_file):
    (tmp_path / "dnsproxy.yaml").write_text(json.dumps(settings))
    policy = tmp_path / "policies.d" / "ci.yaml"
    async with serve("dnsproxy.yaml" if from_file else settings, endpoints=[JOB]) as proxy:
        os.chdir("/")
        assert await allowed(proxy) == ["one"]
        assert (proxy.state, proxy.enforcing, proxy.problem) == ("shown, not enforced", False, None)
        write_whole(policy, allowing("two"))
        await proxy.reload()
        assert await allowed(proxy) == ["two"]
        write_whole(policy, allowing("one..two"))
        with pytest.raises(DocumentError) as refused:
            await proxy.reload()
        assert [(problem.file, problem.line) for problem in refused.value.problems] == [(str(policy), 5)]
        assert await allowed(proxy) == ["two"]
    assert (proxy.state, proxy.addresses) == ("stopped", [])
    with pytest.raises(DnsproxyError, match="has stopped"):
        await proxy.set_endpoints([])


async def test_a_change_that_still_waits_when_the_proxy_stops_ends_with_an_error(settings, monkeypatch):
    async with serve(settings) as proxy:
        waits, goes_on = hold_calls(monkeypatch, proxy._daemon.rules, "publish")
        change = asyncio.ensure_future(proxy.set_endpoints([JOB]))
        await soon(waits.wait())
        assert await allowed(proxy) == ["one", "two"]  # The client is still a part of the host.
    goes_on.set()
    with pytest.raises(DnsproxyError, match="has stopped"):
        await soon(change)


async def test_an_added_endpoint_has_its_address_while_it_waits_for_the_disk(settings, monkeypatch):
    document = {"apiVersion": "dnsproxy/v1", "kind": "Endpoint", "metadata": {"name": "added"}}
    entered, proceed = asyncio.Event(), asyncio.Event()

    async def slow_disk(*_):
        entered.set()
        await proceed.wait()

    async with serve(settings) as proxy:
        monkeypatch.setattr(proxy._daemon.keeper, "remember", slow_disk)
        adding = asyncio.ensure_future(
            proxy._daemon.rules.add(document | {"spec": {"addresses": [CLIENT]}}, inf)
        )
        await soon(entered.wait())
        try:
            with pytest.raises(DocumentError, match="default/added and default/job both use"):
                await proxy.set_endpoints([JOB])
        finally:
            proceed.set()
        await soon(adding)


async def test_an_empty_selector_selects_the_endpoints_of_the_program(settings, tmp_path):
    for_all = allowing("two").replace("{matchLabels: {role: ci}}", "{}")
    (tmp_path / "policies.d" / "ci.yaml").write_text(for_all)
    async with serve(settings, endpoints=[JOB]) as proxy:
        assert await allowed(proxy) == ["two"]
        write_whole(tmp_path / "policies.d" / "ci.yaml", for_all.replace("ci", "all").replace("two", "one"))
        await proxy.reload()
        assert await allowed(proxy) == ["one"]


async def test_a_file_that_has_lost_its_settings_is_an_error(settings, tmp_path):
    (tmp_path / "dnsproxy.yaml").touch()
    with pytest.raises(DocumentError, match="may have been truncated"):
        await serve("dnsproxy.yaml").__aenter__()


async def test_the_program_replaces_policies_and_endpoints(settings):
    async with serve(settings, policies=Policies.from_text(allowing("two"))) as proxy:
        await proxy.set_endpoints([JOB])
        assert await allowed(proxy) == ["two"]
        await proxy.set_policies(Policies.from_text(allowing("one")))
        assert await allowed(proxy) == ["one"]
        await proxy.set_endpoints([Endpoint("job", addresses=[CLIENT])])
        assert await allowed(proxy) == ["one", "two"]


@pytest.mark.parametrize(
    ("endpoints", "message"),
    [
        ([Endpoint("a", addresses=["10.0.0.300"])], r"endpoint 'a': spec.addresses\[0\]"),
        ([Endpoint("a", addresses="10.0.0.3")], "spec.addresses: .*list"),
        ([Endpoint("a")], "addresses or macs are required"),
        ([JOB, Endpoint("twin", addresses=[CLIENT])], "both use the prefix"),
        ([JOB, JOB], "both use the name"),
        ([Endpoint("host", labels={"role": "ci"})], "both use the name"),
    ],
)
async def test_invalid_endpoints_change_nothing(settings, endpoints, message):
    with pytest.raises(DocumentError, match=message):
        await serve(settings, endpoints=endpoints).__aenter__()
    async with serve(settings, endpoints=[JOB]) as proxy:
        with pytest.raises(DocumentError, match=message):
            await proxy.set_endpoints(endpoints)
        assert await allowed(proxy) == ["one"]


@pytest.mark.parametrize("text", ["", "---\n"])
async def test_a_reload_keeps_the_policy_of_an_emptied_file(settings, tmp_path, text):
    async with serve(settings, endpoints=[JOB]) as proxy:
        write_whole(tmp_path / "policies.d" / "ci.yaml", text)
        with pytest.raises(DocumentError, match=r"ci\.yaml: is empty"):
            await proxy.reload()
        assert await allowed(proxy) == ["one"]


async def test_an_empty_text_replaces_no_policies(settings):
    async with serve(settings, policies=Policies.from_text(""), endpoints=[JOB]) as proxy:
        await proxy.set_policies(Policies.from_text(""))
        await proxy.set_policies(Policies.from_text(allowing("two")))
        for text in " \n", "---\n", "null":
            with pytest.raises(DocumentError, match="download: is empty"):
                await proxy.set_policies(Policies.from_text(text, filename="download"))
        assert await allowed(proxy) == ["two"]
        await proxy.set_policies(Policies.from_text("# no policies"))
        assert await allowed(proxy) == ["one", "two"]


@pytest.mark.parametrize(("key", "is_enforcing"), [("deny", False), ("allow", True)])
async def test_the_program_sees_a_flaw_that_was_there_at_the_start(settings, monkeypatch, key, is_enforcing):
    monkeypatch.setattr(Proxy, "state", "enforcing")  # That would take a firewall in the kernel.
    flawed = Policies.from_text(f"clients: [10.1.0.5]\n{key}: [ads.txt]")
    async with serve(settings, policies=flawed) as proxy:
        assert proxy.enforcing == is_enforcing
        assert ("write {file: ads.txt}" in (proxy.problem or "")) != is_enforcing
        await proxy.set_policies(Policies.from_text(allowing("two")))
        assert (proxy.enforcing, proxy.problem) == (True, None)


async def test_the_program_cannot_free_a_client_from_the_policy_of_its_file(settings, tmp_path):
    folder = tmp_path / "policies.d"
    selector = {"matchLabels": {"reserved:client": "10.1.0.5"}}
    (folder / "learned.yaml").write_text(
        document("EgressPolicy", "learned", endpointSelector=selector, allow=[])
    )
    (folder / "home.yaml").write_text("clients: [10.1.0.5, 10.1.0.6]\nmode: audit\nallow: []")
    async with serve(settings, policies=Policies.from_files(folder)) as proxy:
        (folder / "more.yaml").write_text("clients: [10.1.0.6]\ndeny: [two.test]")
        with pytest.raises(DocumentError, match=r"10\.1\.0\.6 would lose this policy"):
            await proxy.set_policies(Policies.from_files(folder))


@pytest.mark.parametrize("key", ["directory", "saved"])
async def test_a_folder_in_the_settings_is_not_ignored_for_the_programs_policies(settings, key):
    with pytest.raises(DocumentError, match=f"policy.{key}: this directory would not be read"):
        await serve(settings | {"policy": {key: "mine"}}, policies=Policies.from_text("")).__aenter__()


@pytest.mark.parametrize("error", [KeyError("mine"), SystemExit(3), ExceptionGroup("mine", [OSError()])])
async def test_an_exception_in_the_block_comes_out_unchanged(settings, error):
    with pytest.raises(type(error)) as raised:
        async with serve(settings):
            raise error
    assert raised.value is error


async def test_a_timeout_around_the_block_stops_the_proxy(settings):
    async def wait_too_long():
        async with asyncio.timeout(None) as limit, serve(settings):
            limit.reschedule(0)
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        await wait_too_long()
    async with serve(settings, endpoints=[JOB]) as proxy:
        assert await allowed(proxy) == ["one"]


async def test_a_failure_of_the_proxy_ends_the_block(settings, monkeypatch):
    is_running = asyncio.Event()

    async def broken_clock(*_):
        await is_running.wait()
        raise ZeroDivisionError

    async def wait():
        async with serve(settings):
            is_running.set()
            await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(clock, "keep_time", broken_clock)
        with pytest.raises(ZeroDivisionError):
            await soon(wait())
    async with serve(settings, endpoints=[JOB]) as proxy:
        assert await allowed(proxy) == ["one"]


@pytest.mark.parametrize("taken", ["listen", "metrics"])
async def test_a_failed_start_can_be_repeated(settings, taken):
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        clash = {"listen": [address]} if taken == "listen" else {"metrics": {"listen": address}}
        with pytest.raises(DnsproxyError, match=address.partition(":")[2]):
            await serve(settings | clash).__aenter__()
    async with serve(settings, endpoints=[JOB]) as proxy:
        assert await allowed(proxy) == ["one"]


async def test_a_reader_gets_events_until_the_proxy_stops(settings):
    subscribed = asyncio.Event()

    async def read(proxy):
        with proxy.events() as events:
            subscribed.set()
            return [event async for event in events]

    async with asyncio.TaskGroup() as tasks, serve(settings, endpoints=[JOB]) as proxy:
        reader = tasks.create_task(read(proxy))
        await subscribed.wait()
        await allowed(proxy)
    request, response, denial, *_ = reader.result()
    assert (request.name, request.verdict, request.client) == ("one.test", "allowed", CLIENT)
    assert (response.type, response.addresses, response.data["rcode"]) == (
        "response",
        ("192.0.2.1",),
        "NOERROR",
    )
    assert (denial.endpoint, denial.name, denial.verdict) == ("default/job", "two.test", "denied")


async def test_a_slow_reader_is_told_how_many_events_it_has_lost(settings, monkeypatch):
    async with serve(settings, endpoints=[JOB]) as proxy:
        with proxy.events() as complete:
            monkeypatch.setattr(api_events, "READER", 2000)
            with proxy.events() as events:
                for _ in range(3):
                    await allowed(proxy)
        dropped, *kept = [event async for event in events]
        assert dropped.type == "dropped"
        assert dropped.data["count"] + len(kept) == len([event async for event in complete])


PROGRAM = """
import asyncio, json, logging, os, signal, sys
import dnsproxy

async def main():
    os.environ.update(LISTEN_PID=str(os.getpid()), LISTEN_FDS="1")
    async with dnsproxy.serve(json.loads(sys.argv[1])) as proxy:
        await proxy.reload()
        assert os.environ["LISTEN_FDS"] == "1"
        assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL

logging.basicConfig(level="INFO", format="%(name)s: %(message)s")
asyncio.run(main())
"""


def test_the_program_keeps_its_output_its_signals_and_its_service_manager(settings):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as systemd:
        systemd.bind("notify")
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM, json.dumps(settings)],
            env=os.environ | {"NOTIFY_SOCKET": "notify"},
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            check=False,
        )
        assert (done.returncode, done.stdout) == (0, ""), done.stderr
        assert "dnsproxy: ready listen=" in done.stderr
        with pytest.raises(BlockingIOError):
            systemd.recv(100)


async def test_a_removed_setting_in_a_mapping_is_ignored_with_a_note(settings):
    with capture_logs() as logs:
        async with serve(settings | {"defaults": "0.12.0"}, endpoints=[JOB]) as proxy:
            assert await allowed(proxy) == ["one"]
    assert "defaults: this setting no longer has any effect" in logs[0]["note"]


async def test_a_query_log_that_cannot_be_opened_is_an_error(settings):
    unwritable = "/proc/sys/kernel/ostype"  # even for root
    with pytest.raises(DocumentError, match="ostype: cannot be written"):
        await serve(settings | {"events": {"file": unwritable}}).__aenter__()
