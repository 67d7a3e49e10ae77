"""After a start, a client is restricted if valid files say so, or if an accident has hit its file."""

import asyncio
import json
import random
from ipaddress import ip_address
from pathlib import Path

import pytest
import yaml
from helpers.router.home import document, native

from dnsproxy import config
from dnsproxy.daemon import last_rules
from dnsproxy.errors import DocumentError
from dnsproxy.sources.files import is_enforced, load_documents
from dnsproxy.sources.held_files import hold_while_running
from dnsproxy.wire import names

EVERYBODY = document("Endpoint", "everybody", addresses=["0.0.0.0/0"])
DOMAIN = "apiVersion: dyndns.contrib.strato.com/v1alpha1\nkind: Domain\nspec: [\n"


class Site:
    def __init__(self, folder, **more):
        self.settings = config.read(
            json.dumps({"state": {"directory": "."}, **more}), str(folder / "settings")
        )
        self.policies = self.settings.policy.directory
        self.policies.mkdir()

    def write(self, **texts):
        for name, text in texts.items():
            (self.policies / f"{name}.yaml").write_text(text)

    def start(self):
        self.loaded, error = last_rules.load_at_start(self.settings)
        asyncio.run(last_rules.RuleRecorder(self.settings, self.loaded).flush())
        return str(error or "")

    def restricts(self, address):
        return is_enforced(self.loaded.policy, self.loaded.endpoints.find(ip_address(address).packed))


@pytest.fixture
def site(tmp_path):
    made = Site(tmp_path, listen=["0.0.0.0:53"])
    made.write(everybody=EVERYBODY)
    return made


def short(*clients):
    return "allow: [a.test]\nclients:\n" + "".join(f"- {client}\n" for client in clients)


def long(name, client, *, label="tv"):
    """Return a device with its policy. Only the Endpoint has the `name`."""
    endpoint = document("Endpoint", name, **{"macs" if client.count(":") == 5 else "addresses": [client]})
    return (endpoint.replace(f"app: {name}", "app: tv") + native("tv", "a.test")).replace(
        "app: tv", f"app: {label}"
    )


def as_list(text):
    return yaml.safe_dump({"apiVersion": "v1", "kind": "List", "items": list(yaml.safe_load_all(text))})


OLD, NEW, OLD_MAC, NEW_MAC = "10.0.0.201", "10.0.0.20", "02:00:00:00:00:05", "02:00:00:00:00:06"
FREE = document("Endpoint", "spare", addresses=[NEW])
REPLACEMENTS = {
    "short": (short(OLD), short(NEW)),
    "no final newline": (short(OLD).rstrip(), short(NEW).rstrip()),
    "short, by MAC": (short(f"'{OLD_MAC}'"), short(f"'{NEW_MAC}'")),
    "long": (long("tv", OLD), long("tv", NEW)),
    "long, by MAC": (long("tv", OLD_MAC), long("tv", NEW_MAC)),
    "a Kubernetes list": (as_list(long("tv", OLD)), as_list(long("tv", NEW))),
    "another name": (long("tv", OLD), long("beamer", NEW)),
    "another label": (long("tv", OLD), long("tv", NEW, label="beamer")),
    "another selector": (long("tv", OLD), long("beamer", NEW, label="beamer")),
    "long to short": (long("tv", OLD), short(NEW)),
    "short to long": (short(OLD), long("beamer", NEW)),
    "a device that was free": (long("tv", OLD) + FREE, long("spare", NEW)),
    "the address of a free one": (long("tv", OLD) + FREE, long("tv", NEW)),
}


@pytest.mark.parametrize(("former", "edited"), REPLACEMENTS.values(), ids=REPLACEMENTS)
def test_a_held_file_applies_to_the_clients_of_both_its_versions(site, former, edited):
    def restricted(loaded):
        if OLD_MAC in former:
            owners = [
                loaded.endpoints.claims[bytes.fromhex(mac.replace(":", ""))] for mac in (OLD_MAC, NEW_MAC)
            ]
        else:
            owners = [loaded.endpoints.find(ip_address(address).packed) for address in (OLD, NEW)]
        return [is_enforced(loaded.policy, owner) for owner in owners]

    site.write(tv=former)
    assert site.start() == ""
    site.write(tv=edited)
    running = site.loaded
    for _ in range(2):
        present = load_documents(site.settings, running)
        running = hold_while_running(site.settings, running, present, lambda alone: alone)
        assert "tv.yaml: no longer restricts" in site.start()
        assert restricted(running) == restricted(site.loaded) == [True, True]
        assert len(running.policy.statements) == len(site.loaded.policy.statements) <= 2


def test_a_network_that_is_cut_off_before_its_slash_is_held(site):
    site.write(lan=short("10.1.0.0/24"))
    site.start()
    site.write(lan=short("10.1.0.0"))
    assert "lan.yaml: no longer restricts" in site.start()
    assert site.restricts("10.1.0.7")


def test_no_cut_at_any_octet_frees_a_client(site):
    clients = "10.0.0.55", "10.0.0.66", "10.1.0.0/24"
    whole = short(*clients) + "# end\n"
    site.write(tv=whole)
    site.start()
    for length in range(len(whole)):
        site.write(tv=whole[:length])
        site.start()
        assert all(map(site.restricts, ("10.0.0.55", "10.0.0.66", "10.1.0.7"))), whole[:length]


@pytest.mark.parametrize(
    ("name", "text"), [("television.yaml", "clients: [10.0.0.5\n"), ("tv.yaml.txt", short("10.0.0.5"))]
)
def test_a_faulty_file_may_be_a_renamed_one(site, name, text):
    site.write(tv=short("10.0.0.5"))
    site.start()
    (site.policies / "tv.yaml").unlink()
    (site.policies / name).write_text(text)
    for _ in range(2):
        assert name in site.start()
        assert site.restricts("10.0.0.5")


def test_a_typo_in_a_new_file_brings_no_deleted_exception_back(site):
    lan = document("Endpoint", "lan", addresses=["10.1.0.0/24"]) + native("lan", "a.test")
    site.write(lan=lan, free=document("Endpoint", "free", addresses=["10.1.0.7"]))
    site.start()
    (site.policies / "free.yaml").unlink()
    site.write(new="clients: [10.0.0.9")
    assert "free.yaml" not in site.start()
    assert site.restricts("10.1.0.7")


def test_an_old_slip_excuses_its_renamed_file_but_no_copy(site):
    site.write(tv="clients: [10.0.0.5]\nallow: [ads.txt]\n")
    assert site.start() == ""
    (site.policies / "tv.yaml").rename(site.policies / "television.yaml")
    assert site.start() == ""
    site.write(pc=short("10.0.0.6"))
    assert site.start() == ""
    site.write(pc="clients: [10.0.0.6]\nallow: [ads.txt]\n")
    assert site.start().startswith(f"{site.policies}/pc.yaml")
    assert site.restricts("10.0.0.5")


def test_a_new_file_with_a_flaw_applies_beside_a_refused_edit(site):
    site.write(tv=short("10.0.0.5"), pc=short("10.0.0.6"))
    site.start()
    site.write(
        tv=short("0.0.0.0"), pc=short("10.0.0.6", "10.0.0.7"), new=short("10.0.0.8") + "deny: [ads.txt]"
    )
    for _ in range(2):
        (error,) = site.start().splitlines()
        assert error.startswith(f"{site.policies}/tv.yaml")
        assert all(site.restricts(f"10.0.0.{last}") for last in (5, 6, 7, 8))


def test_a_renamed_file_that_has_gained_a_flaw_keeps_its_former_version(site):
    site.write(tv=short("10.0.0.5"))
    site.start()
    (site.policies / "tv.yaml").unlink()
    site.write(television=short("0.0.0.5"))
    for _ in range(2):
        assert "television.yaml" in site.start()
        assert site.restricts("10.0.0.5")


def test_a_start_refuses_the_edit_that_breaks_a_denial_in_another_file(site):
    head = "clients: [10.0.0.5]\nset: ['4#inet#mine#allowed']\n"
    site.write(
        mail="clients: [10.0.0.5]\ndeny: ['0.0.0.0/0:25']", tv=head + "allow: []", pc=short("10.0.0.6")
    )
    site.start()
    site.write(tv=head + "allow: [a.test]", pc=short("10.0.0.6", "10.0.0.7"))
    for _ in range(2):
        assert site.start().startswith(f"{site.policies}/mail.yaml")
        assert site.restricts("10.0.0.7")
        assert not site.loaded.files[f"{site.policies}/tv.yaml"].content.statements[0].grants


def blocking(clients, denied="a.test"):
    return f"clients: [{clients}]\ndeny: [{denied}]\n"


def allowing(clients, allowed="a.test"):
    return f"clients: [{clients}]\nallow: [{allowed}]\n"


TV = document("Endpoint", "tv", addresses=["10.0.0.5"])
LAN = document("Endpoint", "lan", addresses=["10.0.0.0/24"]) + native("lan", "a.test")
BLOCK_LIST = document("EgressPolicy", "ads", endpointSelector={"matchLabels": {"app": "tv"}}, deny=["a.test"])
# Each has the former and the edited text of the file that gives, and then of the one that takes.
HANDOVERS = {
    "a removed file": (
        allowing("10.0.0.5"),
        None,
        allowing("10.0.0.6", "b.test"),
        allowing("10.0.0.5, 10.0.0.6"),
    ),
    "a client of a block list": (
        blocking("10.0.0.4, 10.0.0.5"),
        blocking("10.0.0.4"),
        blocking("10.0.0.6"),
        blocking("10.0.0.5, 10.0.0.6"),
    ),
    "a denied name": (
        blocking("10.0.0.5", "a.test, c.test"),
        blocking("10.0.0.5", "c.test"),
        blocking("10.0.0.0/24", "c.test"),
        blocking("10.0.0.0/24"),
    ),
    "a document": (TV + BLOCK_LIST, TV, allowing("10.0.0.6"), blocking("10.0.0.5")),
    "a label": (
        TV + BLOCK_LIST,
        TV.replace("app: tv", "app: x") + BLOCK_LIST,
        short(OLD),
        blocking("10.0.0.5"),
    ),
    "a new exception": (LAN, LAN + TV, allowing("10.0.0.6"), allowing("10.0.0.5, 10.0.0.6")),
}


@pytest.mark.parametrize("slip", ["resolve: [ads.txt]", "resolve: ["], ids=["flaw", "syntax"])
@pytest.mark.parametrize("texts", HANDOVERS.values(), ids=HANDOVERS)
def test_no_file_gives_up_a_restriction_while_another_is_refused(site, texts, slip):
    def verdicts():
        view = site.loaded.policy.view(site.loaded.endpoints.find(ip_address("10.0.0.5").packed))
        return [view.verdict(names.from_text(name)).allowed for name in ("a.test", "b.test")]

    giver, edited_giver, taker, edited_taker = texts
    site.write(giver=giver, taker=taker)
    assert site.start() == ""
    before = verdicts()
    site.write(giver=edited_giver or "", taker=edited_taker + slip, pc=short("10.9.0.1"))
    if edited_giver is None:
        (site.policies / "giver.yaml").unlink()
    for _ in range(2):
        error = site.start()
        assert verdicts() == before
        assert "taker.yaml" in error
        assert "giver.yaml" in error
        assert site.restricts("10.9.0.1")


@pytest.mark.parametrize("copy", ["camera", "zebra"])
def test_a_repeated_name_is_the_fault_of_the_copy(site, copy):
    policy = native("tv", "a.test")
    site.write(tv=document("Endpoint", "tv", addresses=["10.0.0.5"]) + policy)
    site.start()
    copied = document("Endpoint", copy, addresses=["10.0.0.6"]) + policy.replace("app: tv", f"app: {copy}")
    site.write(pc=short("10.0.0.7"), **{copy: copied})
    assert site.start().startswith(f"{site.policies}/{copy}.yaml")
    assert (site.restricts("10.0.0.5"), site.restricts("10.0.0.7")) == (True, True)


def test_an_exception_at_the_beginning_of_a_network_keeps_no_file_waiting(site):
    site.write(lan=document("Endpoint", "lan", addresses=["10.1.0.0/24"]) + native("lan", "a.test"))
    site.start()
    site.write(printers=document("Endpoint", "printers", addresses=["10.1.0.0/25"]), pc=short("10.0.0.5"))
    assert site.start() == ""
    assert list(map(site.restricts, ("10.1.0.7", "10.1.0.200", "10.0.0.5"))) == [False, True, True]


def test_a_typo_in_a_policy_stops_no_record_of_its_file(site):
    record = (Path(__file__).parents[2] / "config/dyndns/domain-full.yaml").read_text() + "\n---\n"
    site.write(both=record + document("Endpoint", "tv", addresses=["10.0.0.5"]))
    assert site.start() == ""
    records = site.loaded.records
    site.write(both=record + document("Endpoint", "tv", addresses=["10.0.0.500"]))
    assert "both.yaml" in site.start()
    assert any(records)
    assert site.loaded.records == records


def test_a_file_that_had_a_policy_is_never_left_to_dyndns(site):
    site.write(ads="clients: [10.0.0.5]\ndeny: [a.test]\n")
    site.start()
    site.write(ads="# The Domain of ads\nclients: [", record="apiVersion: v1\nkind Secret\ndata: [\n")
    assert "record.yaml" not in (error := site.start())
    assert ("ads.yaml" in error, len(site.loaded.policy.statements)) == (True, 1)
    assert [Path(fault.file).name for fault in site.loaded.records.faults] == ["record.yaml"]


def test_a_typo_in_a_label_is_named_and_keeps_no_other_file_waiting(site):
    tv = document("Endpoint", "tv", addresses=["10.0.0.5"])
    site.write(devices=tv, policy=native("tv", "a.test"))
    site.start()
    site.write(devices=tv.replace("app: tv", "app: vt"), pc=short("10.0.0.6"))
    assert site.start().endswith("correct the selector or the endpoint's labels, or delete the policy")
    assert (site.restricts("10.0.0.5"), site.restricts("10.0.0.6")) == (True, True)


def test_a_faulty_list_keeps_no_other_file_waiting(site):
    (site.policies / "names.txt").write_text("a.test\n")
    site.write(tv="clients: [10.0.0.5]\nallow: [{file: names.txt}]\n")
    site.start()
    (site.policies / "names.txt").unlink()
    site.write(pc=short("10.0.0.6"))
    assert "names.txt" in site.start()
    assert (site.restricts("10.0.0.5"), site.restricts("10.0.0.6")) == (True, True)


@pytest.mark.parametrize(
    "text",
    [
        "# The Domain of the television\nclients: [10.0.0.5\n",
        "# kind: Secret\nclients: [10.0.0.5\n",
        "clients: [10.0.0.5]\nallow: [Secret.test\n",
        f"{DOMAIN}---\nclints: [10.0.0.5]\nallow: []\n",
    ],
)
def test_a_syntax_error_is_left_to_dyndns_only_in_a_file_without_a_policy(site, text):
    site.write(tv=short("10.0.0.5"), record=f"# The Policy of our Endpoint\n---\n{DOMAIN}")
    assert (site.start(), len(site.loaded.records.faults)) == ("", 1)
    site.write(tv=text)
    with pytest.raises(DocumentError, match=r"tv\.yaml"):
        load_documents(site.settings)
    assert "tv.yaml" in site.start()
    assert site.restricts("10.0.0.5")


@pytest.mark.parametrize("is_gone", [False, True], ids=["empty", "gone"])
@pytest.mark.parametrize("text", [short("10.0.0.5"), "clients: [10.0.0.5]\ndeny: [a.test]\n"])
def test_the_policies_stay_beside_docker_if_their_folder_is_not_mounted(tmp_path, text, is_gone):
    site = Site(tmp_path, docker={})
    site.write(tv=text, pc=short("10.0.0.6"))
    site.start()
    (site.policies / "pc.yaml").unlink()
    assert (site.start(), len(site.loaded.policy.statements)) == ("", 1)

    running = site.loaded
    (site.policies / "tv.yaml").unlink()
    if is_gone:
        site.policies.rmdir()
    held = hold_while_running(
        site.settings, running, load_documents(site.settings, running), lambda alone: alone
    )
    assert held.policy.statements == running.policy.statements
    for _ in range(2):
        assert "in case it is not mounted" in site.start()
        assert len(site.loaded.policy.statements) == 1


class Inventory:
    """Devices whose Endpoints and policies stand in some files, and short files that list addresses."""

    def __init__(self, seed):
        self.rolls, self.unused = random.Random(seed), iter(range(1, 255))
        self.long = {name: [] for name in "abcd"}  # each has (kind, device)
        self.short = {name: [self._address(), self._address()] for name in "xy"}
        self.addresses = {}
        for _ in range(5):
            self.add(list(self.long))

    def _address(self):
        return f"10.0.0.{next(self.unused)}"

    def _put(self, item, files):
        file = self.long[self.rolls.choice(files)]
        file.insert(self.rolls.randint(0, len(file)), item)

    def _within(self, files):
        """Return the devices that have both documents in these files."""
        items = [item for name in files for item in self.long[name]]
        return [device for kind, device in items if kind == "policy" and ("endpoint", device) in items]

    def add(self, files):
        device = f"d{len(self.addresses)}"
        self.addresses[device] = self._address()
        self._put(("endpoint", device), files)
        self._put(("policy", device), files)

    def retire(self, files):
        for device in self._within(files)[:1]:
            for name in files:
                self.long[name] = [item for item in self.long[name] if item[1] != device]

    def renumber(self, files):
        for kind, device in self.long[self.rolls.choice(files)][:1]:
            if kind == "endpoint":
                self.addresses[device] = self._address()

    def move(self, files):
        if file := self.long[self.rolls.choice(files)]:
            self._put(file.pop(self.rolls.randrange(len(file))), files)

    def _text(self, kind, device):
        if kind == "policy":
            return native(device, "a.test")
        return document("Endpoint", device, addresses=[self.addresses[device]])

    def texts(self):
        long = {
            name: "# devices\n" + "".join(self._text(*item) for item in items)
            for name, items in self.long.items()
        }
        return long | {name: short(*clients) for name, clients in self.short.items()}

    def restricted(self):
        listed = [client for clients in self.short.values() for client in clients]
        return {*listed, *(self.addresses[device] for device in self._within(self.long))}


# With the last seeds, a device gets another address, and its policy is in the file that is cut off.
@pytest.mark.parametrize("seed", [*range(30), 40, 124, 551])
def test_no_edit_and_no_accident_frees_a_client_at_a_start(site, seed):
    inventory = Inventory(seed)
    rolls = inventory.rolls
    site.write(**inventory.texts())
    assert site.start() == ""

    # One file of each form has an accident, and the others are edited.
    long_victim, *edited = rolls.sample(list(inventory.long), k=4)
    for _ in range(rolls.randint(1, 5)):
        rolls.choice([inventory.add, inventory.retire, inventory.renumber, inventory.move])(edited)
    if rolls.random() < 0.5:
        inventory.short["x"][0] = inventory._address()
    expected = inventory.restricted()
    inventory.long[long_victim] = inventory.long[long_victim][: rolls.randint(0, 2)]
    inventory.short["y"].pop()
    texts = inventory.texts()
    for victim in long_victim, "y":
        texts[victim] = rolls.choice([texts[victim], texts[victim], texts[victim] + "a: [\n", ""])
    site.write(**texts)

    for _ in range(2):  # The first start stores what it has put in force.
        assert "y.yaml" in site.start()
        assert {address for address in expected if not site.restricts(address)} == set()
