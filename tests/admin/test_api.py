"""The API over its unix socket: what each call answers, how it fails, and that nothing waits for it."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import aiohttp
import pytest
from helpers.commands.admin_world import CI, WEB, World
from helpers.commands.program import free_port
from helpers.patience import hold_calls, soon, until
from pydantic import TypeAdapter
from structlog.testing import capture_logs

from dnsproxy.admin import api, drafts, server
from dnsproxy.admin.drafts import SavedRow
from dnsproxy.admin.history import SampleRow
from dnsproxy.admin.parameters import OfAdded, OfAudit, OfClean, OfClient, OfDraft, OfGrant, OfRecipient
from dnsproxy.admin.reviews import ReviewRow
from dnsproxy.admin.state import BUDGET, TEXT_COST
from dnsproxy.errors import Cause, KernelError, SetError
from dnsproxy.linux.interfaces import Neighbour
from dnsproxy.observe.querylog import READER
from dnsproxy.proxy.events import EVENT, ConnectionEvent, RequestEvent, ResponseEvent
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.rules.pattern import match_pattern
from dnsproxy.wire import names

pytestmark = pytest.mark.network


@asynccontextmanager
async def asking(world: World, tmp_path):
    """Yield a function that does one call: status, decoded body."""
    path = tmp_path / "admin.sock"
    port = ("127.0.0.1", free_port())  # opens with a link to the page
    async with server.serve(world.state, path=path, listen=port), _session(path) as session:

        async def call(method: str, target: str, /, body=None, **parameters):
            async with session.request(method, f"http://d{target}", params=parameters, json=body) as answer:
                return answer.status, json.loads(await answer.read())

        call.session = session
        yield call


def _session(path) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(path)))


def busy() -> World:
    world = World()
    world.learn(CI, "www.example.com", "93.184.216.34", "93.184.216.35")
    world.learn(CI, "api.example.com", "198.41.0.4")
    world.learn(WEB, "a.example.org", "93.184.216.34")
    world.learn(CI, "old.example.com", "198.41.0.5", ttl=60)
    world.now += 100
    world.collect()
    world.ask("denied.example.net")
    return world


ADDED = {"addresses": "192.0.2.7"}
DRAFT = {"endpoint": CI, "target": "api.example.net"}
GRANT = {"endpoint": CI, "name": "api.example.net", "port": 443, "seconds": 600}


def target(operation) -> str:
    changes = "/endpoints/" in operation.path and operation.method != "GET"
    name = "www.example.de" if "/domains/" in operation.path else "added" if changes else "ci"
    return operation.path.format(namespace="default", name=name, address="93.184.216.34", number=1)


async def test_a_huge_body_gets_a_short_400(tmp_path):
    keys = json.dumps({f"k{number}": 1 for number in range(70_000)})
    async with asking(World(), tmp_path) as call:
        for body in "[" * 500_000, '{"a":' * 100_000, keys, json.dumps({"name": "!" * 500_000}):
            async with call.session.post("http://d/v1/grants", data=body) as answer:
                assert answer.status == 400
                assert len(await answer.read()) < 500


# Reviews and changes of saved policies need files, so tests/e2e/test_review.py has their answers.
ANSWERED = [operation for operation in api.OPERATIONS if operation.answer not in (str, ReviewRow, SavedRow)]


@pytest.mark.parametrize("operation", ANSWERED, ids=lambda each: f"{each.method} {each.path}")
async def test_every_answer_has_its_type(operation, tmp_path):
    world = busy()
    world.configure(directory=tmp_path)
    parameters = {OfClean: {"matchpattern": "*.example.com"}, OfAdded: ADDED, OfGrant: GRANT, OfDraft: DRAFT}
    parameters |= {OfAudit: {"endpoint": CI, "seconds": 60}, OfRecipient: {"endpoint": CI}}
    given = (parameters | {OfClient: {"address": "10.9.0.1"}}).get(operation.query, {})
    if operation.body:
        given = {"body": {"files": {}}}
    world.state.history.append(SampleRow(world.state.time(world.now), 1.0, 0.0, 0.0, None, None, 2))
    world.state.neighbours = lambda: {bytes((10, 9, 0, 1)): Neighbour(b"\2" * 6, 1.0, inside=True)}
    async with world.writing(), asking(world, tmp_path) as call:
        if operation.method == "DELETE" or operation.path.endswith("/gate"):
            await call("PUT", "/v1/endpoints/default/added", **ADDED)
        if "/clients" in operation.path:
            await call("PUT", "/v1/endpoints/default/wide", addresses="10.9.0.0/16")
        if operation.path == "/v1/lookups/latest":
            world.ask("www.example.com", peer=("10.1.0.5", 40_000))
        if "/variants" in operation.path:
            world.ask("denied.example.org")
            world.ask("denied.example.org.lan")
        if "/answers" in operation.path:
            world.state.exchange.seen.answer(CI, "stripped", bytes((127, 0, 0, 2)), b"\3org\0", world.now)
        if "/workloads" in operation.path:
            container = Endpoint("docker", "job", {"app": "job"}, (), source="docker")
            world.enforce(replace(world.force, endpoints=world.endpoints.beside([container])))
        if "/audits" in operation.path:
            world.state.plan.governs = lambda _: True
        if "/grants" in operation.path:
            await call("POST", "/v1/grants", **GRANT)
        status, body = await call(operation.method, target(operation), **given)
    assert status == 200, body
    TypeAdapter(operation.answer).validate_json(json.dumps(body), strict=True)
    assert body


async def test_a_list_is_an_array_with_a_row_in_each_line(tmp_path):
    async with asking(busy(), tmp_path) as call:
        async with call.session.get("http://d/v1/lookups") as answer:
            text = await answer.text()
            assert answer.content_type == "application/json"
        first, *lines, last, end = text.split("\n")
        assert (first, last, end) == ("[", "]", "")
        assert len(lines) == 4
        assert [json.loads(line.removesuffix(",")) for line in lines] == json.loads(text)
        status, empty = await call("GET", "/v1/lookups", matchpattern="none.example.com")
        assert (status, empty) == (200, [])


async def test_lookups_are_chosen_by_parameters(tmp_path):
    async with asking(busy(), tmp_path) as call:

        async def names(**given):
            status, found = await call("GET", "/v1/lookups", **given)
            assert status == 200
            return {row["fqdn"] for row in found}

        assert await names(matchpattern="WWW.example.com") == {"www.example.com."}
        assert await names(cidr="93.184.216.34") == {"www.example.com.", "a.example.org."}
        assert await names(endpoint="web") == {"a.example.org."}
        assert await names(source="connection") == {"old.example.com."}


@pytest.mark.parametrize("client", ["default/ci", "ci", "10.1.0.5"])
async def test_an_endpoint_is_chosen_by_name_or_by_address(client, tmp_path):
    async with asking(busy(), tmp_path) as call:
        _, found = await call("GET", f"/v1/lookups?endpoint={client}")
    assert {row["endpoint-id"] for row in found} == {CI}


@pytest.mark.parametrize(("connections", "pairs"), [({}, 3), ({"connections": "true"}, 4)])
async def test_what_goes_is_shown_first_and_then_forced_out(tmp_path, connections, pairs):
    world = busy()
    given = {"matchpattern": "*.example.com", "endpoint": CI, **connections}
    async with world.writing(), asking(world, tmp_path) as call:
        status, shown = await call("DELETE", "/v1/lookups", **given, **{"dry-run": "true"})
        assert status == 200
        states = {row["fqdn"]: row["connection"] for row in shown}
        assert states == {
            "www.example.com.": None,
            "api.example.com.": None,
            **({"old.example.com.": "new"} if connections else {}),
        }
        assert sum(len(row["ips"]) for row in shown) == pairs
        assert len(world.caches.endpoints[CI]) == 2
        assert await call("DELETE", "/v1/lookups", **given) == (200, {"pairs": pairs})
        assert len(world.caches.endpoints[CI]) == 0
        assert len(world.caches.zombies[CI]) == (0 if connections else 4)
        assert len(world.caches.endpoints[WEB]) == 1


async def test_connections_are_cut_when_asked_for_and_not_by_cleaning_twice(tmp_path):
    world = World()
    world.learn(CI, "www.example.com", "93.184.216.34")
    async with world.writing(), asking(world, tmp_path) as call:
        for pairs in (1, 0):
            world.now += 1
            assert await call("DELETE", "/v1/lookups", matchpattern="*") == (200, {"pairs": pairs})
        assert len(world.caches.zombies[CI]) == 1
        assert any(world.sets.kernel.values())
        world.learn(CI, "api.example.com", "198.41.0.4")
        world.now += 1
        everything = {"matchpattern": "*", "connections": "true"}
        assert await call("DELETE", "/v1/lookups", **everything) == (200, {"pairs": 2})
        assert not any(world.sets.kernel.values())


async def test_an_endpoint_with_its_rules_and_sets(tmp_path):
    async with asking(busy(), tmp_path) as call:
        status, row = await call("GET", "/v1/endpoints/shop/web")
    assert status == 200
    assert row["endpoint-id"] == WEB
    assert {rule["policy"] for rule in row["rules"]} == {"EgressPolicy shop/web"}
    assert "inet dnsproxy ep.shop.web.addr4" in row["sets"]


async def test_what_the_kernel_lost_is_found_and_repaired(tmp_path):
    world = World()
    async with world.writing(), asking(world, tmp_path) as call:
        world.learn(CI, "www.example.com", "93.184.216.34")
        await call("POST", "/v1/sets/resync")
        await call("POST", "/v1/sets/resync")  # a read right after a write is not trusted
        spec = next(each for each, content in world.sets.kernel.items() if content)
        key = next(iter(world.sets.kernel[spec]))
        del world.sets.kernel[spec][key]  # and no event tells
        _, found = await call("GET", "/v1/sets/verify", endpoint=CI)
        row = next(each for each in found if each["set"] == str(spec))
        assert (row["missing"], row["extra"]) == (1, 0)
        assert row["examples"][0]["name"] == "www.example.com."
        status, done = await call("POST", "/v1/sets/resync")
        assert (status, done) == (200, {"drift": 1, "repaired": True, "problem": None})
        assert key in world.sets.kernel[spec]


async def test_a_set_that_was_just_being_written_is_no_difference(tmp_path):
    world = World()
    async with world.writing(), asking(world, tmp_path) as call:
        world.learn(CI, "www.example.com", "93.184.216.34")
        await call("POST", "/v1/sets/resync")
        contents = {spec: [{}, dict(content)] for spec, content in world.sets.kernel.items()}

        async def read(spec):
            return contents[spec].pop(0)

        world.sets.read = read
        _, found = await call("GET", "/v1/sets/verify", endpoint=CI)
    assert {(row["missing"], row["extra"]) for row in found} == {(0, 0)}
    assert sum(not left for left in contents.values()) == 1, (
        "only the one that seemed to differ is read again"
    )


async def test_sets_that_cannot_be_read_or_repaired_say_why(tmp_path):
    world = World()

    async def read(spec):
        raise SetError(Cause.SET_MISSING, f"there is no set {spec}")

    async def resync():
        raise KernelError("no nf_tables")

    world.sets.read = read
    world.manager.resync = resync
    async with asking(world, tmp_path) as call:
        _, found = await call("GET", "/v1/sets/verify", endpoint=WEB)
        assert [row["error"] for row in found] == [f"there is no set {row['set']}" for row in found]
        assert len(found) == 4
        assert await call("POST", "/v1/sets/resync") == (
            409,
            {"error": "the sets could not be repaired: no nf_tables"},
        )


async def test_an_endpoint_is_added_and_removed_without_a_file(tmp_path):
    world = World()
    async with asking(world, tmp_path) as call:
        path = "/v1/endpoints/default/box"
        status, row = await call(
            "PUT", path, addresses="192.0.2.7,2001:db8::/64", labels="app=ci", seconds="60"
        )
        assert (status, row["endpoint-id"], row["restricted"]) == (200, "default/box", True)
        assert row["addresses"] == ["192.0.2.7/32", "2001:db8::/64"]
        assert (await call("GET", path))[0] == 200
        assert await call("DELETE", path) == (200, {"removed": "default/box"})
        assert (await call("GET", path))[0] == 404


@pytest.mark.parametrize(
    ("method", "name", "given", "status", "said"),
    [
        ("PUT", "box", {}, 422, "addresses or macs are required"),
        ("PUT", "box", {"addresses": "10.1.0.5"}, 422, "both use the prefix 10.1.0.5/32"),
        ("PUT", "ci", {"addresses": "10.1.0.9"}, 422, "default/ci is defined in a policy file"),
        ("PUT", "box", {"addresses": "10.1.0.9", "seconds": "0"}, 400, "seconds"),
        ("DELETE", "ci", {}, 404, "it is defined in "),
    ],
)
async def test_an_endpoint_that_cannot_be_added_or_removed(tmp_path, method, name, given, status, said):
    world = World()
    async with asking(world, tmp_path) as call:
        code, row = await call(method, f"/v1/endpoints/default/{name}", **given)
        assert code == status
        assert said in str(row)
        assert world.endpoints is world.files.loaded.endpoints


async def test_a_grant_for_the_same_name_replaces_the_former_however_it_is_written(tmp_path):
    world = busy()
    async with world.writing(), asking(world, tmp_path) as call:
        for name in ("api.example.net", "API.example.net", "api.example.net."):
            assert (await call("POST", "/v1/grants", **GRANT | {"name": name}))[0] == 200
        _, found = await call("GET", "/v1/grants")
    assert [each["name"] for each in found] == ["api.example.net"]


async def test_rules_that_are_made_at_the_same_time_all_stay(tmp_path):
    world = busy()
    world.configure(directory=tmp_path)
    asked = [{"endpoint": CI, "target": f"{name}.example.net"} for name in "abcdef"]
    async with asking(world, tmp_path) as call:
        made = await asyncio.gather(*(call("POST", "/v1/policy/draft", **each) for each in asked))
    assert {status for status, _ in made} == {200}
    (file,) = tmp_path.glob("*.yaml")
    assert all(each["target"] in file.read_text() for each in asked)


async def test_the_author_of_a_rule_is_logged_although_the_browser_has_left(tmp_path, monkeypatch):
    world = busy()
    world.configure(directory=tmp_path)
    async with asking(world, tmp_path) as call:
        with capture_logs() as logs:
            await call("POST", "/v1/policy/draft", **DRAFT)
            (of_one_who_stayed,) = logs
            logs.clear()
            is_saving, may_save = hold_calls(monkeypatch, drafts, "write")
            reader, browser = await asyncio.open_unix_connection(tmp_path / "admin.sock")
            browser.write(b"POST /v1/policy/draft?endpoint=ci&target=b.example.net HTTP/1.0\r\n\r\n")
            await soon(is_saving.wait())
            browser.write_eof()
            await soon(reader.read())  # It returns when the daemon has closed its end too.
            browser.close()
            may_save.set()
            await until(lambda: logs)
    assert [(log["event"], log.get("by")) for log in logs] == [("rule written", of_one_who_stayed["by"])]


async def test_the_status_is_shown_also_while_the_kernel_does_not_answer(tmp_path):
    world = World()

    async def count_rules():
        raise KernelError("no nf_tables")

    async with world.writing(), asking(world, tmp_path) as call:
        _, row = await call("GET", "/v1/status")
        assert (row["state"], row["rules"]) == ("sets only", await world.sets.count_rules())
        world.sets.count_rules = count_rules
        status, row = await call("GET", "/v1/status")
        assert (status, row["rules"]) == (200, None)


async def test_a_reload_answers_with_the_faults_or_with_success(tmp_path):
    world = World()
    async with asking(world, tmp_path) as call:
        assert await call("POST", "/v1/reload") == (
            200,
            {"reloaded": True, "faults": [], "needs-restart": [], "notes": []},
        )
        world.files.faults = {"policies": "p.yaml:1:1: no"}
        status, body = await call("POST", "/v1/reload")
    assert (status, body["faults"]) == (422, ["p.yaml:1:1: no"])
    assert "keeping the previous configuration" in body["error"]
    assert world.files.reloads == 2


async def test_a_reload_tells_what_is_not_in_force(tmp_path):
    world = World()
    manager = world.state.manager
    manager.governor.closed = {CI: "the kernel refused a rule"}

    async def refused():
        raise KernelError("no memory")

    async with asking(world, tmp_path) as call:
        async with call.session.post("http://d/v1/reload") as answer:
            assert answer.headers["Dnsproxy-Warning"] == ("the rules of default/ci cannot be loaded")
        manager.problem, manager.in_force = "no memory", refused
        status, body = await call("POST", "/v1/reload")
    assert status == 409
    assert body["error"].endswith("is not updated yet: no memory")


async def test_a_pass_is_answered_with_what_it_knows_or_with_why_not(tmp_path):
    world = World()
    async with asking(world, tmp_path) as call:
        status, body = await call("POST", "/v1/conntrack/pass")
        assert (status, body["completed"], body["entries"]) == (200, 1, 17)
        world.unreadable = "no right to"
        status, body = await call("POST", "/v1/conntrack/pass")
        assert status == 409
        assert "no right to" in body["error"]
        _, body = await call("GET", "/v1/conntrack")
        assert (body["failures"], body["problem"]) == (1, "no right to")


async def test_health_names_what_is_not_ready(tmp_path):
    world = World()
    world.parts.served = ()
    async with asking(world, tmp_path) as call:
        assert await call("GET", "/livez") == (200, {"status": "ok"})
        for target in ("/readyz", "/healthz"):
            status, body = await call("GET", target)
            assert (status, body["status"]) == (503, "failing")
            assert [each["part"] for each in body["failing"]] == ["listeners", "sets"]


# -- what is wrong --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "target", "status", "message"),
    [
        ("GET", "/v1/lookups?matchpattern=a..b", 400, "matchpattern: 'a..b' has an empty label"),
        ("GET", "/v1/lookups?cidr=x", 400, "cidr: 'x' is not an address or a range"),
        ("GET", "/v1/lookups?source=x", 400, "source: "),
        ("GET", "/v1/lookups?patern=x", 400, "unknown parameter 'patern'; valid parameters: endpoint, match"),
        ("GET", "/v1/lookups?cidr=::1&cidr=::2", 400, "duplicate parameter cidr"),
        ("GET", "/v1/status?x=1", 400, "unknown parameter 'x'; valid parameters: none"),
        ("DELETE", "/v1/lookups", 400, "the parameter matchpattern is missing"),
        ("DELETE", "/v1/lookups?matchpattern=*&dry-run=perhaps", 400, "dry-run: "),
        ("GET", "/v1/why?target=10.0.0.256", 404, "'10.0.0.256' is not an IP address"),
        ("GET", "/v1/zombies?endpoint=nobody", 404, "unknown endpoint 'nobody'"),
        ("GET", "/v1/endpoints/default/nobody", 404, "unknown endpoint 'default/nobody'"),
        ("POST", "/v1/grants?seconds=9&name=192.0.2.1", 400, "'192.0.2.1' is an address, and a grant is for"),
        ("POST", "/v1/grants?seconds=9&name=https://a.test/x", 400, "has a path"),
        ("POST", "/v1/grants?seconds=9&name=a.test:443/tcp", 400, "one port, for TCP and UDP"),
        ("POST", "/v1/grants?seconds=9&name=https://a.test&port=80", 400, "one port"),
        ("POST", "/v1/grants?seconds=86401&name=a.test", 400, "must be at most a day: to allow a name"),
        ("DELETE", "/v1/grants/7", 404, "unknown grant '7': see `dnsproxy grants list`"),
        ("GET", "/v1/nothing", 404, "unknown path /v1/nothing; see /openapi.json"),
        ("PUT", "/v1/lookups", 405, "PUT is not allowed for /v1/lookups; use DELETE, GET"),
        ("GET", "/v1/events?verdict=x", 400, "verdict: "),
    ],
)
async def test_a_wrong_request_is_answered_with_a_sentence(method, target, status, message, tmp_path):
    async with asking(busy(), tmp_path) as call:
        got, body = await call(method, target)
    assert got == status
    assert message in body["error"]


async def test_a_bug_is_a_500_and_the_daemon_lives_on(tmp_path):
    world = World()
    world.state.store = lambda: 1 / 0
    with capture_logs() as logged:
        async with asking(world, tmp_path) as call:
            status, body = await call("GET", "/v1/status")
            assert (status, body) == (500, {"error": "internal error; see the log of dnsproxy"})
            assert await call("GET", "/livez") == (200, {"status": "ok"})
    assert [(entry["path"], entry["exc_info"]) for entry in logged] == [("/v1/status", True)]


async def test_a_failed_import_during_a_request_names_its_cure(tmp_path):
    world = World()
    world.state.store = lambda: __import__("dnsproxy.removed_by_an_upgrade")
    async with asking(world, tmp_path) as call:
        status, body = await call("GET", "/v1/status")
    assert (status, "restart it" in body["error"]) == (503, True)


class Broken:
    """A cache that cannot be listed."""

    def walk(self):
        raise RuntimeError("broken")


async def test_a_list_that_fails_in_the_middle_does_not_pass_for_the_whole(tmp_path):
    world = World()
    for number in range(BUDGET // TEXT_COST):
        world.learn(CI, f"n{number}.example.com", "93.184.216.34")
    world.caches.endpoints[WEB] = Broken()
    with capture_logs() as logged:
        async with asking(world, tmp_path) as call:
            with pytest.raises(aiohttp.ClientError):
                await call("GET", "/v1/lookups")
            assert await call("GET", "/livez") == (200, {"status": "ok"})
            reader, writer = await asyncio.open_unix_connection(str(tmp_path / "admin.sock"))
            writer.write(b"GET /v1/lookups HTTP/1.1\r\nHost: d\r\n\r\n")
            raw = await soon(reader.read())
            assert raw.endswith(b'"clients":[]}\r\n'), "and nothing behind it"
            writer.close()
            await writer.wait_closed()
    assert [(entry["path"], entry["exc_info"]) for entry in logged] == [("/v1/lookups", True)] * 2


async def test_a_list_ends_when_its_reader_goes_away(tmp_path):
    ended = asyncio.Event()

    class Endless:
        def walk(self):
            try:
                while True:
                    yield b"\1a\0"
            finally:
                ended.set()

    world = World()
    world.caches.endpoints[WEB] = Endless()
    async with asking(world, tmp_path) as call:
        answer = await call.session.get("http://d/v1/lookups?matchpattern=none.example.com")
        answer.close()
        await soon(ended.wait())


# -- events ---------------------------------------------------------------------------------------------


async def test_parameters_may_stand_in_a_body_where_null_means_none(tmp_path):
    url = "http://d/v1/endpoints/default/box"
    async with World().writing() as world, asking(world, tmp_path) as call:
        async with call.session.put(url, json=ADDED | {"macs": None}) as answer:
            assert (answer.status, (await answer.json())["addresses"]) == (200, ["192.0.2.7/32"])
        for body, message in (
            ("[1]", "the body must be a JSON object; valid parameters: addresses, macs"),
            ("{", "the body must be a JSON object"),
            ('{"adresses": ""}', "unknown parameter 'adresses'"),
        ):
            async with call.session.put(url, data=body) as answer:
                assert (answer.status, message in (await answer.json())["error"]) == (400, True)


async def test_events_come_as_they_happen_and_only_those_that_were_asked_for(tmp_path):
    world = World()
    async with asking(world, tmp_path) as call:
        async with call.session.get("http://d/v1/events?endpoint=ci&verdict=denied") as answer:
            assert answer.content_type == "application/x-ndjson"
            assert world.parts.events.recording
            world.ask("www.example.com")
            world.ask("evil.test", source="10.1.0.6")
            world.ask("evil.test")
            line = json.loads(await soon(answer.content.readline()))
            assert (line["endpoint"], line["name"], line["verdict"]) == (CI, "evil.test.", "denied")
        while world.parts.events.recording:  # noqa: ASYNC110 - the end of a connection has no event here
            await asyncio.sleep(0.01)


async def test_a_slow_reader_is_told_how_many_events_it_lost(tmp_path):
    world = World()
    async with (
        asking(world, tmp_path) as call,
        call.session.get("http://d/v1/events?name=last.example.com") as answer,
    ):
        for _ in range(READER // EVENT):  # two events each
            world.ask("www.example.com")
        world.ask("last.example.com")
        lines = [json.loads(await soon(answer.content.readline())) for _ in range(3)]
    assert (lines[0]["type"], lines[0]["count"]) == ("dropped", READER // EVENT + 2)
    assert [line["name"] for line in lines[1:]] == ["last.example.com."] * 2


async def test_a_reader_gets_no_more_events_than_it_asked_for(tmp_path):
    world = World()
    async with asking(world, tmp_path) as call, call.session.get("http://d/v1/events?rate=1") as answer:
        for _ in range(5):
            world.ask("evil.test")
        lines = [json.loads(await soon(answer.content.readline())) for _ in range(2)]
    assert [(line["type"], line.get("count")) for line in lines] == [("request", None), ("dropped", 4)]


def test_refused_and_failed_events_go_first():
    events = [request(), response("network"), request(allowed=False), response()]
    events = [event._replace(at=float(at)) for at, event in enumerate(events)]
    assert api.at_most(events, 2) == events[1:3]
    assert api.at_most(events, 3) == events[:3]


async def test_the_number_of_readers_is_limited(tmp_path):
    async with asking(World(), tmp_path) as call, AsyncExitStack() as readers:
        for _ in range(api.READERS):
            answer = await readers.enter_async_context(call.session.get("http://d/v1/events"))
            assert answer.status == 200
        status, body = await call("GET", "/v1/events")
        assert (status, body["error"]) == (503, "too many event readers: at most 16; stop one of them")


async def test_the_end_waits_for_nobody_who_looks_on(tmp_path):
    path = tmp_path / "admin.sock"
    async with _session(path) as session:
        async with server.serve(World().state, path=path):
            answer = await session.get("http://d/v1/events")
        assert await soon(answer.read()) == b""


def request(key=CI, name="www.example.com", *, allowed=True, stranger=False):
    verdict = None if stranger else type("Verdict", (), {"allowed": allowed, "audited": False})
    return RequestEvent(1.0, key, b"\n\1\0\5", False, names.from_text(name), 1, verdict)


def response(cause="", key=CI, name="www.example.com"):
    wire = names.from_text(name)
    return ResponseEvent(1.0, key, b"\n\1\0\5", False, wire, 1, 0, (), (), None, 0.0, 0.0, "", cause, ())


def refused(*known):
    found = tuple((names.from_text(name), 2.0) for name in known)
    return ConnectionEvent(1.0, WEB, b"\n\1\0\6", b"\xc0\0\2\1", 443, 6, False, "no rule", found)


def test_events_chosen_by_endpoint_name_and_verdict():
    events = {
        "asked": request(),
        "denied": request(allowed=False),
        "stranger": request("", stranger=True),
        "answered": response(),
        "timeout": response("timeout"),
        "other": request(WEB, "a.example.org"),
        "refused": refused("b.example.net", "b.example.org"),
        "nameless": refused(),
    }

    def shown(endpoint=None, pattern=None, verdict=None):
        chosen = None if pattern is None else match_pattern(pattern)
        keys = None if endpoint is None else {endpoint}
        return {key for key, each in events.items() if api.is_chosen(each, keys, chosen, verdict)}

    assert shown() == set(events)
    assert shown(CI) == {"asked", "denied", "answered", "timeout"}
    assert shown(pattern="*.example.org") == {"other", "refused"}
    assert shown(verdict="allowed") == {"asked", "answered", "other"}
    assert shown(verdict="denied") == {"denied", "stranger", "refused", "nameless"}
    assert shown(verdict="failed") == {"timeout"}
    assert shown(CI, "www.example.com", "allowed") == {"asked", "answered"}


async def test_dyndns_says_why_it_does_not_send(tmp_path):
    world = busy()
    async with asking(world, tmp_path) as call:
        world.parts.domains.sync.refusal = "an hour is not over"
        assert await call("POST", "/v1/domains/www/force") == (409, {"error": "an hour is not over"})
        assert (await call("POST", "/v1/domains/none/resume"))[0] == 404
        assert (await call("GET", "/v1/domains/none"))[0] == 404
        world.parts.domains.sync = None
        assert await call("GET", "/v1/domains") == (200, [])


@pytest.mark.parametrize(
    ("method", "path", "parameters"),
    [
        ("GET", "/v1/policy/draft", {"target": "a.test"}),
        ("POST", "/v1/policy/draft", {"target": "a.test"}),
        ("POST", "/v1/grants", {"name": "*.a.test", "seconds": 60}),
        ("POST", "/v1/audits", {"seconds": 60}),
        ("GET", "/v1/why", {"target": "a.test"}),
        ("GET", "/v1/endpoints/{}/entries", {}),
        ("POST", "/v1/endpoints/{}/audit-mode", {"version": "1"}),
        ("DELETE", "/v1/endpoints/{}/files", {"version": "1"}),
    ],
)
async def test_a_reference_does_not_follow_the_name_to_another_device(method, path, parameters, tmp_path):
    world = World()
    world.configure(directory=tmp_path)
    async with world.writing(), asking(world, tmp_path) as call:

        async def use(reference):
            named = {} if "{}" in path else {"endpoint": reference}
            return await call(method, path.format(reference), **parameters, **named)

        _, first = await call("PUT", "/v1/endpoints/default/tv", addresses="192.0.2.7")
        _, second = await call("PUT", "/v1/endpoints/default/tv", addresses="192.0.2.8")
        status, answer = await use(first["reference"])
        assert status == 404
        assert answer["error"].startswith("default/tv has other clients than when it was shown")
        assert (await use(second["reference"]))[0] != 404
