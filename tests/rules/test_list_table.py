"""A random list means the same as its entries would if they were written in the policy."""

import json
import random
from types import SimpleNamespace

import pytest
from helpers.variants import exhaustive_after

from dnsproxy.explain.check import names as name_notes
from dnsproxy.explain.diff.edits import Edits
from dnsproxy.explain.entries import overrides
from dnsproxy.rules.query_limits import QueryLimits
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire import names

# Each form of a line, with the entries that it stands for without and with `subdomains`.
FORMS = {
    "{}": (["{}"], ["{}", "**.{}"]),
    "- '{}.', # pasted": (["{}"], ["{}", "**.{}"]),
    "*.{}": (["*.{}"], ["*.{}", "**.*.{}"]),
    "**.{}": (["**.{}"], ["**.{}"]),
    "a*.{}": (["a*.{}"], ["a*.{}", "**.a*.{}"]),
    ".{}": (["{}", "**.{}"],) * 2,
    "nftset=/{}/set": (["{}", "**.{}"],) * 2,
    "full:{}": (["{}"], ["{}"]),
    "# {}": ([], []),
}
PORTS = {None: None, "443/TCP": ["443/TCP"], "80/TCP": ["80/TCP"]}
ODD_NAMES = [b"\2a!\4test\0", b"\3a.b\4test\0", b"\0"]


def random_name(rolls, most):
    labels = rolls.choices(["a", "b", "ab", "_c", "1"], k=rolls.randrange(most))
    return ".".join([*labels, rolls.choice(["lan", "test"])])


def random_line(rolls, *, with_ports):
    form = rolls.choice(list(FORMS))
    port = rolls.choice(list(PORTS)) if with_ports and form in ("{}", "*.{}", "a*.{}") else None
    return form, random_name(rolls, 3), port, rolls.random() < 0.2


def text_of(line):
    form, name, port, has_capitals = line
    return form.format(name.upper() if has_capitals else name) + (f":{port}" if port else "")


def random_entry(rolls, key):
    options = {}
    if key == "allow":
        options = rolls.choice(
            [{}, {"ports": ["443/TCP", "80/TCP", 53]}, {"set": "4#inet#t#s"}, {"cnames": True}]
        )
    if rolls.random() < 0.3:
        return {"pattern": rolls.choice(["", "*.", "**."]) + random_name(rolls, 3), **options}
    file = rolls.choice(["plain", "other", "ports"] if key == "allow" else ["plain", "other"])
    return {"file": file, "subdomains": rolls.random() < 0.5, **options}


class Twin:
    """Policies that name lists, or have the same entries `written` out. `places` has the origin of each."""

    def __init__(self, specs, lists, *, written):
        self.places, documents = {}, []
        for number, (spec, checks_names) in enumerate(specs):
            if written:
                spec = {
                    key: self._written(f"p{number}", key, entries, lists) for key, entries in spec.items()
                }
            metadata = {"name": f"p{number}", "annotations": {"dnsproxy/check-names": checks_names}}
            selector = {"endpointSelector": {"matchLabels": {"reserved:host": ""}}}
            head = {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "metadata": metadata}
            documents.append(json.dumps(head | {"spec": selector | spec}))
        self.table, self.policy = load(
            [("p.yaml", "\n---\n".join(documents))],
            read_list=lambda _, path: "".join(f"{text_of(line)}\n" for line in lists[path]),
        )

    def _written(self, policy, key, entries, lists):
        found = []
        for index, entry in enumerate(entries):
            path, options = f"spec.{key}[{index}]", dict(entry)
            file, subdomains = options.pop("file", None), options.pop("subdomains", False)
            singles = [] if file else [(options, None)]
            if file and key == "allow":  # A line of a list does not count as a local name.
                options.setdefault("cidrs", [])
            seen = set()
            for number, line in enumerate(lists.get(file, ()), 1):
                form, name, port, _ = line
                if text_of(line) not in seen:
                    ports = {"ports": PORTS[port]} if port else {}
                    if (key, form, subdomains) == ("deny", "*.{}", True):
                        form = ".{}"  # A block list means the whole domain.
                    patterns = [pattern.format(name) for pattern in FORMS[form][subdomains]]
                    singles += (
                        (options | ports | {"pattern": text}, f"{file}:{number}") for text in patterns
                    )
                seen.add(text_of(line))
            for single, place in singles:
                self.places[f"EgressPolicy default/{policy}", f"spec.{key}[{len(found)}]"] = path, place
                found.append(single)
        return found

    def origin(self, rule):
        if rule is None:
            return None
        place = self.places.get((rule.policy, rule.path), (rule.path, rule.place if rule.is_listed else None))
        return rule.policy, rule.text, *place

    def grant(self, grant):
        return self.origin(grant.rule), grant.ports and sorted(grant.ports), grant.sets, grant.check

    def about(self, name):
        view = self.policy.view(self.table.host)
        verdict = view.verdict(name)
        grants = list(map(self.grant, verdict.grants.grants))
        facts = verdict.cnames, view.spells_out(name), view.is_above(name), view.denies_zone(name)
        return verdict.allowed, self.origin(verdict.rule), grants, facts

    def entries_with_notes(self):
        """The lines of a list share one note, whereas each entry that is written out has its own."""
        found = set()
        for number, statement in enumerate(self.policy.statements):
            key = f"EgressPolicy default/p{number}"
            for note in name_notes.notes(SimpleNamespace(statements=[statement]), private=False):
                path, _ = self.places.get((key, note.path), (note.path, None))
                found.add((key, path))
        return found

    def whole(self):
        policy = self.policy
        grants = [[self.grant(grant) for _, grant in statement.grants] for statement in policy.statements]
        denials = overrides.denied_entries(policy, self.table.endpoints)
        denied = {self.origin(rule) for _, rules in denials for rule in rules}
        selection = policy.selection(self.table.host)
        selectors = sorted(policy.selectors), len(policy.selectors)
        return (
            grants,
            self.entries_with_notes(),
            denied,
            selectors,
            selection.dns_server_names,
            selection.sets,
        )

    def lost_in(self, other):
        edits = Edits().narrowing(self.policy.statements, other.policy.statements)
        return {(entry.rule.policy, entry.rule.text, entry.denies) for entries in edits for entry in entries}


@pytest.mark.parametrize("seed", exhaustive_after(10, range(60)))
def test_a_list_equals_its_entries(seed):
    rolls = random.Random(seed)
    lists = {
        file: [random_line(rolls, with_ports=file == "ports") for _ in range(8)]
        for file in ("plain", "other", "ports")
    }
    edited = {file: [*lines[2:], random_line(rolls, with_ports=False)] for file, lines in lists.items()}
    specs = []
    for _ in range(rolls.randint(1, 2)):
        keys = ["allow", *(key for key in ("resolve", "deny") if rolls.random() < 0.3)]
        spec = {key: [random_entry(rolls, key) for _ in range(rolls.randint(1, 2))] for key in keys}
        specs.append((spec, rolls.choice(["true", "false"])))
    listed, written = Twin(specs, lists, written=False), Twin(specs, lists, written=True)
    if seed % 2:
        for twin in listed, written:
            twin.policy.limit_queries(QueryLimits(strict=True))

    for name in [*(names.from_text(random_name(rolls, 5)) for _ in range(40)), *ODD_NAMES]:
        assert listed.about(name) == written.about(name), name
    assert listed.whole() == written.whole()
    assert listed.lost_in(Twin(specs, edited, written=False)) == written.lost_in(
        Twin(specs, edited, written=True)
    )
    assert listed.lost_in(written) == written.lost_in(listed) == set()


@pytest.mark.parametrize(
    ("edit", "is_narrowing"),
    [
        ({"ports": ["443/TCP", "22/TCP", "80/TCP"]}, False),
        ({"ports": ["443-444/TCP", "22/TCP"]}, False),
        ({"ports": ["443/TCP", "80/TCP"]}, True),
        ({"ports": ["443/TLS", "22/TCP", "80/TCP"]}, True),
        ({"ports": ["443/TCP", "22/TCP", "80/TCP"], "set": "4#inet#t#s"}, True),
        ({"ports": ["443/TCP", "22/TCP", "80/TCP"], "file": "other"}, True),
    ],
)
def test_a_further_port_for_a_list_leaves_no_line_to_judge(edit, is_narrowing):
    lists = {"plain": [("{}", "a.test", None, False)], "other": [("{}", "b.test", None, False)]}
    entry = {"file": "plain", "ports": ["443/TCP", "22/TCP"]}
    old, new = (Twin([({"allow": [each]}, "false")], lists, written=False) for each in (entry, entry | edit))
    assert bool(old.lost_in(new)) == is_narrowing


def test_many_lines_with_one_name_keep_their_ports():
    lines = [("{}", "a.test", f"{port}/TCP", False) for port in range(1000, 1040)]
    twin = Twin([({"allow": [{"file": "ports"}]}, "false")], {"ports": lines}, written=False)
    _, _, grants, _ = twin.about(names.from_text("a.test"))
    assert [ports for _, ports, _, _ in grants] == [[(6, port)] for port in range(1000, 1040)]
    assert len(twin.policy.selectors) == 1
