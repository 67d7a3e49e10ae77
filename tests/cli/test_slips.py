"""Ordinary slips in a policy are read as they are meant, or get a message with their cause."""

import json

import pytest
from helpers.router.home import document

from dnsproxy.sources.documents.loading import load

CLIENT = "clients: [10.1.0.5]\n"


@pytest.fixture
def check(dnsproxy, tmp_path):
    """Return a function that checks `policy.yaml` beside other files, and gives the code and the output."""
    folder = tmp_path / "slips"
    folder.mkdir()

    def run(policy, others=None, options=()):
        for name, text in {"policy.yaml": policy, **(others or {})}.items():
            if text is not None:
                (folder / name).write_text(text)
        code, out, err = dnsproxy("check", *options, folder)
        return code, " ".join((out + err).split())

    return run


@pytest.mark.parametrize("key", ["deny", "allow", "resolve"])
@pytest.mark.parametrize("name", ["ads.txt", "ads.hosts", "blocklist", "Ads.conf"])
def test_a_list_beside_the_policy_is_no_name(check, key, name):
    code, output = check(f"{CLIENT}{key}: [{name}]", {name: "ads.example.com\n"})
    assert code == 3
    assert f"policy.yaml:2:{len(key) + 4}: {key}[0]: " in output
    assert f"write {{file: {name}}}" in output


@pytest.mark.parametrize(
    ("entries", "advice"),
    [
        ("deny: [ads.txt]", "write {file: ads.txt}"),
        ("deny: [{name: ads.list}]", "write {file: ads.list}"),
        ("allow: ['ads.txt:443']", "write {file: ads.txt}"),
        ("deny: ['*.txt']", "write {file: NAME}"),
        ("deny: [lists/ads.txt]", "write {file: lists/ads.txt}"),
        ("resolve: [./ads.txt]", "write {file: ./ads.txt}"),
        ("deny: [{file: real.txt, except: [good.txt]}]", "`except` takes only names"),
        ("deny: [lists/ads.hosts]", "write {file: lists/ads.hosts}"),
        ("deny: [../ads.txt]", "is the path of a file"),
        ("deny: [/etc/dnsproxy/ads.txt]", "is the path of a file"),
        ("allow: [{name: example.com, cidrs: [0.0.0.0]}]", "write 0.0.0.0/0"),
        ("deny: ['file:ads.txt']", "write {file: ads.txt}"),
        ("deny: ['https://example.com/hosts.txt']", "downloads nothing"),
        ("allow: ['example.com:80',443]", 'write "example.com:80" and "example.com:443"'),
        ("deny: ['::2a/64']", "whole address"),
        ("deny: [0.0.0.0]", "write 0.0.0.0/0"),
        ("deny: ['0.0.0.0:22']", "write 0.0.0.0/0"),
        ("allow: ['::']", "write ::/0"),
        ("deny: ['::1a2b:3c4d']", "whole address"),
        ("allow: [example.com.443]", "write example.com:443"),
        ("allow: [example.com, '443']", "NAME:443"),
        ("allow: [{address: 10.0.0.1, ports: []}]", "opens nothing"),
    ],
)
def test_an_entry_that_can_match_nothing_is_an_error(check, entries, advice):
    code, output = check(CLIENT + entries, {"real.txt": "ads.example.com\n"})
    assert (code, advice in output) == (3, True), output


@pytest.mark.parametrize(
    "peers",
    [
        {"toEndpoints": [{"matchLabels": {"app": "db"}}]},
        {"toServices": [{"k8sService": {"serviceName": "db"}}]},
        {"toEntities": ["cluster"]},
        {"toCIDRSet": [{"cidr": "10.0.0.0/8"}, {"cidrGroupRef": "office"}]},
    ],
)
def test_a_denial_of_peers_that_only_a_cluster_knows_is_an_error_elsewhere(check, peers):
    def policy(key):
        head = {"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "metadata": {"name": "web"}}
        return json.dumps(head | {"spec": {"endpointSelector": {}, key: [peers]}})

    code, output = check(policy("egressDeny"))
    assert (code, "spec.egressDeny[0]: only a Kubernetes cluster knows" in output) == (3, True), output
    assert check(policy("egressDeny"), options=["--kubernetes"])[0] == check(policy("egress"))[0] == 0
    assert load([("policy.yaml", policy("egressDeny"))])[1].statements  # It stops no start.


def test_a_name_that_could_exist_stays_valid(check):
    names = ["ads.zip", "install.sh", "example.com", "nas.lan"]
    others = "ads.txt., txt, list, db.prod, web.1, txt.example.com, 0.0.0.0/0, 0.0.0.0/8, '::1', '64:ff9b::1'"
    files = dict.fromkeys(names, "") | {"ads.txt": "0.0.0.0\nnotes.txt\n"}
    code, output = check(f"{CLIENT}deny: [{', '.join(names)}, {others}, {{file: ads.txt}}]", files)
    assert code == 0, output


def test_the_check_for_a_cluster_fails_too(check):
    policy = document("EgressPolicy", "ads", endpointSelector={}, deny=["ads.txt"])
    code, output = check(policy.replace("dnsproxy/v1", "policy.dnsproxy/v1"), options=["--kubernetes"])
    assert (code, "'ads.txt' is the name of a file" in output) == (3, True), output


NOBODY = [
    ("0.0.0.0", "write 0.0.0.0/0"),
    ("0.0.0.0/24", "write 0.0.0.0/0"),
    ("::", "write ::/0"),
    ("::1a2b:3c4d:5e6f:7a8b", "whole address"),
    ("02:ab:cd:ff:fe:00:00:2a", "whole address"),
    ("255.255.255.0", "such as /24"),
    ("224.0.0.251", "multicast"),
    ("ff02::1", "multicast"),
    ("00:00:00:00:00:00", "ip neighbour"),
]


@pytest.mark.parametrize(("client", "advice"), NOBODY)
def test_a_client_that_no_machine_can_be_is_an_error(check, client, advice):
    code, output = check(f"clients: [10.1.0.5, '{client}']\nallow: [api.example.com]")
    assert (code, "policy.yaml:1:21: clients[1]: " in output, advice in output) == (3, True, True), output
    key = "macs" if client.startswith("00:") else "addresses"
    code, output = check(document("Endpoint", "tv", **{key: [client]}))
    assert (code, f"spec.{key}[0]: " in output, advice in output) == (3, True, True), output


@pytest.mark.parametrize("client", ["0.0.0.0/0", "0.0.0.0/1", "::/0", "fe80::1", "240.0.0.1", "10.1.0.0"])
def test_a_client_that_could_exist_stays_valid(check, client):
    assert check(f"clients: ['{client}']\nallow: [api.example.com]")[0] == 0


@pytest.mark.parametrize(
    "text", ["02ab.cd00.002a", "2:ab:cd:0:0:2a", "02AB-CD00-002A", "02abcd-00002a", "02-ab-cd-00-00-2a"]
)
def test_a_mac_address_is_read_as_devices_print_it(text):
    short = f"clients: [{text}]\nallow: []"
    for documents in short, document("Endpoint", "tv", macs=[text]):
        table, _ = load([("tv.yaml", documents)])
        assert [mac.hex(":") for each in table.endpoints for mac in each.macs] == ["02:ab:cd:00:00:2a"]


@pytest.mark.parametrize(
    ("policy", "cause"),
    [
        ("clients: [0.0.0.0/0, ::/0]\nallow: []", "begins with ':' in quotes"),
        (f"{CLIENT}set: @allowed4\nallow: []", "begins with '@' in quotes"),
        (f"{CLIENT}allow: [`example.com`]", "begins with '`' in quotes"),
        (f"{CLIENT}allow:\n\t- example.com", "not tabs"),
        (f"{CLIENT}set: '@allowed4'\nallow: []", "4#inet#TABLE#allowed4"),
        ("clients:\n- fd00::\nallow: []", "ends with a colon in quotes"),
        ("Clients: [10.1.0.5]\nAllow: [api.example.com]", "did you mean 'clients'?"),
        ("CLIENTS: [10.1.0.5]\nDENY: [ads.example.com]", "did you mean 'deny'?"),
        ("ApiVersion: dnsproxy/v1\nKind: Endpoint", "write 'Kind' as 'kind'"),
        ("clients: [Host]\nallow: []", "write host,"),
        ("clients: [02abcd00002a]\nallow: []", "write 02:ab:cd:00:00:2a"),
        ("clients: [02:ab:cd:00:00]\nallow: []", "a MAC address such as"),
        ("clients: [tv2.lan]\nallow: []", "unknown client 'tv2.lan'"),
        ("clients: [10.1.0.5/24]\nallow: []", "write 10.1.0.0/24"),
    ],
)
def test_the_message_names_the_cause(check, policy, cause):
    code, output = check(policy)
    assert (code, cause in output) == (3, True), output
    assert ("tabs" in output) == ("\t" in policy)


@pytest.mark.parametrize(
    ("first", "second", "name"),
    [
        ("дети.yaml", "гости.yaml", "policy"),
        ("a_b.yaml", "A-B.yml", "a-b"),
        ("тв.yaml", "дети.json", "policy"),
    ],
)
def test_two_short_files_with_one_name_are_told_to_rename_one(check, first, second, name):
    text = '{"clients": ["10.1.0.5"], "allow": []}'
    assert check(None, {first: text})[0] == 0
    assert load([(first, text)])[1].statements[0].name == name
    code, output = check(None, {second: text})
    assert (code, first in output, second in output) == (3, True, True)
    assert "a to z and the digits" in output
    assert "rename one of the files" in output


@pytest.mark.parametrize("key", ["allow", "resolve", "deny"])
@pytest.mark.parametrize("line", ["a.example:https", "10.0.0.1/8", "a.example - b.example", "a.example:0"])
def test_the_advice_for_a_bad_line_fits_a_list(check, key, line):
    code, output = check(f"{CLIENT}{key}: [{{file: names.txt}}]", {"names.txt": f"{line}\n"})
    assert (code, "names.txt:1:1: " in output) == (3, True)
    assert not any(word in output for word in ("YAML", "indent", "key: value")), output


@pytest.mark.parametrize(("key", "line"), [("deny", "a.example:443"), ("resolve", "a.example:443")])
def test_the_advice_for_a_line_that_its_entry_cannot_have_fits_a_list(check, key, line):
    code, output = check(f"{CLIENT}{key}: [{{file: names.txt}}]", {"names.txt": f"{line}\n"})
    assert (code, "a.example" in output, "YAML" in output) == (3, True, False), output
