"""The everyday commands on a host whose own nftables rules read the sets. Advice is pasted as it is."""

from __future__ import annotations

import json
import shlex

import pytest
from helpers.patience import wait_for
from helpers.router import sites

pytestmark = pytest.mark.kernel

OLD, NEW, BRIEF, PAGE, PROVIDER = (f"198.51.100.{number}" for number in range(10, 15))
ZONE = f"""
old A {OLD}
new A {NEW}
brief A {BRIEF}
page A {PAGE}
provider A {PROVIDER}
lan A 10.2.0.5
mixed A 10.2.0.6
mixed A {NEW}
link A 169.254.1.1
"""
SET = "4#inet#mine#allowed4"
RULES = """
table inet mine {
    set allowed4 { type ipv4_addr; }
    chain output {
        type filter hook output priority filter;
        ip daddr @allowed4 tcp dport 443 accept
        ip daddr 198.51.100.0/24 meta l4proto tcp reject with tcp reset
    }
}
"""
HEAD = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: host}
spec:
  endpointSelector: {matchLabels: {"reserved:host": ""}}
"""
NATIVE = f'{HEAD}  set: "{SET}"\n  mode: MODE\n  allow: []\n'
BLOCK_LIST = f"---{HEAD.replace('name: host', 'name: blocked')}  deny: [ads.example.com, '10.2.0.0/24:22']\n"
CILIUM = """
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: host, annotations: {dnsproxy/set: "4#inet#mine#allowed4", dnsproxy/mode: MODE}}
spec:
  endpointSelector: {matchLabels: {"reserved:host": ""}}
  egress:
  - toPorts: [{ports: [{port: "53", protocol: ANY}], rules: {dns: [{matchName: listed.example.com}]}}]
  - toFQDNs: [{matchName: listed.example.com}]
"""
DOMAIN = """
---
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: home}
spec:
  fqdn: home.example.com
  endpoint: https://provider.example.com/nic/update
  password: {name: missing}
  sources: {ipv4: ["file:/nonexistent"]}
"""
both_kinds = pytest.mark.parametrize("policy", [NATIVE, CILIUM], ids=["native", "cilium"])


@pytest.fixture
def site():
    with sites.site() as made, made.serve():
        made.nsd({"example.com": ZONE, "corp.lan": "blocked A 0.0.0.0"})
        yield made


def start(site, policy):
    site.write(policy, listen=["127.0.0.1:53"])
    (site.policies / "endpoints.yaml").unlink()
    site.router.run("nft", "-f", "-", stdin=RULES)
    site.start()


def run(site, line, code=0):
    done = site.dnsproxy(*shlex.split(line)[1:], "--config", site.config, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


def why(site, target):
    return site.admin("GET", f"/v1/why?target={target}")


def proposed(found, kind):
    return next(row["text"] for row in found["details"] if row["kind"] == kind)


def resolve(site, name, zone="example.com"):
    return site.router.run("dig", "+short", "@127.0.0.1", f"{name}.{zone}").stdout.split()


def reaches(site, address):
    try:
        sites.open_connection(site.router, address).close()
    except (ConnectionRefusedError, PermissionError):
        return False
    return True


def works(site, name):
    return any(reaches(site, address) for address in resolve(site, name))


@both_kinds
def test_a_learned_policy_fills_the_sets(site, policy):
    start(site, policy.replace("MODE", "audit") + DOMAIN)
    assert resolve(site, "old") == [OLD]
    assert resolve(site, "lan") == ["10.2.0.5"]

    said = run(site, "dnsproxy learn host --apply")

    assert "your firewall rules decide the ports" in said
    assert reaches(site, OLD)  # without another lookup
    assert works(site, "provider")
    assert resolve(site, "new") == []
    resolve(site, "lan")
    assert "10.2.0.5" in site.router.run("nft", "list", "set", "inet", "mine", "allowed4").stdout
    run(site, proposed(why(site, "new.example.com"), "save"))
    assert works(site, "new")


@pytest.mark.parametrize("allowed", ["[]", "[lan.example.com]"])
def test_an_audit_beside_a_block_list_learns_only_usable_private_addresses(site, allowed):
    start(site, NATIVE.replace("MODE", "audit").replace("[]", allowed) + BLOCK_LIST)
    assert resolve(site, "lan") == ["10.2.0.5"]
    assert resolve(site, "link") == ["169.254.1.1"]
    assert resolve(site, "blocked", "corp.lan") == ["0.0.0.0"]

    said = run(site, "dnsproxy learn host")

    assert "0.0.0.0" not in said
    assert "another port" not in said
    # The learned entries open all ports, so the denial of one has to go into the user's rules first.
    file = site.policies / "policy.yaml"
    file.write_text(file.read_text().replace(", '10.2.0.0/24:22'", ""))
    run(site, "dnsproxy learn host --apply")
    resolve(site, "lan")
    assert "10.2.0.5" in site.router.run("nft", "list", "set", "inet", "mine", "allowed4").stdout
    # The audit has passed that address on, as one without a block list does, so the program keeps it.
    assert resolve(site, "link") == ["169.254.1.1"]
    assert "169.254.0.0" not in said


def test_a_private_address_in_a_denied_network_is_not_learned(site):
    start(site, NATIVE.replace("MODE", "audit") + BLOCK_LIST.replace(":22", ""))
    assert resolve(site, "lan") == ["10.2.0.5"]

    said = run(site, "dnsproxy learn host --apply")

    assert "denies it" in said
    resolve(site, "lan")
    assert "10.2.0.5" not in site.router.run("nft", "list", "set", "inet", "mine", "allowed4").stdout


def test_a_name_with_a_denied_address_is_learned_for_its_other_one(site):
    start(site, NATIVE.replace("MODE", "audit") + BLOCK_LIST.replace(":22", ""))
    resolve(site, "mixed")

    assert "denies its address 10.2.0.6" in run(site, "dnsproxy learn host --apply")

    resolve(site, "mixed")
    elements = site.router.run("nft", "list", "set", "inet", "mine", "allowed4").stdout
    assert NEW in elements
    assert "10.2.0.6" not in elements


@pytest.mark.parametrize("mode", ["enforce", "sets"])
def test_a_private_address_is_not_recorded_without_an_audit(site, mode):
    start(site, NATIVE.replace("MODE", mode).replace("[]", "[lan.example.com]"))
    assert resolve(site, "lan") == ["10.2.0.5"]
    assert site.admin("GET", "/v1/seen/answers?endpoint=host") == []


@both_kinds
def test_advice_fills_the_sets(site, policy):
    start(site, policy.replace("MODE", "enforce"))
    by_files = json.loads(run(site, "dnsproxy why --files new.example.com -o json", 1))
    assert by_files["advice"].count(SET) == 1
    assert SET in run(site, proposed(by_files, "save"))
    assert works(site, "new")
    assert SET in why(site, "new.example.com")["answer"]
    assert "inet mine output refuses it on port 22/tcp" in why(site, "new.example.com:22")["answer"]
    assert f"accept {OLD} in your firewall rules" in why(site, OLD)["advice"]
    assert f"/etc/resolv.conf; a rule for {OLD} would open a way around" in why(site, f"{OLD}:53")["advice"]

    site.admin("POST", "/v1/policy/draft?endpoint=host&target=page.example.com&advised=true")
    assert works(site, "page")
    granted = run(site, proposed(why(site, "brief.example.com"), "grant"))
    assert "your firewall rules decide the ports" in granted
    assert works(site, "brief")


@both_kinds
def test_advice_guesses_no_port_and_names_only_the_users_sets(site, policy):
    start(site, policy.replace("MODE", "enforce"))
    by_files = json.loads(run(site, "dnsproxy why --files new.example.com -o json", 1))
    for found in by_files, why(site, "new.example.com"):
        assert found["advice"].startswith('- "new.example.com"   #')
        assert "port" not in found["advice"].rpartition(";")[2]
        assert found["advice"].count(SET) == 1
    assert "your firewall rules decide the ports" in why(site, "new.example.com:443")["advice"]

    draft = site.admin("POST", "/v1/policy/draft?endpoint=host&target=new.example.com&advised=true")
    assert not draft["guessed-port"]
    assert draft["text"].count(SET) == 1
    assert "guess" not in draft["text"]

    assert works(site, "new")
    elements = [row["text"] for row in why(site, "new.example.com")["details"] if row["kind"] == "element"]
    assert elements == [f"{NEW} in allowed4, for new.example.com."]


def test_a_grant_survives_a_restart_and_leaves_the_set_at_its_end(site):
    start(site, NATIVE.replace("MODE", "enforce"))
    site.admin("POST", "/v1/grants?name=new.example.com&seconds=600")
    site.admin("POST", "/v1/grants?name=brief.example.com&seconds=600&endpoint=host")
    site.stop()
    site.start()
    assert reaches(site, NEW)
    assert reaches(site, BRIEF)

    site.admin("POST", "/v1/grants?name=brief.example.com&seconds=1&endpoint=host")
    wait_for(lambda: not reaches(site, BRIEF))
    assert works(site, "new")
    site.admin("DELETE", "/v1/grants/1")
    assert not reaches(site, NEW)


def test_no_grant_opens_what_is_denied_to_another_client_of_the_set(site):
    def refusal(*words):
        return site.dnsproxy(*words, "--config", site.config, check=False).stderr

    def fixes_of_leaks():
        findings = site.admin("GET", "/v1/status")["findings"]
        return [each["fix"] for each in findings if "through the shared set" in each["message"]]

    head, denial = f'set: "{SET}"\nallow: []\n', f"deny: [{NEW}]\n"
    television = site.policies / "tv.yaml"
    television.write_text(f"clients: [10.1.0.5]\n{head}{denial}")
    start(site, f"clients: [host]\n{head}")
    for command in ["allow", "new.example.com", "-e", "host", "--for", "1h"], ["audit", "host"]:
        assert "tv.yaml:4 denies to another client" in refusal(*command)
    assert not works(site, "new")

    # A denial that comes during a grant applies, but it does not hold until that has ended.
    television.write_text(f"clients: [10.1.0.5]\n{head}")
    site.admin("POST", "/v1/reload")
    for name in "new", "brief":
        run(site, f"dnsproxy allow {name}.example.com -e host --for 1h")
    assert works(site, "new")
    television.write_text(f"clients: [10.1.0.5]\n{head}{denial}")
    site.admin("POST", "/v1/reload")
    (fix,) = fixes_of_leaks()
    assert fix.startswith("dnsproxy grants revoke 1 && dnsproxy grants revoke 2   #")
    for line in fix.partition("#")[0].split("&&"):
        run(site, line)
    assert (fixes_of_leaks(), reaches(site, NEW)) == ([], False)


def test_the_set_of_a_single_entry_is_not_taken(site):
    start(site, f'{HEAD}  allow:\n  - {{name: old.example.com, set: "{SET}"}}\n')
    assert "none of your sets" in run(site, proposed(why(site, "new.example.com"), "save"))
    assert not works(site, "new")
    found = why(site, "new.example.com")
    assert "none of your sets" in found["answer"]
    assert not found["fine"]
    assert "none of your sets" in run(site, "dnsproxy why --files new.example.com")

    run(site, f"""dnsproxy allow '{{name: new.example.com, set: "{SET}"}}' -e host --save""")
    assert works(site, "new")

    # Rules that read the endpoint's own sets need no `set`.
    site.admin("POST", "/v1/grants?name=brief.example.com&seconds=600")
    rules = "table inet dnsproxy { chain mine { ip daddr @ep.default.host.addr4 accept; }; }"
    site.router.run("nft", "-f", "-", stdin=f"flush chain inet mine output\n{rules}")
    assert why(site, "brief.example.com")["fine"]


def test_a_grant_advises_no_name_check_since_own_rules_cannot_make_one(site):
    start(site, f'{HEAD}  set: "{SET}"\n  allow: [old.example.com:443/TLS]\n')
    assert "/TLS" not in run(site, "dnsproxy allow new.example.com:443 -e host --for 1m")


def test_a_reload_succeeds_as_soon_as_the_new_set_exists_and_also_if_it_goes_later(site):
    policy = NATIVE.replace("MODE", "enforce")
    start(site, policy)
    (site.policies / "policy.yaml").write_text(policy.replace(SET, "4#inet#mine#later"))

    def reload():
        return sites.ask_admin(site.directory / "admin.sock", "POST", "/v1/reload")[0]

    assert reload() == 409
    site.router.run("nft", "add set inet mine later { type ipv4_addr; }")
    assert reload() == 200
    site.router.run("nft", "delete set inet mine later")
    wait_for(lambda: "set-failing" in str(site.admin("GET", "/v1/status")["findings"]), "the finding")
    assert reload() == 200


@pytest.mark.parametrize("typo", ["4#inet#mine#alowed4", "4#inet#mien#allowed4", "4#ip#mine#allowed4"])
def test_a_reload_names_each_set_that_fails(site, typo):
    policy = NATIVE.replace("MODE", "enforce").replace("[]", "[old.example.com]")
    start(site, policy)
    assert "note" not in run(site, "dnsproxy reload")
    (site.policies / "policy.yaml").write_text(policy.replace(f'"{SET}"', f'["{typo}", "6#inet#mine#six"]'))
    missing = typo[2:].replace("#", " "), "inet mine six"
    for _ in "before the daemon has noticed the edit itself", "afterwards":
        failed = site.dnsproxy("reload", "--config", site.config, check=False)
        assert (failed.returncode, failed.stdout) == (1, "")
        assert all(f"set {name}" in failed.stderr for name in missing)
        assert "The other changes apply" in failed.stderr
    assert resolve(site, "old") == []

    # Neither a later edit nor a start is to blame for these sets.
    with (site.policies / "policy.yaml").open("a") as file:
        file.write("  resolve: [new.example.com]\n")
    for _ in "after an edit", "after a start":
        notes = [line for line in run(site, "dnsproxy reload").splitlines() if line.startswith("note: ")]
        assert len(notes) == 2
        assert all(any(f"set {name}" in note for note in notes) for name in missing)
        site.stop()
        site.start()
    (site.policies / "policy.yaml").write_text(policy)
    assert "note" not in run(site, "dnsproxy reload")
    assert works(site, "old")


def test_a_reload_that_fails_for_a_set_still_says_all_else(site):
    policy = NATIVE.replace("MODE", "enforce")
    start(site, policy.replace(f'"{SET}"', f'["{SET}", "6#inet#mine#older"]'))
    (site.policies / "policy.yaml").write_text(
        policy.replace(f'"{SET}"', '["4#inet#mine#typo", "6#inet#mine#older"]')
    )
    site.amend(sets={"with_ports": [SET]})
    status, body = sites.ask_admin(site.directory / "admin.sock", "POST", "/v1/reload")
    summary, error, note = body["error"].splitlines()
    assert (status, "these settings need a restart: sets" in summary) == (409, True)
    assert ("mine typo" in error, note.startswith("note: "), "mine older" in note) == (True, True, True)
