from __future__ import annotations

import asyncio
import json
import sys

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from helpers.patience import until

from dnsproxy import config
from dnsproxy.dyndns.status import Event
from dnsproxy.errors import DnsproxyError
from dnsproxy.util.hook import ENVIRONMENT, Heartbeat, Hook

pytestmark = [pytest.mark.loops, pytest.mark.network]

EVENT = Event(0.0, "Normal", "DynDnsUpdateCompleted", "Domain default/www", "www.example.de", "ü %s")


async def test_a_program_reads_the_event(tmp_path):
    script = "import sys; open(sys.argv[1], 'w').write(sys.stdin.read())"
    await Hook([sys.executable, "-c", script, str(tmp_path / "out")])(EVENT)
    assert json.loads((tmp_path / "out").read_text()) == EVENT.row()


@pytest.mark.parametrize(
    ("command", "why"),
    [
        (["/nonexistent/program"], "cannot run /nonexistent/program: the file does not exist"),
        ([sys.executable, "-c", "raise SystemExit(3)"], "failed with exit code 3"),
    ],
)
async def test_a_program_that_fails_is_told_of(command, why):
    with pytest.raises(DnsproxyError, match=why):
        await Hook(command)(EVENT)


async def test_a_program_may_end_before_it_is_given_the_event(monkeypatch):
    start = asyncio.create_subprocess_exec

    async def start_and_outwait(*command, **options):
        process = await start(*command, **options)
        await process.wait()
        await until(process.stdin.is_closing)
        return process

    monkeypatch.setattr(asyncio, "create_subprocess_exec", start_and_outwait)
    await Hook(["true"])(EVENT)
    with pytest.raises(DnsproxyError, match="failed with exit code 1"):
        await Hook(["false"])(EVENT)


async def test_a_program_that_does_not_end_is_ended(tmp_path):
    mark = tmp_path / "pid"
    script = "import os, sys, time; open(sys.argv[1], 'w').write(str(os.getpid())); time.sleep(600)"
    with pytest.raises(DnsproxyError, match="timed out after"):
        await Hook([sys.executable, "-c", script, str(mark)], timeout=0.5)(EVENT)


async def test_a_program_gets_no_rights_and_no_secrets(tmp_path, monkeypatch):
    """With the rights of the daemon, or as root: neither those in use nor those of a marked file."""
    monkeypatch.setenv("DNS_PASSWORD", "secret")
    script = "cat /proc/self/status > $0; env | cut -d= -f1 >> $0"
    await Hook(["/bin/sh", "-c", script, str(tmp_path / "out")])(EVENT)
    lines = (tmp_path / "out").read_text().splitlines()
    told = dict(line.split(":\t") for line in lines if ":\t" in line)
    assert {int(told[key], 16) for key in ("CapPrm", "CapEff", "CapAmb")} == {0}
    assert told["NoNewPrivs"] == "1"
    assert {line for line in lines if ":" not in line} <= {
        *ENVIRONMENT,
        "PWD",
        "OLDPWD",
        "SHLVL",
        "_",
        "LC_CTYPE",
    }


class Service:
    def __init__(self, status: int) -> None:
        self.status, self.got = status, []

    async def __aenter__(self):
        app = web.Application()
        app.router.add_post("/token", self.take)
        app.router.add_get("/{path:.*}", self.beat)
        self.runner = web.AppRunner(app)
        await self.runner.setup()
        site = web.TCPSite(self.runner, "127.0.0.1", 0)
        await site.start()
        self.url = f"http://127.0.0.1:{self.runner.addresses[0][1]}/token"
        return self

    async def __aexit__(self, *_):
        await self.runner.cleanup()

    async def beat(self, request):
        self.got.append(request.path_qs)
        return web.Response(status=self.status)

    async def take(self, request):
        self.got.append((request.headers["User-Agent"].split("/")[0], await request.json()))
        return web.Response(status=self.status, headers={"Location": "/token"})


async def test_a_service_is_posted_the_event():
    async with Service(204) as service:
        await Hook(url=service.url)(EVENT)
    assert service.got == [("dnsproxy", EVENT.row())]


@pytest.mark.parametrize("status", [302, 404, 500])
async def test_a_service_that_does_not_take_it_is_told_of_without_its_token(status):
    async with Service(status) as service:
        with pytest.raises(DnsproxyError, match=f"returned HTTP {status}") as caught:
            await Hook(url=service.url)(EVENT)
    assert "token" not in str(caught.value)
    assert len(service.got) == 1


async def test_a_service_that_is_not_there_is_told_of_without_its_token():
    server = await asyncio.start_server(lambda *_: None, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    server.close()
    await server.wait_closed()
    with pytest.raises(DnsproxyError, match="cannot reach the service") as caught:
        await Hook(url=f"http://127.0.0.1:{port}/token")(EVENT)
    assert "token" not in str(caught.value)


@pytest.mark.parametrize(
    ("query", "trouble"), [("a=b", "/token/fail?a=b"), ("status=up&msg=OK", "/token?status=down&msg=OK")]
)
async def test_a_heartbeat_tells_good_and_bad_apart(query, trouble):
    async with Service(200) as service:
        heartbeat = Heartbeat(f"{service.url}?{query}")
        await heartbeat(well=True)
        await heartbeat(well=False)
    assert service.got == [f"/token?{query}", trouble]


@pytest.mark.parametrize("key", ["hook_url", "heartbeat_url"])
@pytest.mark.parametrize("url", ["hooks.example/s3cret", "htps://hooks.example/?key=s3cret"])
def test_an_invalid_url_in_the_settings_is_reported_without_its_token(key, url):
    with pytest.raises(DnsproxyError, match=f"dyndns.{key}: ") as caught:
        config.read(f"dyndns:\n  {key}: {url}\n", "dnsproxy.yaml")
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    "url",
    [
        "http://me:s3cret@127.0.0.1\N{FULLWIDTH SOLIDUS}ping",
        "http://[s3cret]/ping",
        "http://127.0.0.1:s3cret/ping",
        "http:///s3cret",
    ],
)
async def test_a_url_that_cannot_be_parsed_is_reported_without_its_token(url):
    with pytest.raises(DnsproxyError) as of_hook:
        await Hook(url=url)(EVENT)
    with pytest.raises(DnsproxyError) as of_heartbeat:
        await Heartbeat(url)(well=False)
    assert "s3cret" not in f"{of_hook.value} {of_heartbeat.value}"


@pytest.mark.parametrize("command", [["./notify.sh"], ["sh", "./notify.sh"]])
async def test_a_script_beside_the_settings_runs_unless_the_working_directory_has_one(
    tmp_path, monkeypatch, command
):
    for name in "etc", "cwd":
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "cwd")
    hook = Hook(command, folder=config.read("log:", str(tmp_path / "etc/dnsproxy.yaml")).folder)
    for name in "etc", "cwd":
        script = tmp_path / name / "notify.sh"
        script.write_text(f"#!/bin/sh\necho {name} >>{tmp_path}/ran\n")
        script.chmod(0o755)
        await hook(EVENT)
    assert (tmp_path / "ran").read_text().split() == ["etc", "cwd"]


async def test_the_service_is_called_although_the_program_fails():
    bodies, failures = [], {}

    async def receive(request):
        bodies.append(await request.json())
        return web.Response()

    async with RawTestServer(receive) as server:
        with pytest.raises(DnsproxyError, match="cannot run"):
            await Hook(["curl -u me:secret"], str(server.make_url("/")), failures=failures)(EVENT)
    assert bodies == [EVENT.row()]
    assert list(failures) == ["dyndns.hook_command"]
    assert "secret" not in str(failures)
