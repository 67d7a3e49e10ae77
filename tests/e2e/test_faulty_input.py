"""Neither a mistake in a policy nor lost settings free a client, at a reload or at a start."""

import json

import pytest
import yaml
from helpers.patience import wait_for
from helpers.router import sites
from helpers.router.home import ask, connects, document
from helpers.variants import exhaustive_after
from releases.scenario import RELEASE_0_12, with_code_of

pytestmark = pytest.mark.kernel

PROXY, ALLOWED, FORBIDDEN = "10.1.0.1", "198.51.100.0", "198.51.100.1"
ENDPOINT = document("Endpoint", "tv", addresses=["10.1.0.5"])
EVERYBODY = document("Endpoint", "everybody", addresses=["0.0.0.0/0"])
FOR_ALL = document("EgressPolicy", "all", endpointSelector={}, allow=["n0.open.test"])
TWO_SETS = "nftset=/n0.open.test/4#inet#own#direct\nnftset=/n1.open.test/4#inet#own#tunnel\n"


def policy(*more, label="tv", name="tv"):
    selector = {"matchLabels": {"app": label}}
    return document("EgressPolicy", name, endpointSelector=selector, allow=["n0.open.test", *more])


def as_json(text):
    return json.dumps(yaml.safe_load(text))


def write(site, files):
    for name, text in files.items():
        (site.policies / name).unlink(missing_ok=True)
        if text is not None:
            (site.policies / name).write_text(text)


@pytest.fixture
def site():
    with sites.site() as made, made.serve():
        made.nsd({"open.test": sites.numbered(2)})
        made.write(policy(), firewall={"inside": ["client"]})
        write(made, {"endpoints.yaml": ENDPOINT + EVERYBODY})
        yield made


def command(site, *words):
    return site.dnsproxy(*words, "--config", site.config, check=False)


def start(site, **options):
    site.start(**options)
    wait_for((site.directory / "state/last-rules.jsonl").exists, "the copy of the policies")


def is_restricted(site):
    assert ask(site.client, "n0.open.test", PROXY) == ALLOWED
    assert connects(site.client, ALLOWED)
    ask(site.client, "n1.open.test", PROXY)
    return not connects(site.client, FORBIDDEN)


NOBODY = "selects no endpoint any more"
MISTAKES = {
    "selector": ({"policy.yaml": policy(label="vt")}, NOBODY),
    "variable": ({"policy.yaml": policy(label="${DEVICE}")}, "was not replaced"),
    "json": ({"policy.yaml": None, "new.json": as_json(policy())[:-9]}, "invalid JSON"),
    "two sets": ({"sets.conf": TWO_SETS, "policy.yaml": policy({"file": "sets.conf"})}, "several sets"),
    "suffix": ({"policy.yaml": None, "policy.yaml.txt": policy()}, "does not end in .yaml"),
    "label": ({"endpoints.yaml": ENDPOINT.replace("app: tv", "app: vt") + EVERYBODY}, NOBODY),
    "renamed endpoint": ({"endpoints.yaml": ENDPOINT.replace("tv", "vt") + EVERYBODY}, NOBODY),
    "namespace": ({"policy.yaml": policy().replace("metadata:", "metadata:\n  namespace: defualt")}, NOBODY),
}


@pytest.mark.parametrize("mistake", exhaustive_after(4, list(MISTAKES)))
def test_a_mistake_is_refused_and_the_last_good_policies_stay(site, mistake):
    files, error = MISTAKES[mistake]
    start(site)
    write(site, files)
    for word in "check", "reload":
        refused = command(site, word)
        assert (refused.returncode != 0, error in " ".join(refused.stderr.split())) == (True, True), refused
    assert command(site, "run", "--take-over").returncode == 3
    assert is_restricted(site)

    site.stop()
    site.start()
    assert is_restricted(site)
    assert command(site, "status").returncode == 1

    write(site, dict.fromkeys(files) | {"policy.yaml": None, "endpoints.yaml": ENDPOINT + EVERYBODY})
    assert command(site, "reload").returncode == 0
    assert not is_restricted(site)


@pytest.mark.parametrize(
    "files",
    [{"endpoints.yaml": EVERYBODY}, {"policy.yaml": policy(label="future", name="spare")}],
    ids=["the endpoint", "the policy beside an unused one"],
)
def test_a_deletion_frees_a_client(site, files):
    write(site, {"policy.yaml": policy() + policy(label="future", name="spare")})
    start(site)
    assert is_restricted(site)
    write(site, files)
    assert [command(site, word).returncode for word in ("check", "reload")] == [0, 0]
    assert not is_restricted(site)


def test_an_empty_selector_is_an_error_where_the_host_is_the_only_client(site):
    site.amend(firewall={"inside": []})
    write(site, {"endpoints.yaml": None, "policy.yaml": FOR_ALL})
    assert command(site, "check").returncode == 0
    site.amend(listen=["127.0.0.1:53"])
    refused = command(site, "check")
    assert refused.returncode == 3
    site.start()  # The file has no former version, and a host without a daemon would have no DNS.
    assert "an empty selector" in " ".join(command(site, "status").stdout.split())
    assert command(site, "status").returncode == 1
    site.stop()

    printed = " ".join(refused.stderr.split()).split("`")[1]
    write(site, {"policy.yaml": FOR_ALL.replace("endpointSelector: {}", printed)})
    site.start()
    assert [ask(site.router, f"n{number}.open.test", "127.0.0.1") for number in (0, 1)] == [
        ALLOWED,
        "NXDOMAIN",
    ]


@pytest.mark.parametrize("is_running", exhaustive_after(1, [True, False]))
def test_the_last_endpoint_can_be_deleted_beside_an_empty_selector(site, is_running):
    site.amend(listen=["127.0.0.1:53"], firewall={"inside": []})
    write(site, {"endpoints.yaml": document("Endpoint", "host"), "policy.yaml": FOR_ALL})
    start(site)
    assert ask(site.router, "n1.open.test", "127.0.0.1") == "NXDOMAIN"
    if not is_running:
        site.stop()
    write(site, {"endpoints.yaml": None})
    if not is_running:
        site.start()
    assert [command(site, word).returncode for word in ("reload", "check")] == [0, 3]
    assert ask(site.router, "n1.open.test", "127.0.0.1") == FORBIDDEN

    write(site, {"more.yaml": FOR_ALL.replace("name: all", "name: more")})
    assert "an empty selector" in command(site, "reload").stderr


@pytest.mark.parametrize("change", exhaustive_after(1, ["restart", "take-over"]))
def test_a_typo_does_not_free_an_added_endpoint_in_the_next_daemon(site, change):
    write(site, {"endpoints.yaml": EVERYBODY})
    start(site)
    assert command(site, "endpoints", "add", "tv", "10.1.0.5", "--label", "app=tv").returncode == 0
    assert is_restricted(site)
    write(site, {"policy.yaml": policy(label="vt")})
    assert NOBODY in " ".join(command(site, "reload").stderr.split())
    if change == "restart":
        site.stop()
        site.start()
    else:
        site.successor()
        site.await_log("took over")
    assert connects(site.client, ALLOWED), "the learned address is still open"
    assert is_restricted(site)
    assert NOBODY in " ".join(command(site, "status").stdout.split())

    site.stop()
    write(site, {"policy.yaml": policy()})
    site.start()
    assert is_restricted(site)
    assert command(site, "status").returncode == 0


def test_listing_its_mac_address_does_not_free_an_added_endpoint(site):
    write(site, {"endpoints.yaml": EVERYBODY})
    start(site)
    assert command(site, "endpoints", "add", "tv", "10.1.0.5", "--label", "app=tv").returncode == 0
    write(site, {"screen.yaml": f"clients: ['{sites.mac_of(site.client)}']\ndeny: [ads.test]"})
    assert command(site, "reload").returncode == 0
    assert is_restricted(site)
    site.stop()
    site.start()
    assert is_restricted(site)


def test_a_later_client_of_a_file_keeps_the_learned_policy(site):
    selector = {"matchLabels": {"reserved:client": "10.2.0.9"}}
    learned = document("EgressPolicy", "learned", endpointSelector=selector, allow=["n0.open.test"])
    home = "clients: [10.2.0.9, 10.1.0.5]\nmode: audit\nallow: []"
    write(site, {"endpoints.yaml": None, "policy.yaml": learned, "home.yaml": home})
    start(site)
    assert "choose another name" in command(site, "endpoints", "add", "home", "10.1.0.0/24").stderr
    assert command(site, "endpoints", "add", "guests", "10.1.0.0/24").returncode == 0
    assert is_restricted(site)
    write(site, {"tv.yaml": "clients: [10.1.0.5]\ndeny: [ads.test]"})
    for refused in command(site, "check"), command(site, "reload"):
        assert "10.1.0.5 would lose this policy" in " ".join(refused.stderr.split()), refused
    assert is_restricted(site)


def test_an_added_endpoint_restricts_a_machine_whose_mac_address_is_listed(site):
    screen = f"clients: ['{sites.mac_of(site.client)}']\ndeny: [ads.test]"
    write(site, {"endpoints.yaml": EVERYBODY, "screen.yaml": screen})
    start(site)
    assert not is_restricted(site)
    assert command(site, "endpoints", "add", "tv", "10.1.0.5", "--label", "app=tv").returncode == 0
    assert is_restricted(site)
    site.stop()
    (site.directory / "state/last-rules.jsonl").unlink()
    site.start()
    assert is_restricted(site)
    assert command(site, "status").returncode == 0


def test_a_start_does_not_let_an_address_fall_to_a_free_added_endpoint(site):
    write(site, {"endpoints.yaml": document("Endpoint", "tv", addresses=["10.1.0.6", "10.1.0.5"])})
    start(site)
    assert command(site, "endpoints", "add", "guests", "10.1.0.0/24").returncode == 0
    assert is_restricted(site)
    site.stop()
    write(site, {"endpoints.yaml": document("Endpoint", "tv", addresses=["10.1.0.6"])})
    site.start()
    assert is_restricted(site)
    assert command(site, "reload").returncode == 0
    assert not is_restricted(site)


@pytest.mark.parametrize("rest", exhaustive_after(1, ["", "# After a change: dnsproxy ch"]))
def test_lost_settings_leave_the_rules_in_the_kernel(site, rest):
    start(site)
    assert is_restricted(site)
    site.stop()
    site.config.write_text(rest)
    for word in "check", "run":
        refused = command(site, word)
        assert (refused.returncode, "may have been truncated" in refused.stderr) == (3, True)
    assert (connects(site.client, ALLOWED), connects(site.client, FORBIDDEN)) == (True, False)

    site.config.write_text("{}")
    assert "truncated" not in command(site, "check").stderr


def start_0_12_0(site, folder):
    site.amend(defaults=RELEASE_0_12.version)  # Without this line, it would behave as 0.2.0 did.
    start(site, patch=with_code_of(RELEASE_0_12, folder))


def test_the_copy_of_0_12_0_opens_with_all_that_is_now_an_error(site, tmp_path):
    selector = {"matchLabels": {"app": "tv"}}
    icmps = [{"toCIDR": ["192.0.2.53/32"], "icmps": [{"fields": [{"type": "Ping"}]}]}]
    tolerated = (
        policy("192.168.1.*")
        + policy({"file": "sets.conf"}, label="${DEVICE}", name="template")
        + document("CiliumNetworkPolicy", "ping", endpointSelector=selector, egress=icmps)
    )
    (site.policies / "team").mkdir()
    left_out = {
        "twice.json": as_json(policy()),
        "team/more.yaml": policy(name="nested"),
        "more.yaml.txt": policy(name="text"),
    }
    write(site, left_out)
    write(site, {"policy.yaml": tolerated, "sets.conf": TWO_SETS, "more.json": as_json(policy())[:-9]})
    start_0_12_0(site, tmp_path)
    assert is_restricted(site)
    site.stop()

    site.start()
    site.await_log("starting with their versions that loaded last")
    assert is_restricted(site)


def test_an_empty_selector_of_0_12_0_costs_a_host_no_dns(site, tmp_path):
    site.amend(listen=["127.0.0.1:53"], firewall={"inside": []})
    write(site, {"endpoints.yaml": None, "policy.yaml": FOR_ALL})
    start_0_12_0(site, tmp_path)
    site.stop()

    site.start()
    assert ask(site.router, "n0.open.test", "127.0.0.1") == ALLOWED
    assert command(site, "check").returncode == 3
