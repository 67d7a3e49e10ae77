"""A reload beside open connections, which moves clients between endpoints and changes their policies."""

import random
import re
import select
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from fnmatch import fnmatch
from ipaddress import ip_address, ip_network
from itertools import count, product
from threading import Event
from typing import NamedTuple

import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router import unit_site
from helpers.router.home import ask, connects, document, native
from helpers.router.sites import mac_of, site
from releases.scenario import LAST_RELEASE, with_code_of

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

ZONE = """
a.one A 198.51.100.1
a.one AAAA 2001:db8:1::1
b.one A 198.51.100.2
c.two A 198.51.100.3
alias.two CNAME edge.cdn
edge.cdn A 198.51.100.4
"""
NAMES = API, *_ = "a.one.test", "b.one.test", "c.two.test", "alias.two.test"
ADDRESSES = {name: f"198.51.100.{number}" for number, name in enumerate(NAMES, 1)}
TARGETS = *NAMES, "*.one.test", "*.two.test", "198.51.100.2/31"
CLIENTS = TV, _, PHONE = "10.1.0.5", "10.1.0.6", "10.2.0.5"
PORTS = 80, 443
LAN = document("Endpoint", "lan", addresses=["10.0.0.0/8"])
USER_SET = "4#inet#mine#allowed"
USER_RULES = """table inet mine {
    set allowed { type ipv4_addr; }
    chain forward {
        type filter hook forward priority 0
        ip daddr 198.51.100.0/24 ip daddr != @allowed meta l4proto tcp reject with tcp reset
    }
}
"""


@pytest.fixture
def place():
    with site() as place, place.serve(80) as plain, place.serve(443) as secure:
        place.listeners = {80: plain, 443: secure}
        place.client.address("router", "10.1.0.6/24")
        place.write("", firewall={"inside": ["client", "other"]})
        (place.policies / "endpoints.yaml").unlink()
        (place.directory / "new").mkdir()
        place.nsd({"test": ZONE})
        yield place


def machine_of(place, client):
    return place.other if client == PHONE else place.client


def look_up(place, client, name):
    return ask(machine_of(place, client), name, "10.1.0.1", source=client)


def save(place, text):
    (place.directory / "draft").write_text(text)
    (place.directory / "draft").replace(place.policies / "policy.yaml")


def apply(place, text):
    save(place, text)
    if place.proxy is None:
        place.start()
    else:
        place.admin("POST", "/v1/reload")


def diff(place, text):
    (place.directory / "new/policy.yaml").write_text(text)
    return place.dnsproxy("diff", str(place.directory / "new"), "--config", str(place.config), check=False)


@contextmanager
def connection(place, client, name=API, port=443):
    """Yield both ends of a TCP connection."""
    with machine_of(place, client).call(socket.socket) as near:
        near.settimeout(PATIENCE)
        near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        near.bind((client, 0))
        near.connect((ADDRESSES[name], port))
        place.listeners[port].settimeout(PATIENCE)
        with place.listeners[port].accept()[0] as far:
            yield near, far


def goes_on(ends):
    """Send a byte, and tell whether it arrives. One refused packet resets the connection."""
    near, far = ends
    with suppress(OSError):
        near.send(b"x")
        readable, _, _ = select.select(ends, [], [], PATIENCE)
        return readable == [far] and far.recv(1) == b"x"
    return False


@contextmanager
def busy(*connections):
    """Keep packets on their way during the block."""
    done = Event()

    def send():
        while connections and not done.is_set() and all(map(goes_on, connections)):
            pass

    with ThreadPoolExecutor(1) as thread:
        sending = thread.submit(send)
        try:
            yield
        finally:
            done.set()
        sending.result()


def matches(entry, name, port):
    target, _, only_port = entry.partition(":")
    if only_port and int(only_port) != port:
        return False
    return ip_address(ADDRESSES[name]) in ip_network(target) if "/" in target else fnmatch(name, target)


class Version(NamedTuple):
    """The endpoint of each client, and the policy of each endpoint that has one."""

    owners: dict
    specs: dict
    by_mac: bool

    def allows(self, client, name, port):
        spec = self.specs.get(self.owners[client])
        if spec is None or spec.get("mode") == "audit":
            return True
        is_denied = any(matches(entry, name, port) for entry in spec.get("deny", ()))
        return not is_denied and any(matches(entry, name, port) for entry in spec["allow"])

    def text(self, place):
        text = LAN
        for name in sorted(set(self.owners.values()) - {"lan"}):
            spec = {"addresses": [client for client in CLIENTS if self.owners[client] == name]}
            if self.by_mac and spec["addresses"] == [PHONE]:
                spec = {"macs": [mac_of(place.other)]}
            text += document("Endpoint", name, **spec)
        for name, spec in self.specs.items():
            if name in ("lan", *self.owners.values()):  # A policy that loses its endpoint looks like a typo.
                text += document(
                    "EgressPolicy", name, endpointSelector={"matchLabels": {"app": name}}, **spec
                )
        return text


def random_spec(chance, *, user_rules):
    if user_rules:
        return {"allow": chance.sample(TARGETS[:-1], 2), "set": USER_SET}
    allow = [target + chance.choice(["", ":80", ":443"]) for target in chance.sample(TARGETS, 4)]
    extras = {"mode": "audit"} if chance.random() < 0.2 else {}
    if chance.random() < 0.5:
        networks = chance.sample(["198.51.100.1/32", "198.51.100.2/31", "198.51.101.0/24"], 2)
        extras["deny"] = [network + chance.choice(["", ":25", ":80", ":443"]) for network in networks]
    # With `resolve`, a client also has the name of an address that only a network allows.
    return {"allow": allow, "resolve": ["**.test"]} | extras


def random_version(chance, former=None, *, user_rules):
    names = ["lan", "red", "green", "blue"]
    owners = {client: chance.choice(names) for client in CLIENTS}
    if former and chance.random() < 0.3:  # The endpoints trade their names, and all clients keep their rules.
        renamed = dict(zip(names, ["lan", *chance.sample(names[1:], 3)], strict=True))
        owners = {client: renamed[name] for client, name in former.owners.items()}
        return former._replace(
            owners=owners, specs={renamed[name]: spec for name, spec in former.specs.items()}
        )
    specs = {}
    for name in names:
        if former and name in former.specs and chance.random() < 0.4:
            specs[name] = former.specs[name]
        elif user_rules or chance.random() < 0.85:
            specs[name] = random_spec(chance, user_rules=user_rules)
    return Version(owners, specs, by_mac=chance.random() < 0.5)


@pytest.mark.parametrize("user_rules", [False, True], ids=["firewall", "user-rules"])
@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.deep) for seed in range(3, 23))]
)
def test_what_both_versions_allow_goes_on_and_what_the_new_one_forbids_is_closed(place, seed, user_rules):
    chance = random.Random(seed)
    if user_rules:
        place.amend(firewall={"inside": []})
        place.router.run("nft", "-f", "-", stdin=USER_RULES)
    new = random_version(chance, user_rules=user_rules)
    apply(place, new.text(place))
    for _ in range(6):
        old, new = new, random_version(chance, new, user_rules=user_rules)
        for client, name in product(CLIENTS, NAMES):
            look_up(place, client, name)
        with ExitStack() as stack:
            uses = [use for use in product(CLIENTS, NAMES, PORTS) if old.allows(*use)]
            opened = {use: stack.enter_context(connection(place, *use)) for use in uses}
            kept = {use for use in uses if new.allows(*use)}
            predicted = diff(place, new.text(place))
            with busy(*map(opened.get, kept)):
                apply(place, new.text(place))
            alive = {use for use in uses if goes_on(opened[use])}

        story = f"{old}\n{new}\n{predicted.stdout}"
        assert kept <= alive, story
        assert predicted.returncode in ((0, 7, 8) if alive == set(uses) else (7, 8)), story
        if not user_rules:
            assert alive == kept, story
            continue
        # All endpoints share the set, so an element has to go only if none of them allows its name.
        entries = [entry for owner in {"lan", *new.owners.values()} for entry in new.specs[owner]["allow"]]
        allowed = {ADDRESSES[name] for name, entry in product(NAMES, entries) if matches(entry, name, 443)}
        listed = place.router.run("nft", "list set inet mine allowed").stdout
        assert set(re.findall(r"198[\d.]+", listed)) <= allowed, story


def device(name, **spec):
    return document("Endpoint", name, **spec or {"addresses": [TV]}) + native(name, f"{API}:443")


RESTRICTED_LAN = LAN + native("lan", f"{API}:443")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(device("tv"), device("television"), id="renamed"),
        pytest.param(RESTRICTED_LAN, RESTRICTED_LAN + device("tv"), id="out of its network"),
        pytest.param(RESTRICTED_LAN + device("tv"), RESTRICTED_LAN, id="back into its network"),
    ],
)
def test_a_move_loses_nothing_not_even_over_a_crash(place, before, after):
    apply(place, before)
    look_up(place, TV, API)
    assert diff(place, after).returncode == 0
    with connection(place, TV) as ends:
        with busy(ends):
            apply(place, after)
        place.kill()
        place.router.run("nft", "flush ruleset")
        place.start()
        assert goes_on(ends)


@pytest.mark.parametrize("by_mac", [False, True])
def test_a_free_device_that_never_asked_us_gets_its_first_lookups(place, by_mac):
    apply(place, LAN)
    with connection(place, TV) as allowed, connection(place, TV, "c.two.test") as forbidden:
        with busy(allowed):
            apply(place, LAN + (device("tv", macs=[mac_of(place.client)]) if by_mac else device("tv")))
        assert (goes_on(allowed), goes_on(forbidden)) == (True, False)


def test_another_machine_at_the_same_address_inherits_nothing_and_diff_says_so(place):
    apply(place, device("tv", addresses=[TV], macs=[mac_of(place.client)]))
    look_up(place, TV, API)
    after = device("radio", addresses=[TV], macs=["02:00:00:00:00:99"])
    predicted = diff(place, after)
    assert (predicted.returncode, "closed until the next lookup" in predicted.stdout) == (8, True)
    apply(place, after)
    assert not connects(place.client, ADDRESSES[API])


def test_the_answer_of_a_server_that_the_heir_cannot_ask_stays_behind_and_diff_says_so(place):
    place.nsd({"test": ZONE}, "198.51.101.53")
    apply(place, document("Endpoint", "tv", addresses=[TV]) + native("tv", f"{API}:443", "198.51.101.53:53"))
    assert connects(place.client, ask(place.client, API, "198.51.101.53"))
    assert "another DNS server" in diff(place, device("television")).stdout
    apply(place, device("television"))
    assert not connects(place.client, ADDRESSES[API])


def test_diff_warns_that_a_new_name_means_other_sets_for_the_rules_of_the_user(place):
    place.amend(firewall={"inside": []})
    apply(place, device("tv"))
    look_up(place, TV, API)
    predicted = diff(place, device("television"))
    assert (predicted.returncode, "the sets of default/television" in predicted.stdout) == (8, True)


def test_a_device_keeps_its_connection_through_the_steps_of_the_dashboard(place):
    (place.directory / "saved").mkdir()
    place.amend(policy={"saved": "saved"})
    apply(place, LAN + native("lan", "*.one.test:443"))
    place.await_refusal_log()
    look_up(place, TV, API)
    with connection(place, TV) as ends:
        with busy(ends):
            place.admin("POST", f"/v1/clients/draft?address={TV}&name=tv")
            review = "/v1/endpoints/default/tv/review"
            wait_for(lambda: API in str(place.admin("GET", review)), "the name of the open connection")
            place.admin("POST", f"{review}?review={place.admin('GET', review)['review']}&ticked=0")
        assert goes_on(ends)
    assert not connects(place.client, ADDRESSES["c.two.test"])


@pytest.mark.parametrize("takes_over", [False, True], ids=["restart", "take-over"])
def test_an_edit_just_before_the_next_process_keeps_the_addresses_of_both_families(place, takes_over):
    apply(place, device("tv", addresses=[TV, "fd00:1::5"]))
    place.client.run("dig", "@fd00:1::1", API, "A", API, "AAAA")
    former = place.proxy
    save(place, device("television", addresses=[TV, "fd00:1::5"]))
    if takes_over:
        place.successor()
        former.wait(PATIENCE)
    else:
        place.stop()
        place.start()
    assert connects(place.client, ADDRESSES[API])
    assert connects(place.client, "2001:db8:1::1")
    assert not connects(place.client, "2001:db8:1::2")


@pytest.mark.parametrize("denied_port", [25, 80])
def test_the_other_ports_of_a_denied_address_go_on_while_names_and_denials_change(place, denied_port):
    def text(allow, *deny):
        spec = {"allow": [allow, "b.one.test:443"], "deny": ["198.51.100.0/24:25", *deny], "resolve": [API]}
        return LAN + document("EgressPolicy", "lan", endpointSelector={}, **spec)

    versions = text("198.51.100.1:443"), text(f"{API}:443", f"198.51.100.0/23:{denied_port}")
    apply(place, versions[1])
    look_up(place, TV, API)
    with connection(place, TV) as ends:
        with busy(ends):
            for version in 3 * versions:
                apply(place, version)
        assert goes_on(ends)


def test_a_unit_and_a_user_that_trade_endpoints_keep_their_addresses(tmp_path):
    with unit_site.unit_site(tmp_path) as place:
        of_user = unit_site.look_up(place.alice, "alice.test")
        of_unit = unit_site.look_up(place.web, "web.test")
        web = {"units": [], "users": [unit_site.ALICE_ID], "allow": ["alice.test:443"]}
        job = {"units": [unit_site.WEB_UNIT], "allow": ["web.test:443"]}
        unit_site.change(place, web=web, job=job, alice={"users": [unit_site.ALICE_ID + 1]})
        assert (connects(place.alice, of_user), connects(place.alice, of_unit)) == (True, False)
        # This program runs in the slice where the unit's next start puts it.
        assert (connects(place.job, of_user), connects(place.job, of_unit)) == (False, True)


# While the file `hold` exists, the chains do not switch.
HELD_SWITCH = """
import asyncio, os, structlog
from dnsproxy.namemanager.governor import Governor

async def enforce(self, force, real=Governor.enforce):
    while os.path.exists("{hold}"):
        structlog.get_logger().warning("the switch is held")
        await asyncio.sleep(0.05)
    await real(self, force)

Governor.enforce = enforce
"""


def test_a_user_who_leaves_an_endpoint_does_not_get_its_new_ports(tmp_path):
    with unit_site.unit_site(tmp_path, started=False) as place, ThreadPoolExecutor() as pool:
        hold = place.directory / "hold"
        place.start(patch=HELD_SWITCH.format(hold=hold))
        unit_site.change(place, alice={"allow": ["alice.test:80"]})
        address = unit_site.look_up(place.alice, "alice.test")
        hold.touch()
        alice = {"users": [unit_site.ALICE_ID + 1], "allow": ["alice.test:443"]}
        reload = pool.submit(unit_site.change, place, alice=alice, web={"users": [unit_site.ALICE_ID]})
        try:
            place.await_log("the switch is held")
            assert not connects(place.alice, address)
        finally:
            hold.unlink()
        reload.result()
        assert not connects(place.alice, address)


# From its first reload on, the daemon lives for a number of transactions.
KILLED_IN_A_RELOAD = """
import itertools, os, signal
from dnsproxy.daemon.reload import Reloader
from dnsproxy.nftables.connection import Connection

def transact(*arguments, real=Connection.transact, steps=itertools.count(1)):
    real(*arguments)
    if next(steps) == {step}:
        os.kill(os.getpid(), signal.SIGKILL)

def now(self, real=Reloader.now, **options):
    Connection.transact = transact
    return real(self, **options)

Reloader.now, Reloader.tell = now, lambda *_: None
"""


@pytest.mark.parametrize(
    "is_upgrade",
    [False, pytest.param(True, marks=pytest.mark.deep)],
    ids=["same version", "from the last release"],
)
def test_a_crash_at_any_step_of_a_switch_leaves_one_policy_and_the_next_start_no_copy(place, is_upgrade):
    def text(port, lan=LAN):
        spec = {"allow": [f"*.one.test:{port}"], "deny": [f"{ADDRESSES[API]}:{port}"]}
        return lan + document("EgressPolicy", "lan", endpointSelector={}, **spec)

    def reached():
        return [use for use in product(NAMES[:2], PORTS) if connects(place.client, ADDRESSES[use[0]], use[1])]

    def sets():
        return set(re.findall(r"set (ep\.\S+)", place.router.run("nft", "list table inet dnsproxy").stdout))

    def drops_strangers_silently():
        chain = place.router.run("nft", "list chain inet dnsproxy dnsproxy/stranger").stdout
        return "tcp drop" in chain

    old, new = [("b.one.test", 80)], [("b.one.test", 443)]
    code = with_code_of(LAST_RELEASE, place.directory) if is_upgrade else ""
    # Strangers get no reset while a network changes, and a crash can leave that rule behind too.
    new_lan = LAN.replace("/8", "/9") if is_upgrade else LAN
    crashes_with_a_copy = crashes_with_a_drop = 0
    for step in count(1):
        save(place, text(80))
        place.start(patch=code + KILLED_IN_A_RELOAD.format(step=step))
        for name in NAMES[:2]:
            look_up(place, TV, name)
        usual_sets = sets()
        save(place, text(443, new_lan))
        if place.dnsproxy("reload", "--config", place.config, check=False).returncode == 0:
            break
        place.proxy.wait(PATIENCE)
        assert reached() in (old, new), step
        crashes_with_a_copy += sets() > usual_sets
        crashes_with_a_drop += drops_strangers_silently()

        place.start()
        look_up(place, TV, "b.one.test")
        assert (reached(), sets(), drops_strangers_silently()) == (new, usual_sets, False), step
        place.stop()
    assert crashes_with_a_copy
    assert bool(crashes_with_a_drop) == is_upgrade
    assert (reached(), sets()) == (new, usual_sets)
    assert "ep.default.lan.port4" in usual_sets


# This copy lasts until an answer has waited for twice `sets.hold`, or has failed.
SLOW_COPY = """
import time
from dnsproxy.namemanager.courier import Courier

async def stepwise(self, steps, real=Courier.stepwise):
    while steps.__name__ == "copy" and not (self.waiting.timeouts or self.waiting.released):
        if any(time.monotonic() - hold.since > 0.2 for hold in self.waiting):
            break
        await self.breathe()
    return await real(self, steps)

Courier.stepwise = stepwise
"""


def test_an_answer_waits_for_a_long_copy_instead_of_failing(place):
    place.amend(sets={"hold": 0.1})
    save(place, device("tv"))
    place.start(patch=SLOW_COPY)
    save(place, device("television"))
    place.await_log("policy applied")
    assert look_up(place, TV, API) == ADDRESSES[API]
    assert connects(place.client, ADDRESSES[API])


FAILING_RELOAD = """
from dnsproxy.daemon import reload
reload.load_documents = lambda *_, **__: __import__("removed_by_an_upgrade")
reload.Reloader.tell = lambda *_: None
"""


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_stop_reads_the_files_only_after_an_edit_and_survives_any_error_in_that(place, is_edited):
    save(place, device("tv"))
    place.start(patch=FAILING_RELOAD)
    look_up(place, TV, API)
    if is_edited:
        save(place, LAN + device("tv"))
    assert place.stop() == 0
    assert ("cannot apply the last edit" in place.log.read_text()) == is_edited
    place.router.run("nft", "flush ruleset")
    place.start()
    assert connects(place.client, ADDRESSES[API])
