"""The formats that came after 0.14.0, each with a writer and a reader, as in formats.py."""

import asyncio
from ipaddress import ip_address, ip_network

from releases import formats
from releases.formats_of_0_14 import FIRST, MAC, SECOND, _grants
from releases.later_files import _files, _folder, _settings
from releases.later_state import _to_rows, _to_texts
from structlog.testing import capture_logs

from dnsproxy.explain.entries import saving
from dnsproxy.explain.entries.recipients import Recipient
from dnsproxy.proxy.denied_targets import DeniedTargets
from dnsproxy.proxy.records.seen import Seen
from dnsproxy.rules.clients import as_text
from dnsproxy.sources.files import load_documents
from dnsproxy.sources.grants import AUDIT
from dnsproxy.sources.reach import Reach
from dnsproxy.wire.names import from_text, to_text

NETWORK = {"policies.d/lan.yaml": "clients: [10.0.0.0/8]\nallow: [www.test]\n"}


def _loaded(files):
    with _folder(files) as root:
        return load_documents(_settings(root))


def write_reach():
    rows, loaded = {}, _loaded(NETWORK)
    grants, (file,) = _grants(rows, loaded.endpoints), loaded.policy.statements
    with capture_logs():
        asyncio.run(grants.add("default/machine", AUDIT, None, 600, "root", reach=Reach(machine="10.1.0.5")))
        asyncio.run(grants.revoke(*grants, "root"))
        asyncio.run(
            grants.add("default/machine", "a.test", None, 600, "root", reach=Reach(machine="10.2.0.5"))
        )
        asyncio.run(grants.add("default/lan", "b.test", None, 600, "root", reach=Reach.of_file(file)))
    return _to_texts(rows)


def read_reach(stored):
    grants = _grants({}, _loaded(NETWORK).endpoints)
    grants.restore(_to_rows(stored))
    yield from (f"{as_text(machine)} is singled out" for machine in grants.machines())
    for grant in grants:
        reach = grants.reach_of(grant)
        yield f"{grant.name} is for {reach.machine or reach.file}"


def write_saved_for_a_machine():
    with _folder(NETWORK) as root:
        loaded, folder = load_documents(_settings(root)), root / "policies.d"
        texts = {str(path): path.read_text() for path in folder.iterdir()}
        entries = [(saving.read_entry("saved.test")[0], saving.COMMENT)]
        endpoint = Recipient(loaded.endpoints.find(FIRST), ip_network(FIRST)).as_endpoint()
        change = saving.change_for(entries, texts, loaded.policy, endpoint, folder)
        change.path.write_text(change.after)
        return _files(root, "policies.d/*")


def read_saved_for_a_machine(stored):
    loaded = _loaded(stored)
    for address in FIRST, SECOND:
        verdict = loaded.policy.view(loaded.endpoints.find(address)).verdict(from_text("saved.test"))
        yield f"{ip_address(address)} may ask: {verdict.allowed}"


def write_saved_for_a_block_list():
    files = {
        "policies.d/house.yaml": "clients: [10.0.0.0/8]\ndeny: [ads.test]\n",
        "policies.d/tv.yaml": f"clients: [{ip_address(FIRST)}]\nallow: []\n",
    }
    with _folder(files) as root:
        loaded, folder = load_documents(_settings(root)), root / "policies.d"
        texts = {str(path): path.read_text() for path in folder.iterdir()}
        entries = [(saving.read_entry("saved.test")[0], saving.COMMENT)]
        house = next(each for each in loaded.policy.statements if each.name == "house")
        endpoint = Recipient(loaded.endpoints.find(SECOND), file=house).as_endpoint()
        change = saving.change_for(entries, texts, loaded.policy, endpoint, folder)
        change.path.write_text(change.after)
        return _files(root, "policies.d/*")


def read_saved_for_a_block_list(stored):
    loaded = _loaded(stored)
    yield from read_saved_for_a_machine(stored)
    for address in FIRST, SECOND:
        endpoint = loaded.endpoints.find(address)
        yield f"{ip_address(address)} is restricted: {loaded.policy.restricts(endpoint)}"


def write_machines():
    seen, rows, endpoint = Seen(), {}, _loaded(NETWORK).endpoints.find(FIRST)
    seen.machines.macs = {FIRST: MAC}
    machine = seen.machines.meet(FIRST, endpoint)
    machine.note_lookup(from_text("www.test"), 1.0)
    seen.connection(endpoint.key, (SECOND, 6, 22), (), 2.0, audited=False, machine=machine)
    seen.owners.clients[endpoint.key], seen.owners.heirs[endpoint.key] = ["10.0.0.0/8"], None
    list(seen.take(rows, 3.0, 0.0, whole=True))
    return _to_texts({key: row for key, row in rows.items() if row})


def read_machines(stored):
    seen = Seen()
    seen.restore(_to_rows(stored), 0.0, 3.0)
    for machine in seen.machines:
        who = f"{ip_address(machine.address)} at {machine.mac.hex(':')}"
        yield from (f"{who} asked for {to_text(name)} at {last}" for name, last in machine.asked.items())
        yield from (
            f"{who} was refused port {each.port} at {each.last}" for each in machine.refusals.values()
        )
    yield from (f"{key} has {clients}" for key, clients in seen.owners.clients.items())
    yield from (f"{key} is an heir" for key in seen.owners.heirs)


def _denied_targets():
    denying = {"policies.d/lan.yaml": "clients: [10.0.0.0/8]\nallow: [www.test]\ndeny: [ads.test]\n"}
    seen, loaded = Seen(), _loaded(denying)
    return seen, DeniedTargets(seen), loaded.policy.view(loaded.endpoints.find(FIRST))


def write_aliases():
    seen, targets, view = _denied_targets()
    rows, name = {}, from_text("www.test")
    targets.judge(view, name, view.verdict(name), [from_text("ads.test")], 1.0)
    list(seen.take(rows, 3.0, 0.0, whole=True))
    return _to_texts({key: row for key, row in rows.items() if row})


def read_aliases(stored):
    seen, targets, view = _denied_targets()
    seen.restore(_to_rows(stored), 0.0, 3.0)
    yield f"www.test leads to {to_text(targets.verdict(view, from_text('www.test')).denied_target)}"


FORMATS = {
    "seen/…@aliases": (write_aliases, read_aliases),
    "machine": (write_machines, read_machines),
    "grant-reach": (write_reach, read_reach),
    "a saved policy for a machine": (write_saved_for_a_machine, read_saved_for_a_machine),
    "a saved policy for a block list": (write_saved_for_a_block_list, read_saved_for_a_block_list),
}

if __name__ == "__main__":
    formats.print_samples(FORMATS)
