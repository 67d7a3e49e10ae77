"""The first mistakes of a new user get a message that leads to the cure."""

import re

import dns.asyncquery
import dns.message
import pytest
from helpers.commands import program
from helpers.commands.admin_world import World
from helpers.router.home import cilium, dns_rule, document

import dnsproxy
from dnsproxy.admin.parameters import OfGrant
from dnsproxy.admin.why import why
from dnsproxy.errors import DocumentError
from dnsproxy.rules.default_sets import default_sets
from dnsproxy.sources.documents.loading import load

CILIUM = document("Endpoint", "ci", addresses=["10.1.0.5"]) + cilium("ci", dns_rule())
DOMAIN = """
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: home}
spec: {fqdn: home.example.de, password: {name: home}, sources: {ipv4: ["file:ADDRESS"]}, checkDns: false}
---
apiVersion: v1
kind: Secret
metadata: {name: home}
data: {password: c2VjcmV0}
"""


def run(folder, policy, *words):
    (folder / "policies.d").mkdir(exist_ok=True)
    (folder / "policies.d/policy.yaml").write_text(policy)
    (folder / "dnsproxy.yaml").write_text("upstream: {servers: [192.0.2.53]}")
    return " ".join(program.run(*words, "--config", folder / "dnsproxy.yaml").stdout.split())


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("inet filter allowed4", "4#inet#filter#allowed4"),
        ("inet filter @allowed6", "6#inet#filter#allowed6"),
        ("set ip6 filter good", "6#ip6#filter#good"),
        ("inet#filter#good", "4#inet#filter#good"),
    ],
)
def test_a_set_in_the_spelling_of_nft_gets_the_line_to_write(written, meant):
    policy = "clients: [host]\nallow: [a.test]\n"
    with pytest.raises(DocumentError) as caught:
        load([("a.yaml", f"{policy}set: {written}")])
    _, cured = load([("a.yaml", policy + str(caught.value).split("`")[1])])
    assert cured.sets == {meant}


@pytest.mark.parametrize("command", [["check"], ["why", "a.good.test", "--files"]])
def test_a_policy_of_cilium_without_sets_hears_of_the_annotation(tmp_path, command):
    annotation = re.search(r"`(dnsproxy/set: .*?)`", run(tmp_path, CILIUM, *command))[1]
    cured = CILIUM.replace("Policy\nmetadata:\n", f"Policy\nmetadata:\n  annotations: {{{annotation}}}\n")
    assert load([("a.yaml", cured)])[1].sets
    assert "dnsproxy/set" not in run(tmp_path, cured, *command)


async def test_an_unknown_client_is_first_offered_a_list_of_clients():
    world = World("clients: [10.1.0.5]\nallow: [a.test]")
    async with world.writing():
        found = await why(world.state, "a.test", "10.88.0.2")
    assert found.advice.startswith("# add 10.88.0.2 to `clients` in ")


def test_a_followed_name_leaves_the_sets_of_its_policy_to_new_names():
    policy = "clients: [host]\nset: 4#inet#mine#allowed\nallow:\n- {name: a.test, follow: true}\n"
    table, restricting = load([("a.yaml", f"{policy}- b.test")])
    assert default_sets(restricting, table.host).names == ("4#inet#mine#allowed",)
    table, admitting = load([("a.yaml", policy)])
    assert not default_sets(admitting, table.host).names


@pytest.mark.parametrize(
    ("entry", "rule"),
    [
        ("192.0.2.7:22", "ip daddr 192.0.2.7 tcp dport 22 accept; ip daddr 192.0.2.7 udp dport 22"),
        ("[fd00::7]:80-89/TCP", "ip6 daddr fd00::7 tcp dport 80-89"),
        ("192.0.2.7:ping", "ip daddr 192.0.2.7 icmp type echo-request"),
        ("10.0.0.0/8", "ip daddr 10.0.0.0/8"),
        ("fd00::7", "ip6 daddr fd00::7"),
    ],
)
def test_a_grant_for_an_address_shows_the_rule(entry, rule):
    with pytest.raises(ValueError, match=f"`{rule} accept`"):
        OfGrant.model_validate({"name": entry, "seconds": 60})


@pytest.mark.parametrize("name", ["domain.yaml", "."])
def test_dyndns_takes_a_file_or_a_directory_without_settings(tmp_path, monkeypatch, name):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / ".state"))
    (tmp_path / "address").write_text("93.184.216.34")
    (tmp_path / "domain.yaml").write_text(DOMAIN.replace("ADDRESS", str(tmp_path / "address")))
    done = program.run("dyndns", "--once", "--dry-run", tmp_path / name)
    assert "would be sent: 93.184.216.34" in done.stdout, done.stderr


@pytest.mark.network
async def test_the_system_chooses_a_port_for_serve():
    settings = {
        "listen": ["127.0.0.1:0"],
        "upstream": {"servers": ["127.0.0.1:9"]},
        "sets": {"backend": "show"},
    }
    policies = dnsproxy.Policies.from_text("clients: [host]\nallow: []")
    async with dnsproxy.serve(settings, policies=policies) as proxy:
        ((address, port),) = proxy.addresses
        for ask in dns.asyncquery.udp, dns.asyncquery.tcp:
            assert (await ask(dns.message.make_query("localhost", "A"), address, 10, port)).answer
