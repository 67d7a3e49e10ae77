"""Random lists with exceptions, against a model in which each entry is a plain set of names."""

import json
import random
from itertools import product
from math import inf
from unittest.mock import create_autospec

import pytest
from helpers.commands.admin_world import World, plain
from helpers.policies.ci_documents import CI, PEER, policy
from helpers.variants import exhaustive_after

from dnsproxy.admin import entry_table
from dnsproxy.admin.policy_diff import compare
from dnsproxy.admin.rules import rules as rule_rows
from dnsproxy.cache.aliases import Alias
from dnsproxy.cli.uses import entry_text
from dnsproxy.config import read as read_settings
from dnsproxy.explain.diff.sides import EndpointRules
from dnsproxy.explain.why.causes import explain_by_files
from dnsproxy.explain.why.targets import read_target
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire import addresses, names

KEY = "default/ci"
NAMES = [".".join((*labels, "test")) for depth in (1, 2, 3) for labels in product("ab", repeat=depth)]
ADDRESSES = {name: f"93.184.216.{number}" for number, name in enumerate(NAMES, 1)}
# The numbers of labels that each form of a line takes in front of its name.
PATTERNS = {"{}": (0,), "*.{}": (1,), "**.{}": (1, 2)}
ALLOWING = PATTERNS | {".{}": (0, 1, 2), "@@||{}^$important": (0, 1, 2)}
BLOCKING = PATTERNS | {"||{}^": (0, 1, 2), "||{}^$important": (0, 1, 2)}
EXCEPTING = {"@@||{}^": (0, 1, 2), "@@||{}^$important": (0, 1, 2), "@@|{}^": (0,)}


def random_lines(rolls, forms, count):
    """Return some lines, each with the names that it means."""
    lines = {}
    for _ in range(count):
        form, domain = rolls.choice(list(forms)), rolls.choice(NAMES[: rolls.choice([2, 6, 14])])
        inside = [name for name in NAMES if name.endswith(domain)]
        lines[form.format(domain)] = {
            name for name in inside if name.count(".") - domain.count(".") in forms[form]
        }
    return lines


def union(lines, containing=""):
    return set().union(*(meant for line, meant in lines.items() if containing in line))


class Model:
    """Three entries share one allow list, and two share one block list."""

    def __init__(self, rolls, former=None):
        self.good, self.bad = random_lines(rolls, ALLOWING, 5), random_lines(rolls, BLOCKING, 2)
        if former and rolls.random() < 0.7:
            self.good, self.bad = former.good, former.bad
        own = random_lines(rolls, EXCEPTING, rolls.randrange(3))
        self.lists = {"good": "\n".join(self.good), "bad": "\n".join(self.bad | own)}
        blocked = (union(self.bad) - union(own)) | (union(self.bad, "important") - union(own, "important"))

        def entry(file, listed):
            excepted = random_lines(rolls, PATTERNS, rolls.randrange(4))
            return {"file": file, "except": list(excepted)}, listed - union(excepted)

        (one, in_one), (two, in_two), (resolve, resolved) = (
            entry("good", union(self.good)) for _ in range(3)
        )
        (first, by_first), (second, by_second) = (entry("bad", blocked) for _ in range(2))
        self.text = CI + policy(
            allow=[one | {"set": "one"}, two | {"set": "two"}], resolve=[resolve], deny=[first, second]
        )
        self.denied = by_first | by_second
        self.answered = (in_one | in_two | resolved) - self.denied
        self.sets = {"one": in_one - self.denied, "two": in_two - self.denied}

    def losses_in(self, new):
        return (self.answered - new.answered).union(*(self.sets[name] - new.sets[name] for name in self.sets))


class ListWorld(World):
    def __init__(self, documents, lists):
        self.lists = lists
        super().__init__(documents)
        self.state.settings = read_settings("{firewall: {inside: [lan]}}", "dnsproxy.yaml")

    def rules(self, documents):
        table, rules = load([("p.yaml", documents)], read_list=lambda _, path: self.lists[path])
        return InForce(rules, table)

    def explained(self, name):
        return explain_by_files(
            self.policy, self.endpoints, self.endpoint(), read_target(name), governed=True
        )

    def names_in(self, set_name):
        wanted = set().union(*(keys for spec, keys in self.wanted().items() if set_name in spec.name))
        return {name for name in NAMES if addresses.from_text(ADDRESSES[name]) in wanted}

    async def use(self, used, *, learned):
        await self.state.uses.update()
        for name in used:
            self.ask(name, peer=PEER)
        for name in learned:
            self.learn(KEY, name, ADDRESSES[name])

    async def diff(self, documents, lists):
        rows = plain(await compare(self.state, {"p.yaml": documents}, lists))["endpoints"]
        kinds = "lost", "unknown", "allowed"
        return {kind: {change["target"] for row in rows for change in row[kind]} for kind in kinds}


def advised(advice):
    return json.loads(advice.partition("   #")[0].removeprefix("except: "))


@pytest.mark.parametrize("seed", exhaustive_after(3, range(40)))
async def test_verdicts_sets_why_and_diff_agree_with_the_model(seed):
    rolls = random.Random(seed)
    old = Model(rolls)
    new = Model(rolls, old)
    world = ListWorld(old.text, old.lists)
    for name in NAMES:
        verdict, (finding, _) = world.view().verdict(names.from_text(name)), world.explained(name)
        assert (verdict.allowed, verdict.by_deny) == (name in old.answered, name in old.denied)
        assert finding.fine == (name in old.sets["one"] | old.sets["two"])
        if name in old.denied:
            assert advised(finding.advice)[-1] == name

    # Even without the names in the cache, a loss must not pass for a safe edit.
    await world.use(NAMES, learned=[])
    changes = await world.diff(new.text, new.lists)
    assert changes["lost"] <= old.losses_in(new)
    assert changes["lost"] or changes["unknown"] or not old.losses_in(new)

    await world.use([], learned=old.answered)
    changes = await world.diff(new.text, new.lists)
    assert (changes["lost"], changes["allowed"]) == (old.losses_in(new), new.answered - old.answered)
    assert not any((await world.diff(old.text, old.lists)).values())

    assert {name: world.names_in(name) for name in old.sets} == old.sets
    world.lists = new.lists
    world.swap(new.text)
    for name, members in new.sets.items():
        assert members & old.sets[name] <= world.names_in(name) <= members


@pytest.mark.parametrize("seed", exhaustive_after(3, range(15)))
async def test_the_target_of_a_cname_agrees_with_the_model(seed):
    rolls = random.Random(seed)
    old = Model(rolls)
    new = Model(rolls, old)
    aliases = policy("aliases", allow=["**.alias"])
    world = ListWorld(old.text + aliases, old.lists)
    view = world.view()
    for name in NAMES:
        alias, target = names.from_text(f"{name}.alias"), names.from_text(name)
        denial = world.exchange.denied_targets.judge(view, alias, view.verdict(alias), [target], 0.0)
        assert bool(denial) == (name in old.denied)
        if denial:
            assert denial.denied_target == target
        else:
            world.learn(KEY, f"{name}.alias", ADDRESSES[name])
            world.exchange.aliases.add(Alias(KEY, target, inf, alias))
    changes = await world.diff(new.text + aliases, new.lists)
    assert changes["lost"] == {f"{name}.alias" for name in new.denied - old.denied}


@pytest.mark.parametrize("old", [{"file": "good"}, "**.a.test"])
async def test_diff_names_an_exception_inside_a_used_wildcard(old):
    world = ListWorld(CI + policy(allow=[old]), {"good": ".b.test\n.a.test"})
    await world.use(["a.a.test"], learned=["a.a.test"])
    new = CI + policy(allow=[{"file": "good", "except": ["b.a.test", "b.b.test"]}])
    assert await world.diff(new, world.lists) == {"lost": set(), "unknown": {"b.a.test"}, "allowed": set()}


async def test_diff_finds_a_used_line_behind_unused_ones():
    world = ListWorld(CI + policy(allow=[{"file": "good"}]), {"good": "\n".join(NAMES)})
    await world.use([NAMES[0], NAMES[-1]], learned=NAMES[:1])
    assert (await world.diff(CI + policy(allow=NAMES[:1]), {}))["lost"] == {NAMES[-1]}


def test_why_keeps_the_present_exceptions_and_names_other_denials():
    deny = [{"file": "bad", "except": ["*.a.test"]}, {"file": "worse"}]
    world = ListWorld(CI + policy(deny=deny), {"bad": ".a.test", "worse": "||a.test^\n@@||b.a.test^"})
    finding, _ = world.explained("a.test")
    assert advised(finding.advice) == ["*.a.test", "a.test"]
    assert "also denied by worse" in finding.advice
    _, (by_entry, by_list) = world.explained("b.a.test")
    assert "`except` at p.yaml" in by_entry.text
    assert "the exception at worse:2" in by_list.text


@pytest.mark.parametrize("entry", ["a.test", "*.a.test", {"file": "good"}])
def test_why_says_that_a_name_below_an_entry_fills_no_set(entry):
    world = ListWorld(CI + policy(allow=[entry], mode="sets", set="vpn"), {"good": "a.test"})
    finding, _ = world.explained("b.b.a.test")
    assert "fills no set" in finding.answer
    assert finding.advice.startswith('- "**.a.test"')
    assert finding.fine


def test_why_says_that_an_excepted_name_fills_no_set():
    entry = {"file": "good", "except": ["b.a.test"]}
    world = ListWorld(CI + policy(allow=[entry], mode="sets", set="vpn"), {"good": ".a.test"})
    finding, _ = world.explained("b.a.test")
    assert "fills no set: its list has an exception" in finding.answer


async def test_the_tables_of_rules_show_exceptions_and_leave_out_excepted_lines():
    allow, deny = [{"file": "good", "except": ["a.test"]}], [{"file": "bad"}]
    lists = {"good": "a.test\nb.test", "bad": "c.test\nd.test\n@@||c.test^"}
    world = ListWorld(CI + policy(allow=allow, deny=deny), lists)
    lines = await entry_table.table(world.state, world.endpoint(), ".test", summary=True)
    assert {row.text for row in lines.entries} == {"b.test", "d.test"}
    assert {row.text for step in rule_rows(world.state, KEY) for row in step} == {"b.test", "d.test"}

    whole = plain(await entry_table.table(world.state, world.endpoint(), summary=True))
    shown = {row["text"]: entry_text(row) for row in whole["entries"]}
    assert shown["good"].endswith("except a.test")
    assert shown["bad"].endswith("except 1 line with @@")


@pytest.mark.parametrize(
    ("new", "unknown"),
    [
        ("**.test", set()),
        ({"file": "wide"}, set()),
        ({"file": "wide", "except": ["n0.test"]}, {"n0.test"}),
        ({"file": "wide", "ports": [443]}, {"n0.test"}),
        ("*.test", {"**.n0.test"}),
    ],
)
async def test_diff_does_not_judge_each_line_that_a_wider_pattern_replaces(new, unknown, monkeypatch):
    lists = {"good": "".join(f".n{number}.test\n" for number in range(100)), "wide": ".test\n"}
    world = ListWorld(CI + policy(allow=[{"file": "good"}]), lists)
    verdict = create_autospec(EndpointRules.verdict, side_effect=EndpointRules.verdict)
    monkeypatch.setattr(EndpointRules, "verdict", verdict)
    assert (await world.diff(CI + policy(allow=[new]), lists))["unknown"] == unknown
    assert verdict.call_count < 100
