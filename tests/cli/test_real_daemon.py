"""The verbs against the real API, with the real core behind it."""

from __future__ import annotations

import asyncio
import json

import pytest
from helpers.commands.admin_world import CI, World

from dnsproxy.admin import server

pytestmark = pytest.mark.network


@pytest.fixture
async def run(tmp_path, monkeypatch, dnsproxy):
    """Run a command line against a daemon that has learned something; see `dnsproxy`."""
    world, path = World(), tmp_path / "admin.sock"
    monkeypatch.setenv("DNSPROXY_SOCKET", str(path))
    world.learn(CI, "www.example.com", "93.184.216.34")
    world.learn(CI, "old.example.com", "198.41.0.5", ttl=60)
    world.now += 100
    world.collect()
    async with world.writing(), server.serve(world.state, path=path):
        yield lambda line: asyncio.to_thread(dnsproxy, *line.split())


@pytest.mark.parametrize(
    "verb",
    [
        "cache list",
        "cache list -s global",
        "cache list -s connection",
        "endpoints list",
        "endpoints show ci",
        "sets list",
        "sets verify",
        "why 93.184.216.34",
        "why 203.0.113.9 -e ci",
        "status",
    ],
)
async def test_a_read_verb_prints_a_table_and_json(run, verb):
    code, table, errors = await run(verb)
    assert (code in (0, 1), bool(table.strip()), errors) == (True, True, "")
    _, rows, errors = await run(f"{verb} -o json")
    assert json.loads(rows)
    assert errors == ""


async def test_names_that_were_learned_are_listed_explained_and_forgotten(run):
    assert "*.example.com.   " in (await run("names"))[1]
    assert "www.example.com.   " in (await run("cache list -e ci"))[1]
    assert "www.example.com." in (await run("cache list -s lookup"))[1]
    assert "www.example.com" in (await run("why 93.184.216.34"))[1]
    assert await run("cache clean -f -p www.example.com") == (
        0,
        "forgotten: 1 pair of name and address\n",
        "",
    )
    assert "www.example.com." not in (await run("cache list -s lookup"))[1]


@pytest.mark.parametrize(
    ("line", "code"),
    [("cache list -e none", 2), ("cache list -p a..b", 2), ("why 10.0.0.256", 2), ("reload", 0)],
)
async def test_wrong_questions_are_wrong_usage(run, line, code):
    found, _, errors = await run(line)
    assert (found, bool(errors)) == (code, bool(code))
