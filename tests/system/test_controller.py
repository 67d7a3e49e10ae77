"""`dnsproxy controller` against the real API server, under the chart's RBAC."""

import asyncio
from base64 import b64encode
from itertools import pairwise

import pytest
import yaml
from system.box import wait_for
from system.cluster import Cluster
from system.domains import CRD, FIRST, PASSWORD, SECOND, Installation, Provider, domain, secret
from system.replica import SPACING, STEPS

from dnsproxy.kubernetes.api import credentials
from dnsproxy.kubernetes.api.client import ApiError, Client
from dnsproxy.kubernetes.dyndns import objects
from dnsproxy.kubernetes.dyndns.notes import Notes

WRONG = "hunter3-falsch"
ORIGINAL = {
    "spec": ("fqdn", "ipAddress", "enabled", "interval", "password"),
    "status": ("enabled", "ipAddress", "mode", "lastLoop", "lastResult"),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("api")) as cluster:
        cluster.apply(CRD.read_text())
        yield cluster


@pytest.fixture
def original_crd(cluster):
    crd = yaml.safe_load(CRD.read_text())
    parts = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]
    for part, fields in ORIGINAL.items():
        parts[part]["properties"] = {field: parts[part]["properties"][field] for field in fields}
    cluster.apply(crd)
    yield
    cluster.apply(CRD.read_text())


@pytest.fixture
def site(cluster):
    """An installation. After every test: requests were spaced, and no password is to be seen."""
    with Provider(cluster) as provider:
        site = Installation(cluster, provider)
        yield site
        for name in site.replicas:
            site.signal(name, "KILL")
    logs = "".join(map(cluster.box.log, site.replicas))
    print(logs)
    shown = logs + site.kubectl("get", "domains,events", "-o", "yaml")
    for password in (PASSWORD, WRONG):
        assert password not in shown
        assert b64encode(password.encode()).decode() not in shown
    assert "Traceback" not in logs
    for earlier, later in pairwise(sorted(provider.updates, key=lambda update: update.host)):
        assert earlier.host != later.host or later.at - earlier.at >= SPACING, later.host


def test_each_object_gets_its_status_and_no_more_than_it_may_use(site):
    site.cluster.apply(secret("foreign"))
    site.apply(
        secret(),
        secret("lines", f"{PASSWORD}\nmore"),
        domain("auto"),
        domain("manual", ipAddress=SECOND),
        domain("off", enabled=False),
        domain("twin", fqdn="AUTO.example.de", ipAddress=SECOND),
        domain("file", password={"file": "/run/controller.yaml"}),
        domain("foreign", password={"name": "foreign", "namespace": "default"}),
        domain("lines", password={"name": "lines"}),
        domain("endpoint", endpoint=f"{site.provider.endpoint}/other"),
    )
    site.start("a")
    statuses = site.wait_for_status(
        "phase", auto="in-sync", manual="in-sync", off="disabled", twin="conflict", file="invalid",
        endpoint="invalid", foreign="waiting-for-secret", lines="waiting-for-secret",
    )  # fmt: skip
    assert (statuses["auto"]["mode"], statuses["manual"]["mode"]) == ("Dynamic", "Manual")
    assert "line break" in statuses["lines"]["message"]
    assert sorted(update[1:] for update in site.provider.updates) == [
        ("auto.example.de", FIRST), ("manual.example.de", SECOND),
    ]  # fmt: skip
    for name, reason in {"twin": "Conflict", "off": "DynDnsUpdateDisabled", "file": "ConfigInvalid"}.items():
        assert wait_for(lambda name=name: site.reasons(name), "an Event") == [reason]

    site.apply(secret("foreign"))
    site.kubectl("delete", "domain", "auto")
    site.kubectl("wait", "--for=condition=Ready", "--timeout=100s", "domain/twin", "domain/foreign")
    assert [update.address for update in site.provider.of("auto")] == [FIRST, SECOND]
    assert site.statuses()["manual"] == statuses["manual"], "its own writes start no round"


def test_halts_and_waits_survive_a_move_under_the_originals_crd(original_crd, site):
    provider = site.provider
    provider.answers["blocked.example.de"] = "abuse"
    halted = domain("halted", password={"name": "wrong"})
    site.apply(secret(), secret("wrong", WRONG), halted, domain("blocked"), domain("fine"), domain("again"))
    site.start("a")
    statuses = site.wait_for_status("lastResult", halted=False, blocked=False, fine=True, again=True)
    assert set(statuses["fine"]) == set(ORIGINAL["status"])
    for name in ("halted", "blocked"):
        assert wait_for(lambda name=name: site.reasons(name), "an Event") == ["DynDnsUpdateFailed"]
    site.apply(halted, verb="replace")  # which removes the annotation
    wait_for(lambda: "badauth" in site.kubectl("get", "domain", "halted", "-o", "yaml"), "the note")

    site.cluster.box.stop("a")
    assert site.items("leases")[0]["spec"] == {}
    site.kubectl("delete", "domain", "again")
    site.apply(domain("again"))
    site.start("b")
    site.wait_for_status("lastResult", again=True)  # so the spacing is over for all
    assert [len(provider.of(name)) for name in ("halted", "blocked", "fine", "again")] == [1, 1, 1, 2]

    site.apply(secret("wrong"))
    site.wait_for_status("lastResult", halted=True, blocked=False)


def test_a_record_that_is_wrong_in_dns_is_repaired_once_by_all_leaders_together(site):
    box = site.cluster.box

    def publish(address):
        box.write("/run/records/hosts", f"{address} www.example.de\n")

    box.sh("mkdir -p /run/records")
    publish(FIRST)
    options = "-k -u root -C /dev/null --pid-file= --no-resolv --no-hosts --bind-interfaces --local-ttl=1"
    box.start("resolver", "dnsmasq", *options.split(), "-a", "127.0.0.9", "--hostsdir=/run/records")
    box.write("/run/records.conf", "nameserver 127.0.0.9\n")
    settings = {
        "admin": {"socket": None},
        "upstream": {"resolv_conf": "/run/records.conf"},
    }
    box.write("/run/controller.yaml", yaml.safe_dump(settings))
    site.apply(secret(), domain("www"))
    site.start("a")
    wait_for(lambda: '"was_right":true' in str(site.items("domains")).replace("\\", ""), "a right answer")

    publish(SECOND)
    wait_for(lambda: site.reasons("www").count("DnsMismatch") == 2, "a mismatch after the repair")
    publish(FIRST)
    site.wait_for_status("phase", www="in-sync")

    box.stop("a")
    publish(SECOND)
    site.start("b")
    status = site.wait_for_status("phase", www="dns-mismatch")["www"]
    assert f"{SECOND} instead of {FIRST}. Another client" in status["message"]
    assert status["conditions"][0]["status"] == "False"
    assert [update.address for update in site.provider.updates] == [FIRST, FIRST]
    box.stop("resolver")


@pytest.mark.parametrize("signal", ["KILL", "STOP"])
def test_a_leader_that_fails_at_each_step_causes_no_early_request(site, signal):
    site.apply(secret(), *map(domain, STEPS))
    site.start("a", "HOLD=1")
    site.wait_for_log("a", "leading")
    site.start("b")
    for step in STEPS:
        site.wait_for_log("a", f"held at {step}")
    site.wait_for_log("b", "ready")
    assert "leading" not in site.cluster.box.log("b")
    assert [step for step in STEPS if site.provider.of(step)] == ["answered", "settled"]
    site.provider.address = SECOND
    site.signal("a", signal)

    def all_are_new():
        return [update.address for step in STEPS for update in site.provider.of(step)[-1:]] == [SECOND] * 6

    wait_for(all_are_new, "the new address")
    if signal == "STOP":  # the worst moment: each old request would follow a new one at once
        site.signal("a", "CONT")
        site.wait_for_log("a", "standing by")
    site.wait_for_status("ipAddress", **dict.fromkeys(STEPS, SECOND))
    assert all_are_new()


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # the loop may end while TLS still says goodbye
async def test_of_several_that_all_believe_to_lead_one_notes_its_request(site):
    site.apply(domain("www"))
    item = objects.read(site.items("domains")[0], objects.Allowed([site.provider.endpoint], {}))

    async def note(client):
        notes = Notes(client, lambda: True)
        notes.owners["www.example.de"] = item
        notes.adopt("www.example.de", item.note, b"{}")
        try:
            await notes.remember("dyndns/www.example.de", b"{}")
        except ApiError:
            return False
        return True

    with site.cluster.network():
        async with Client(credentials.find(site.cluster.kubeconfig)) as client:
            assert sum(await asyncio.gather(*(note(client) for _ in range(8)))) == 1
