"""`dnsproxy diff` against real traffic: what it predicts happens when the change is applied."""

import json
import random
import re
import shutil
from itertools import product

import pytest
from helpers.patience import wait_for
from helpers.router.home import ask, connects, document, native
from helpers.router.sites import site

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(120)]

ZONE = """
a.one A 198.51.100.1
b.one A 198.51.100.2
c.two A 198.51.100.3
shared.two A 198.51.100.1
deep.c.two A 198.51.100.4
alias.one CNAME edge.cdn
edge.cdn A 198.51.100.5
"""
NAMES = [f"{name}.test" for name in ("a.one", "b.one", "c.two", "shared.two", "deep.c.two", "alias.one")]
PATTERNS = [*NAMES, "*.one.test", "*.two.test", "**.two.test", "edge.cdn.test"]
NAMELESS = "198.51.101.9"
NETWORKS = [f"{NAMELESS}/32", "198.51.101.0/24", "198.51.100.2/31"]
NEVER_ALLOWED = "198.51.102.1"
PORTS = 80, 443
PROXIES = {"client": "10.1.0.1", "other": "10.2.0.1"}


@pytest.fixture
def place():
    with site() as place, place.serve(80), place.serve(443):
        place.write(firewall={"inside": list(PROXIES)})
        (place.policies / "endpoints.yaml").write_text(
            document("Endpoint", "client", addresses=["10.1.0.5"])
            + document("Endpoint", "other", addresses=["10.2.0.5"])
        )
        place.nsd({"test": ZONE})
        place.new = shutil.copytree(place.policies, place.directory / "new")
        yield place


def diff(place, *options):
    return place.dnsproxy("diff", str(place.new), "--config", str(place.config), *options, check=False)


def random_spec(chance, former=None):
    allow = [entry for entry in (former or {}).get("allow", ()) if chance.random() < 0.6]
    for _ in range(chance.randint(0, 2) if former else 5):
        target = chance.choice(PATTERNS + NETWORKS)
        allow.append(target + chance.choice(["", ":80", ":443", ":443/TCP"]))
    extras = (
        ("resolve", ["**.test"]),
        ("deny", [chance.choice(PATTERNS + NETWORKS)]),
        ("mode", "audit"),
        ("absent", True),
    )
    return {"allow": allow} | {key: value for key, value in extras if chance.random() < 0.2}


def write_policies(directory, specs):
    text = "# There may be no policy.\n"
    for who, spec in specs.items():
        if "absent" in spec:
            continue
        text += document("EgressPolicy", who, **{"endpointSelector": {"matchLabels": {"app": who}}} | spec)
    (directory / "policy.yaml").write_text(text)


def passing(place, who, names):
    """Return (target, port) for all that works; the port None is the lookup."""
    machine = getattr(place, who)
    answers = {name: ask(machine, name, PROXIES[who]) for name in names}
    addresses = {name: answer for name, answer in answers.items() if answer[0].isdigit()}
    passed = {(name, None) for name in addresses}
    addresses[NAMELESS] = NAMELESS
    for target, port in product(addresses, PORTS):
        if connects(machine, addresses[target], port):
            passed.add((target, port))
    return passed


def await_reports(place, who):
    """Wait until the daemon has read the kernel's reports of a client, which come in order."""

    def has_the_last_one():
        connects(getattr(place, who), NEVER_ALLOWED)
        return NEVER_ALLOWED in str(place.admin("GET", f"/v1/seen?endpoint={who}"))

    wait_for(has_the_last_one, "the reports of connections")


def is_about(change, target, port):
    if change["target"] != target:
        return False
    ranges = re.findall(r"(\d+)-?(\d*)/tcp", " ".join(change["ports"]))
    has_port = port and any(int(first) <= port <= int(last or first) for first, last in ranges)
    return has_port or not change["ports"]


@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.deep) for seed in range(3, 80))]
)
def test_all_that_newly_fails_was_listed_and_nothing_lost_still_passes(place, seed):
    chance = random.Random(seed)
    old = {who: random_spec(chance) for who in PROXIES}
    new = {who: random_spec(chance, old[who]) for who in PROXIES}
    used = {who: chance.sample(NAMES, 5) for who in PROXIES}
    write_policies(place.policies, old)
    write_policies(place.new, new)
    place.start()
    place.await_refusal_log()
    before = {who: passing(place, who, used[who]) for who in PROXIES}
    for who in PROXIES:
        if "absent" not in old[who]:  # Otherwise it is free, and nothing is reported.
            await_reports(place, who)

    report = {row["endpoint-id"]: row for row in json.loads(diff(place, "-o", "json").stdout)["endpoints"]}
    assert {who: passing(place, who, used[who]) for who in PROXIES} == before
    write_policies(place.policies, new)
    place.admin("POST", "/v1/reload")

    for who in PROXIES:
        row, after = report[f"default/{who}"], passing(place, who, used[who])
        story, listed = json.dumps([old[who], new[who], row]), row["lost"] + row["unknown"]
        # A general warning may stand for an address, but each name has to be listed itself.
        warns_of_addresses = any(change["target"] in (None, *NETWORKS) for change in row["unknown"])
        for target, port in before[who] - after:
            is_listed = any(is_about(change, target, port) for change in listed)
            assert is_listed or (target == NAMELESS and warns_of_addresses), f"{target} {port}: {story}"
        for change, (target, port) in product(row["lost"], after):
            assert not is_about(change, target, port), f"{target} {port}: {story}"


def test_exit_codes_with_a_list_a_saved_policy_and_the_warm_up(place):
    place.amend(policy={"saved": "saved"}, warm_up={"interval": 5})
    (place.directory / "saved").mkdir()
    (place.directory / "saved/other.yaml").write_text(native("other", "c.two.test"))
    for directory in place.policies, place.new:
        (directory / "policy.yaml").write_text(native("client", {"file": "names.txt", "ports": [80, 443]}))
    (place.policies / "names.txt").write_text("b.one.test\na.one.test\n")
    place.start()
    passing(place, "client", ["a.one.test", "c.two.test"])
    passing(place, "other", ["c.two.test"])
    assert diff(place).returncode == 3

    (place.new / "names.txt").write_text("a.one.test\n" + "# more than a megabyte\n" * 50_000)
    done = diff(place)
    assert (done.returncode, "default/" in done.stdout) == (0, False), done

    (place.new / "names.txt").write_text("c.two.test\n")
    done = diff(place)
    assert done.returncode == 7
    assert re.search(r"lost +a.one.test, last seen .*policies/names.txt:2", done.stdout)
    assert re.search(r"allowed +c.two.test, last seen .*new/names.txt:1", done.stdout)

    (place.new / "policy.yaml").write_text(native("client", "a.one.test:443"))
    done = diff(place)
    assert (done.returncode, "unknown  a.one.test 80/tcp" in done.stdout) == (8, True)

    (place.new / "policy.yaml").unlink()
    done = diff(place)
    assert done.returncode == 7
    assert done.stdout.startswith("default/client would be left without a restricting policy")
