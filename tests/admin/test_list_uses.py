"""The lines of a list have the use and the age that entries of a policy would have, with few records."""

import json
import random

import pytest
from helpers.commands.use_world import (
    HOUR,
    Router,
    firewall_in_place,  # noqa: F401 - this fixture applies to all tests
    policy,
)
from helpers.variants import exhaustive_after

from dnsproxy.admin import entry_table
from dnsproxy.admin.uses import unused
from dnsproxy.cli.uses import print_unused
from dnsproxy.sources.documents import loading
from dnsproxy.sources.documents.parsing import FileParser

GROUPS = "unused", "kept", "too_new", "unknown"
WITH_LIST = policy({"file": "names.txt"})


@pytest.fixture
def lists(monkeypatch):
    """The lines of each list, which the next load reads."""
    lines = {}
    monkeypatch.setattr(
        loading, "FileParser", lambda *_, **__: FileParser(read_list=lambda _, path: "\n".join(lines[path]))
    )
    return lines


async def report(router, hours=2):
    found = await unused(router.state, router.endpoint(), hours * HOUR)
    return {
        group: [(row.text, row.watched_seconds, row.idle_seconds) for row in getattr(found, group)]
        for group in GROUPS
    }


def store(router, memo):
    for key, value in router.changes().items():
        memo[key] = value
        if value is None:
            del memo[key]
    return memo


async def restarted(router, documents, memo):
    store(router, memo)
    successor = Router(documents)
    successor.now = router.now
    successor.state.uses.restore(memo)
    await successor.watch(0)
    return successor


@pytest.mark.parametrize("seed", exhaustive_after(2, range(8)))
async def test_a_list_reports_what_its_entries_would_through_edits_and_restarts(lists, seed):
    rolls = random.Random(seed)
    pool = [f"{stars}n{number}.test" for number in range(12) for stars in ("", "*.", "a*.")]

    titles = ["shared"]

    def edit(first="written.test"):
        lines = [first, *(line for line in rolls.sample(pool, 28) if line != first)]
        lists["names.txt"] = [line + rolls.choice(["", ":443", ":53"]) for line in lines[1:]]
        if rolls.random() < 0.3:
            titles.append(f"renamed-{len(titles)}")
        name = titles[-1]
        return policy(lines[0], {"file": "names.txt"}, name=name), policy(
            lines[0], *lists["names.txt"], name=name
        )

    routers, memos = [Router(documents) for documents in edit()], [{}, {}]
    for _ in range(5):
        asked = [rolls.choice(pool).replace("*", "x") for _ in range(4)]
        for router in routers:
            await router.watch(1)
            for name in asked:
                router.ask(name)
            await router.watch(1)
        assert await report(routers[0]) == await report(routers[1])

        full = await unused(routers[0].state, routers[0].endpoint(), 2 * HOUR)
        summary = await unused(routers[0].state, routers[0].endpoint(), 2 * HOUR, summary=True)
        for group in GROUPS:
            assert sum(row.selected_lines or 1 for row in getattr(summary, group)) == len(
                getattr(full, group)
            )

        is_restart = rolls.random() < 0.4
        # An entry that moves out of a list keeps its age only if a daemon sees the move.
        for place, documents in enumerate(edit() if is_restart else edit(rolls.choice(pool))):
            if is_restart:
                routers[place] = await restarted(routers[place], documents, memos[place])
            else:
                routers[place].swap(documents)


async def test_the_records_of_each_line_that_release_0_6_0_has_stored_are_merged(lists):
    lines = [f"n{number}.test" for number in range(500)]
    memo = {"watched": json.dumps({"EgressPolicy default/shared": 10 * HOUR}).encode()}
    records = dict.fromkeys(lines, (1e9, 0.0, None, None))
    records |= {"n1.test": (1e9, 0.0, 1.1e9, 9.0 * HOUR), "n2.test": (1.1e9, 9.0 * HOUR, None, None)}
    for line, record in records.items():
        memo[f"use/EgressPolicy default/shared/{line}"] = json.dumps(record).encode()
    lists["names.txt"] = [*lines[:-1], "new.test"]
    written, router = Router(policy(*lists["names.txt"])), Router(WITH_LIST)
    for each in written, router:
        each.state.uses.restore(memo)
    expected = await report(written)
    assert [text for text, *_ in expected["too_new"]] == ["n2.test", "new.test"]

    assert await report(router) == expected
    assert await report(await restarted(router, WITH_LIST, memo)) == expected
    assert sum(key.startswith("use/") for key in memo) == 4  # the list, and the three lines that differ


async def test_subdomains_are_as_young_as_their_key_and_a_renamed_list_keeps_its_age(lists):
    lists["names.txt"] = lists["new.txt"] = ["a.test", ".b.test"]
    router = Router(WITH_LIST)
    await router.watch(3)
    router.swap(policy({"file": "new.txt", "subdomains": True}))
    assert await router.listed(2) == ["b.test", "**.b.test"]
    assert await router.listed(2, "too_new") == ["**.a.test"]


async def test_new_lines_in_a_long_list_do_not_get_the_age_of_their_neighbours(lists):
    lines = lists["names.txt"] = [f"n{number}.test" for number in range(200)]
    router = Router(WITH_LIST)
    await router.watch(3)
    lines[150], lines[100:100], lines[40] = "changed.test", ["inserted.test"], "*.n40.test"
    del lines[5:9]
    router.swap(WITH_LIST)
    assert await router.listed(2, "too_new") == ["*.n40.test", "inserted.test", "changed.test"]
    lines.insert(70, "later.test")
    await router.watch(1)
    router.swap(WITH_LIST)
    assert await router.listed(1, "too_new") == ["later.test"]
    assert len(await router.listed(2)) == len(lines) - 4


def policies_with_the_same_list():
    """Return the documents with the policy of `ci` alone, and those with a second one for `other`."""
    own, other = (
        policy({"file": "names.txt"}, name=app).replace(
            'Selector": {}', f'Selector": {{"matchLabels": {{"app": "{app}"}}}}'
        )
        for app in ("ci", "other")
    )
    return own, f"{own}\n---\n{other.rpartition('---')[2]}"


async def test_no_line_is_unused_while_a_new_policy_has_not_watched_it_long_enough(lists):
    lists["names.txt"] = [f"n{number}.test" for number in range(6)]
    alone, both = policies_with_the_same_list()
    router = Router(alone)
    await router.watch(3)
    router.swap(both)
    assert await router.listed(2) == []


async def test_a_line_that_another_policy_uses_is_not_unused(lists):
    lists["names.txt"] = [f"n{number}.test" for number in range(6)]
    router = Router(policies_with_the_same_list()[1])
    await router.watch(3)
    router.ask("n0.test", "10.1.0.6")
    assert await router.listed(2) == lists["names.txt"][1:]


@pytest.mark.parametrize("damage", [b"", b"{}", b"cut"])
async def test_a_list_whose_memo_is_damaged_counts_as_new(lists, damage):
    lists["names.txt"] = ["a.test"]
    router = Router(WITH_LIST)
    await router.watch(3)
    memo = store(router, {})
    memo["list-ages/names.txt"] = memo["list-ages/names.txt"][:-9] if damage == b"cut" else damage
    assert await (await restarted(router, WITH_LIST, memo)).listed(2, "too_new") == ["a.test"]


async def test_tables_have_one_row_for_a_list(lists, capsys):
    lists["names.txt"] = [f"n{number}.test" for number in range(300)]
    router = Router(policy({"file": "names.txt", "subdomains": True, "ports": ["443/TCP"]}))
    await router.watch(3)
    router.ask("n7.test")
    router.ask("www.n7.test")

    (row,) = (await entry_table.table(router.state, router.endpoint(), summary=True)).entries
    assert (row.text, row.lines, row.used_lines, row.ports) == ("names.txt", 300, 1, ["443/tcp"])
    found = await entry_table.table(router.state, router.endpoint(), "n299", summary=True)
    assert [(row.text, row.at) for row in found.entries] == [
        ("n299.test", "names.txt:300"),
        ("**.n299.test", "names.txt:300"),
    ]

    summary = await unused(router.state, router.endpoint(), 2 * HOUR, summary=True)
    print_unused(json.loads(json.dumps(summary, default=lambda row: row.as_json())))
    _, line = capsys.readouterr().out.splitlines()
    assert "299 of 300 lines in names.txt (1 used)" in line


@pytest.mark.parametrize("file", ["names.txt", "more.txt"])
async def test_a_line_that_repeats_an_older_one_does_not_stand_for_its_new_neighbours(lists, file):
    lists["names.txt"], lists["more.txt"] = ["old.test:22", "last.test:22"], ["other.test:22"]
    documents = policy({"file": "names.txt"}, {"file": "more.txt"})
    router = Router(documents)
    await router.watch(3)
    lists[file] += ["old.test:443", "new1.test:443", "new2.test:443", "new3.test:443"]
    router.swap(documents)
    summary = await unused(router.state, router.endpoint(), 2 * HOUR, summary=True)
    assert sum(row.selected_lines or 1 for row in summary.too_new) == 3


@pytest.mark.parametrize(
    ("before", "after", "too_new"),
    [
        (["a.test", "b.test"], ["*.a.test", "*.b.test"], ["*.a.test", "*.b.test"]),
        (["a.test", "*.b.test", "c.test"], ["a.test", "*.b.test", "*.c.test"], ["*.c.test"]),
    ],
)
async def test_a_line_that_gets_a_star_is_new(lists, before, after, too_new):
    lists["names.txt"] = before
    router = Router(WITH_LIST)
    await router.watch(3)
    lists["names.txt"] = after
    router.swap(WITH_LIST)
    assert await router.listed(2, "too_new") == too_new
