"""The formats that 0.7.0 has added, each with a writer and a reader, as in formats.py."""

import asyncio
from unittest.mock import patch

from releases import formats, init_files
from releases.formats_of_0_6 import RESOLVERS
from releases.later_files import POLICY, _files, _folder, _settings, _verdicts

from dnsproxy.daemon import last_rules
from dnsproxy.firewall import watch
from dnsproxy.install import sets_setup
from dnsproxy.observe.list_ages import ListAges
from dnsproxy.observe.use_record import UseRecord
from dnsproxy.rules.allowing import allowing_lists
from dnsproxy.sources.files import load_documents

LIST = "plain.test\n*.star.test\n.squid.test\nfull:exact.test\n"
WITH_LIST = POLICY + "  - {file: names.txt, subdomains: true}\n"
POLICY_OF_DEVICE = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: DEVICE}
spec:
  endpointSelector: {matchLabels: {"reserved:endpoint": DEVICE}}
  allow: [{file: names.txt}]
"""


def _ages(lines, former, generation):
    """Return the entry with a list of these lines, and its ages. New lines get this generation."""
    with _folder({"policies.d/all.yaml": WITH_LIST, "policies.d/names.txt": lines}) as root:
        (statement,) = load_documents(_settings(root)).policy.statements
    (listed,) = allowing_lists(statement).values()
    with patch("secrets.randbits", return_value=generation):
        return listed, ListAges(listed.table, former)


def write_list_ages():
    record = UseRecord()
    _, ages = _ages(LIST, former=None, generation=1)
    record.put_list("names.txt", ages.stored)
    return {key: value.hex() for key, value in record.take_changes(everything=True)}


def read_list_ages(stored):
    record = UseRecord()
    record.restore({key: bytes.fromhex(value) for key, value in stored.items()})
    for version, lines in ("same", LIST), ("longer", f"new.test\n{LIST}"):
        listed, ages = _ages(lines, former=record.lists["names.txt"], generation=2)
        for text in "new.test", "plain.test", "**.plain.test", "*.star.test", "**.squid.test", "exact.test":
            for number in listed.with_text(f"{text}."):
                yield f"in the {version} list, {text} has the record {ages.key(number)}"


def write_shared_list():
    files = {"policies.d/all.yaml": POLICY, "policies.d/names.txt": LIST}
    for device in "tv", "radio":
        files[f"policies.d/{device}.yaml"] = POLICY_OF_DEVICE.replace("DEVICE", device)
    with _folder(files) as root:
        settings = _settings(root)
        asyncio.run(last_rules.RuleRecorder(settings, load_documents(settings)).flush())
        return _files(root, "*.jsonl")


def read_shared_list(stored):
    with _folder(stored | {"policies.d/all.yaml": "typo: ["}) as root:
        loaded, _ = last_rules.load_at_start(_settings(root))
    return _verdicts(loaded, "plain.test", "a.b.squid.test", "exact.test", "a.exact.test")


def write_own_table():
    with _folder(RESOLVERS) as root:
        init_files.run("sets --set 4#inet#filter#web4", root)
        return _files(root, "etc/**/*")


def read_own_table(stored):
    """Change to the sets of our own file, which needs another drop-in."""
    with _folder({path: text for path, text in stored.items() if "policies.d" not in path}) as root:
        yield f"is set up: {sets_setup.is_set_up(root)}"
        init_files.run("sets", root)
        drop_in = (root / sets_setup.SETS_DROP_IN).read_text()
        yield f"a further init replaces the drop-in: {sets_setup.TABLE in drop_in}"


def write_watching_table():
    return [*watch.TABLE, watch.WATCH_REPORT]


def read_watching_table(stored):
    return [f"is known in a saved ruleset: {stored == write_watching_table()}"]


FORMATS = {
    "list-ages": (write_list_ages, read_list_ages),
    "a stored list of two files": (write_shared_list, read_shared_list),
    "init sets --set": (write_own_table, read_own_table),
    "dnsproxy-watch": (write_watching_table, read_watching_table),
}

if __name__ == "__main__":
    formats.print_samples(FORMATS)
