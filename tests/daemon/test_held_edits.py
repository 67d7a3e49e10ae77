"""Only a reload confirms an edit that would leave an endpoint without a policy: no save, and no start."""

import json
import signal
from contextlib import closing
from ipaddress import ip_address
from unittest.mock import Mock

import dns.message
import dns.query
import pytest
from helpers.commands.program import Program, free_port, run
from helpers.patience import PATIENCE, wait_for
from helpers.router.home import document, native
from helpers.router.sites import ask_admin

from dnsproxy import config
from dnsproxy.daemon.reload import Reloader
from dnsproxy.sources.clients.machines import MachineMemory, Machines
from dnsproxy.sources.files import load_documents
from dnsproxy.sources.held_files import suspicions
from dnsproxy.sources.rulebook import Rulebook

pytestmark = pytest.mark.network

TV, CAMERA, NEW, GUEST = "127.0.0.5", "127.0.0.6", "127.0.0.9", "127.0.0.128"
ZONE = "$ORIGIN test.\n$TTL 60\n@ SOA ns me 1 60 60 60 60\nnew A 20.0.0.1\n"


def device(name, address):
    return document("Endpoint", name, addresses=[address]) + native(name, "www.test:443")


class Home:
    def __init__(self, folder):
        self.folder, self.port = folder, free_port()
        self.config, self.policies, self.log = folder / "dnsproxy.yaml", folder / "policies", folder / "log"
        self.policies.mkdir()
        (folder / "zone").write_text(ZONE)
        for name, address in (("tv", TV), ("camera", CAMERA), ("guests", f"{GUEST}/25")):
            (self.policies / f"{name}.yaml").write_text(device(name, address))
        settings = {
            "listen": [f"127.0.0.1:{self.port}"],
            "upstream": {"zone": "zone"},
            "policy": {"directory": "policies"},
            "sets": {"backend": "show"},
            "state": {"directory": "state"},
            "admin": {"socket": "admin.sock"},
        }
        self.config.write_text(json.dumps(settings))
        self.process = self._launch()

    def _launch(self, *options):
        self.log.unlink(missing_ok=True)
        return Program(
            "run", "--config", str(self.config), *options, output=self.folder / "out", error=self.log
        )

    def await_start(self):
        wait_for(lambda: '"ready"' in self.log.read_text(), "the start")
        wait_for((self.folder / "state/last-rules.jsonl").exists, "the copy of the policies")

    def stop(self):
        self.process.terminate()
        self.process.wait(PATIENCE)

    def start(self, *options):
        former, self.process = self.process, self._launch(*options)
        self.await_start()
        former.wait(PATIENCE)

    def cut_off(self):
        (self.policies / "camera.yaml").write_text(document("Endpoint", "camera", addresses=[CAMERA]))

    def resolves(self, client):
        query = dns.message.make_query("new.test", "A")
        return bool(dns.query.udp(query, "127.0.0.1", PATIENCE, self.port, source=client).answer)

    def texts(self):
        return {file.name: file.read_text() for file in self.policies.glob("*.yaml")}

    def run(self, *words):
        return run(*words, "--config", self.config)

    def post(self, path):
        return ask_admin(self.folder / "admin.sock", "POST", path)


@pytest.fixture
def home(tmp_path):
    home = Home(tmp_path)
    try:
        home.await_start()
        yield home
    finally:
        home.stop()


@pytest.mark.parametrize("is_noticed", [False, pytest.param(True, marks=pytest.mark.exhaustive)])
def test_a_save_beside_a_held_file_changes_nothing_and_names_that_file(home, is_noticed):
    home.cut_off()
    if is_noticed:
        wait_for(lambda: "reload failed" in home.log.read_text(), "the watcher")
    texts, held = home.texts(), "camera.yaml: no longer restricts default/camera"
    for path in (
        "/v1/policy/draft?endpoint=tv&target=new.test:443",
        "/v1/policy/draft?endpoint=unknown&target=new.test:443",
        f"/v1/clients/draft?address={GUEST}",
    ):
        status, body = home.post(path)
        assert (status, held in str(body)) == (422, True), body
    for entry, who in (("new.test:443", "tv"), ("www.test:443", "tv"), ("new.test:443", "camera")):
        saved = home.run("allow", entry, "--save", "-e", who)
        assert saved.returncode != 0
        assert held in saved.stderr
    assert (home.texts(), home.resolves(CAMERA), home.resolves(TV)) == (texts, False, False)
    assert home.run("status").returncode != 0

    (home.policies / "camera.yaml").write_text(device("camera", CAMERA))
    assert home.run("allow", "new.test:443", "--save", "-e", "tv").returncode == 0
    assert (home.resolves(CAMERA), home.resolves(TV), home.run("status").returncode) == (False, True, 0)


def test_a_free_endpoint_needs_no_entry_whatever_is_wrong_with_another_file(home):
    (home.policies / "radio.yaml").write_text(document("Endpoint", "radio", addresses=["127.0.0.7"]))
    home.post("/v1/reload")
    home.cut_off()
    saved = home.run("allow", "new.test:443", "--save", "-e", "radio")
    assert (saved.returncode, "needs no entry" in saved.stdout, home.resolves(CAMERA)) == (0, True, False)


def test_a_learned_policy_does_not_take_the_place_of_a_held_one(home):
    (home.policies / "camera.yaml").write_text(device("camera", CAMERA) + "  mode: audit\n")
    home.post("/v1/reload")
    assert home.resolves(CAMERA)
    home.cut_off()
    texts, learned = home.texts(), home.run("learn", "camera", "--apply")
    assert "camera.yaml: no longer restricts default/camera" in learned.stderr, learned.stdout
    assert home.texts() == texts


def test_an_error_in_a_file_does_not_hide_the_error_of_a_request(home):
    wrong = "/v1/policy/draft?endpoint=unknown&target=new.test:443", "/v1/clients/draft?address=nonsense"
    answers = list(map(home.post, wrong))
    (home.policies / "camera.yaml").write_text(device("camera", "nonsense"))
    assert list(map(home.post, wrong)) == answers
    status, body = home.post("/v1/policy/draft?endpoint=tv&target=new.test:443")
    assert (status, body["error"]) == (422, "cannot save the rule: the policy files have errors")


@pytest.mark.parametrize("way", ["command", "signal", "API"])
def test_a_reload_confirms_what_a_save_has_not(home, way):
    home.cut_off()
    status, _ = home.post("/v1/reload?lists=complete")
    assert (status, home.resolves(CAMERA)) == (422, False)
    if way == "command":
        home.run("reload")
    elif way == "signal":
        home.process.send_signal(signal.SIGHUP)
    else:
        home.post("/v1/reload")
    wait_for(lambda: home.resolves(CAMERA), "the confirmed edit")


@pytest.mark.parametrize("is_added", [False, True], ids=["endpoint of a file", "added endpoint"])
def test_a_start_does_not_confirm_a_file_that_a_power_cut_has_shortened(home, is_added):
    client, file = CAMERA, home.policies / "camera.yaml"
    rest = document("Endpoint", "camera", addresses=[CAMERA])
    if is_added:
        client, rest = "127.0.0.9", file.read_text()
        file.write_text(rest + native("job", "www.test:443"))
        assert home.run("reload").returncode == 0
        assert home.run("endpoints", "add", "job", client, "--label", "app=job").returncode == 0
    home.stop()
    file.write_text(rest)

    for _ in range(2):
        home.start()
        assert not home.resolves(client)
        assert "To apply the change, run: dnsproxy reload" in " ".join(home.run("status").stdout.split())
        home.stop()

    home.start()
    assert (home.run("reload").returncode, home.resolves(client)) == (0, True)
    home.stop()
    home.start()
    assert (home.resolves(client), "no longer restricts" in home.run("status").stdout) == (True, False)


def test_only_the_held_file_waits(home):
    (home.policies / "rest.yaml").write_text(document("Endpoint", "rest", addresses=["127.0.0.0/25"]))
    home.post("/v1/reload")
    assert home.resolves(NEW)
    home.cut_off()
    (home.policies / "new.yaml").write_text(device("new", NEW))
    wait_for(lambda: not home.resolves(NEW), "the edit of the other file")
    assert not home.resolves(CAMERA)
    status = " ".join(home.run("status").stdout.split())
    assert "camera.yaml: no longer restricts" in status
    assert ("an edit waits" in status, "correct the file" in status) == (True, False)
    assert (home.run("reload").returncode, home.resolves(CAMERA), home.resolves(NEW)) == (0, True, False)


@pytest.mark.parametrize("other", ["cut off", "broken"])
def test_a_start_restricts_the_device_that_has_replaced_another(home, other):
    (home.policies / "rest.yaml").write_text(document("Endpoint", "rest", addresses=["127.0.0.0/25"]))
    home.post("/v1/reload")
    home.stop()
    (home.policies / "tv.yaml").write_text(device("tv", NEW))
    home.cut_off()
    if other == "broken":
        (home.policies / "camera.yaml").write_text("kind: [")
    for _ in range(2):
        home.start()
        assert [home.resolves(each) for each in (TV, NEW, CAMERA)] == [False, False, False]
        status = home.run("status")
        assert (status.returncode, "camera.yaml" in status.stdout, "tv.yaml" in status.stdout) == (
            1,
            True,
            True,
        )
        home.stop()


def test_a_device_that_has_replaced_another_is_restricted_before_the_reload(home):
    (home.policies / "rest.yaml").write_text(document("Endpoint", "rest", addresses=["127.0.0.0/25"]))
    home.post("/v1/reload")
    (home.policies / "tv.yaml").write_text(device("tv", NEW))
    wait_for(lambda: not home.resolves(NEW), "the new device's restriction")
    assert not home.resolves(TV)
    assert (home.run("reload").returncode, home.resolves(TV), home.resolves(NEW)) == (0, True, False)


@pytest.mark.parametrize("damage", ["overwritten", "deleted"])
def test_the_lasting_added_endpoints_outlive_the_state(home, damage):
    (home.policies / "job.yaml").write_text(native("job", "www.test:443"))
    assert home.run("reload").returncode == 0
    for name, address, *more in ("job", NEW), ("timed", "127.0.0.10", "--for", "1h"):
        assert home.run("endpoints", "add", name, address, "--label", "app=job", *more).returncode == 0
    wait_for(lambda: "timed" in (home.folder / "state/last-machines.json").read_text(), "the copy")
    home.stop()
    for file in home.folder.glob("state/state.db*"):
        file.unlink()
    if damage == "overwritten":
        (home.folder / "state/state.db").write_bytes(b"damaged" * 1000)
    for is_first in True, False:
        home.start()
        assert (home.resolves(NEW), home.resolves("127.0.0.10")) == (False, True)
        assert ("could not be used" in home.run("status").stdout) == (is_first and damage == "overwritten")
        home.stop()


def test_a_start_applies_an_edit_that_frees_nobody_and_a_deletion(home):
    home.stop()
    (home.policies / "tv.yaml").write_text(device("tv", TV).replace("www.test", "new.test"))
    (home.policies / "guests.yaml").write_text(document("Endpoint", "all", addresses=["127.0.0.0/8"]))
    (home.policies / "guests.yaml").rename(home.policies / "all.yaml")
    home.start()
    assert [home.resolves(client) for client in (TV, GUEST, CAMERA)] == [True, True, False]


def test_a_take_over_does_not_confirm_a_held_edit(home):
    home.cut_off()
    refused = home.run("run", "--take-over")
    assert (refused.returncode, "no longer restricts default/camera" in refused.stderr) == (3, True)
    assert not home.resolves(CAMERA)


@pytest.mark.parametrize("is_take_over", [False, True], ids=["restart", "take-over"])
def test_the_next_daemon_does_not_apply_a_cut_list(home, is_take_over):
    denied = home.policies / "denied.txt"
    denied.write_text("".join(f"ads{number}.test\n" for number in range(200)) + "new.test\n")
    policy = document("EgressPolicy", "ads", endpointSelector={}, deny=[{"file": denied.name}])
    (home.policies / "ads.yaml").write_text(document("Endpoint", "pc", addresses=["127.0.0.9"]) + policy)
    assert home.run("reload").returncode == 0
    wait_for(lambda: "ads199" in (home.folder / "state/last-rules.jsonl").read_text(), "the copy of the list")
    denied.write_text("ads0.test\n")

    if is_take_over:
        home.start("--take-over")
    else:
        home.stop()
        home.start()
    assert not home.resolves("127.0.0.9")
    assert "has lost 200 of its 201 names" in " ".join(home.run("status").stdout.split())
    assert (home.run("reload").returncode, home.resolves("127.0.0.9")) == (0, True)


@pytest.mark.parametrize("removed", ["policy.yaml", "everybody.yaml"])
async def test_a_mac_address_that_was_only_found_holds_no_removal_of_a_file(tmp_path, removed):
    settings = config.read("policy: {directory: .}", str(tmp_path / "settings"))
    devices = (document("Endpoint", name, addresses=[at]) for name, at in (("tv", TV), ("pc", GUEST)))
    (tmp_path / "devices.yaml").write_text("".join(devices))
    (tmp_path / "everybody.yaml").write_text(document("Endpoint", "everybody", addresses=["::/0"]))
    (tmp_path / "policy.yaml").write_text(native("tv", "www.test:443"))
    before, macs = load_documents(settings), {ip_address(TV).packed: b"\2" * 6}
    host_addresses = [ip_address("2001:db8::1").packed]
    with closing(Machines(["x0"], MachineMemory(macs))) as machines:
        rules = Rulebook(settings.policy, before, host_addresses, machines=machines)
        assert rules.force.endpoints.named("default/tv").macs
        (tmp_path / removed).unlink()
        assert suspicions(rules.beside_others(before), rules.beside_others(load_documents(settings))) == []


async def test_an_edit_during_a_save_does_not_count_as_its_own(tmp_path):
    tv, camera = tmp_path / "tv.yaml", tmp_path / "camera.yaml"
    settings = config.read("policy: {directory: .}", str(tmp_path / "settings"))
    camera.write_text(device("camera", CAMERA))
    reloader = Reloader(settings, None, load_documents(settings), Mock(), Mock(), Mock())
    tv.write_text(device("tv", TV))
    camera.write_text(document("Endpoint", "camera", addresses=[CAMERA]))
    assert "no longer restricts default/camera" in str(await reloader.now(confirms=False, written=[tv]))
    assert await reloader.now(confirms=False, written=[tv, camera]) == []


def test_a_save_confirms_its_own_edit(home):
    status, body = home.post(f"/v1/clients/draft?address={GUEST}")
    assert (status, home.resolves(GUEST)) == (200, True), body


@pytest.mark.parametrize("shared_names", [["www.test:443"], []])
def test_a_reload_names_the_saved_entries_that_keep_a_device_out_of_an_audit(home, shared_names):
    shared = document("EgressPolicy", "shared", endpointSelector={}, allow=shared_names)
    (home.policies / "shared.yaml").write_text(shared)
    (home.policies / "tv.yaml").write_text(document("Endpoint", "tv", addresses=[TV]))
    assert home.run("allow", "other.test:443", "--save", "-e", "tv").returncode == 0
    assert home.post("/v1/reload")[1]["notes"] == []

    (home.policies / "shared.yaml").write_text(shared + "  mode: audit\n")
    saved = home.policies / "allowed_default_tv.yaml"
    _, note = home.run("reload").stdout.splitlines()  # The camera's own policy is enforced on purpose.
    assert note.startswith(f"note: {saved} still restricts default/tv")
    assert not home.resolves(TV)

    saved.write_text(saved.read_text() + "  mode: audit\n")
    assert home.post("/v1/reload")[1]["notes"] == []
    assert home.resolves(TV)


def test_what_can_match_nothing_stops_no_start_but_no_edit_can_add_it(home):
    slips = "clients: [0.0.0.0]\ndeny: [ads.txt]\n"
    (home.policies / "kids.yaml").write_text(slips)
    (home.policies / "printer.yaml").write_text(document("Endpoint", "printer", addresses=["::2a"]))
    refused = home.run("reload")
    assert (refused.returncode, "write {file: ads.txt}" in refused.stderr) == (3, True)
    assert "printer.yaml" in refused.stderr

    # Without stored rules there is nothing to return to, so the files apply as they are.
    home.stop()
    (home.folder / "state/last-rules.jsonl").unlink()
    home.start()
    # They are stored now, as after an upgrade. So they hold up no other edit, even if that moves them.
    (home.policies / "kids.yaml").write_text(slips.replace("[ads", "[other.test, ads"))
    (home.policies / "tv.yaml").write_text(device("tv", TV).replace("www", "new"))
    home.start("--take-over")
    assert home.resolves(TV)
    status = home.run("status", "--output", "json")
    critical = [
        each["code"] for each in json.loads(status.stdout)["findings"] if each["severity"] == "critical"
    ]
    assert status.returncode == 1
    assert set(critical) == {"applies-to-nobody", "policy-unenforced"}
    assert all(text in status.stdout for text in ("address 0.0.0.0", "address ::2a", "{file: ads.txt}"))

    for name in "kids.yaml", "printer.yaml":
        (home.policies / name).unlink()
    assert home.run("reload").returncode == 0
    assert home.run("status").returncode == 0
