"""The routes behind the dashboard's review, table and search, and the commands that use their result."""

import json
from pathlib import Path
from urllib.parse import urlencode

import pytest
from helpers.patience import wait_for
from helpers.router.home import document
from helpers.router.sites import ask_admin, site
from pydantic import TypeAdapter

from dnsproxy.admin.drafts import SavedRow
from dnsproxy.admin.reviews import ReviewRow
from dnsproxy.explain.entries import exclusive

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

ADDRESS = "198.51.100.1"
TWINS = """
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: tv, labels: {a: b}}, spec: {addresses: [10.1.0.5]}}
---
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: pc, labels: {a: b}}, spec: {addresses: [10.2.0.5]}}
"""
POLICY = """apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: all}}
spec:
  mode: {mode}
  endpointSelector: {{}}
  allow: {allow}
"""
OPEN_DNS_PORT = """apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: dns}
spec:
  endpointSelector: {}
  egress: [{toCIDR: [192.0.2.53/32], toPorts: [{ports: [{port: "53"}]}]}]
"""


class Home:
    """A router with two audited endpoints that have equal labels."""

    def __init__(self, made):
        self.site, self.file = made, made.directory / "saved.d/reviewed_default_tv.yaml"

    def write_policy(self, mode, allow):
        (self.site.policies / "policy.yaml").write_text(POLICY.format(mode=mode, allow=json.dumps(allow)))
        self.site.admin("POST", "/v1/reload")

    def answered(self, *hosts):
        dig = "dig", "@10.1.0.1", "+short", "+tries=1", "+time=10"
        return [host for host in hosts if self.site.client.run(*dig, f"{host}.shut.test").stdout]

    def call(self, method, route, status=200, endpoint="tv", **parameters):
        path = f"/v1/endpoints/default/{endpoint}/{route}?{urlencode(parameters)}"
        got, body = ask_admin(self.site.directory / "admin.sock", method, path)
        assert got == status, body
        if status == 200 and route == "review":
            TypeAdapter(ReviewRow if method == "GET" else SavedRow).validate_json(
                json.dumps(body), strict=True
            )
        return body

    def enforce(self, ticked, status=200, review=None):
        review = review or self.call("GET", "review")
        return self.call("POST", "review", status, review=review["review"], ticked=ticked)

    def remove_first(self, status=200, table=None):
        table = table or self.call("GET", "entries")
        entry = {key: table["entries"][0][key] for key in ("policy", "path")}
        return self.call("DELETE", "entries", status, version=table["version"], **entry)

    def return_to_audit(self, status=200):
        return self.call("POST", "audit-mode", status, version=self.call("GET", "entries")["version"])

    def command(self, *words):
        return self.site.dnsproxy(*words, "--config", str(self.site.config)).stdout


@pytest.fixture
def home():
    with site() as made:
        policy = POLICY.format(mode="audit", allow=[])
        made.write(policy, firewall={"inside": ["client", "other"]})
        made.amend(policy={"saved": "saved.d"})
        (made.policies / "endpoints.yaml").write_text(TWINS)
        made.nsd({"shut.test": f"* A {ADDRESS}"})
        made.start()
        home = Home(made)
        assert home.answered("a", "b") == ["a", "b"]
        yield home


def test_exactly_the_ticked_entries_are_enforced_and_commands_respect_the_others(home):
    review = home.call("GET", "review")
    assert home.answered("late") == ["late"]
    home.enforce("0", review=review)
    assert home.site.admin("GET", "/v1/endpoints/default/pc")["audited"]
    assert "late" not in home.file.read_text()
    assert f"b.shut.test: left out in {home.file}" in home.command("learn", "tv", "--apply")
    home.command("allow", "c.shut.test:443", "-e", "tv", "--save")
    assert home.answered("a", "b", "c", "late") == ["a", "c", "late"]
    assert "allows b.shut.test, which was left out" in home.command(
        "allow", "*.shut.test", "-e", "tv", "--save"
    )
    assert home.answered("b") == ["b"]
    assert "learned_default_tv.yaml" in home.return_to_audit(409)["error"]


def test_the_last_entry_leaves_it_restricted_and_audit_mode_keeps_the_choice(home):
    home.enforce("0")
    home.remove_first()
    home.command("learn", "tv", "--apply")
    assert home.answered("a", "b") == []
    home.return_to_audit()
    assert home.answered("a", "b", "c") == ["a", "b", "c"]
    assert [entry["ticked"] for entry in home.call("GET", "review")["entries"]] == [False, False, True]
    home.enforce("1")
    assert home.answered("a", "b", "c") == ["b"]
    assert "left out: b" not in home.file.read_text()


@pytest.mark.parametrize("timed_audit", [False, True])
@pytest.mark.parametrize("new", [[], ["c"]])
def test_learn_enforces_again_after_the_return_to_audit_mode(home, timed_audit, new):
    home.enforce("0")
    if timed_audit:
        home.command("audit", "tv")
        assert home.answered("timed") == ["timed"]
        home.enforce("0")
    home.return_to_audit()
    assert home.answered(*new) == new
    home.command("learn", "tv", "--apply")
    assert home.answered("a", "b", "c") == ["a", *new]


def test_a_removed_address_is_not_learned_again(home):
    home.site.client.run("bash", "-c", "echo >/dev/udp/198.51.100.9/123")
    wait_for(lambda: len(home.call("GET", "review")["entries"]) == 3, "the kernel's report")
    home.enforce("2")
    home.remove_first()
    home.command("learn", "tv", "--apply")
    assert home.call("GET", "entries")["entries"] == []


def test_a_review_says_that_a_refused_name_was_left_out(home):
    home.enforce("0")
    assert home.answered("b") == []
    home.return_to_audit()
    assert f"  b.shut.test: left out in {home.file}" in home.call("GET", "review")["warnings"]


def test_audit_mode_is_not_offered_where_it_would_lift_a_denial(home):
    home.enforce("0")
    home.file.write_text(home.file.read_text() + "  deny: [c.shut.test]\n")
    home.site.admin("POST", "/v1/reload")
    assert str(home.file) in home.return_to_audit(409)["error"]


def test_the_last_name_stays_beside_an_open_dns_port(home):
    home.enforce("0,1")
    (home.site.policies / "dns.yaml").write_text(OPEN_DNS_PORT)
    home.site.admin("POST", "/v1/reload")
    home.remove_first()
    assert "would allow every name" in home.remove_first(409)["error"]
    assert home.answered("a", "b", "c") == ["b"]


def test_a_new_name_gets_the_port_that_an_allowed_name_has_opened_at_its_address(home):
    home.write_policy("audit", ["a.shut.test:443/TCP"])
    home.answered("a", "c")
    offers = {entry["subject"]: entry for entry in home.call("GET", "review")["entries"]}
    guess = "port 443 is a guess, since another name has the same address"
    assert (offers["c.shut.test"]["ports"], guess in offers["c.shut.test"]["reason"]) == (["443/TCP"], True)
    home.command("learn", "tv", "--apply")
    lines = (home.site.policies / "learned_default_tv.yaml").read_text().splitlines()
    assert any("c.shut.test:443/TCP" in line and guess in line for line in lines)
    assert not home.call("GET", "entries")["reviewable"], "there was no timed audit"


def test_a_review_ends_a_timed_audit_and_names_the_file_that_still_allows_a_name(home):
    home.write_policy("enforce", [])
    home.call("GET", "review", 409)
    home.site.admin("POST", "/v1/audits?endpoint=tv&seconds=600")
    home.answered("c", "d", "e")
    review = home.call("GET", "review")
    home.write_policy("enforce", ["d.shut.test:22"])
    notes = home.enforce("0", review=review)["notes"]
    assert notes == [f"d.shut.test is still allowed by {home.site.policies}/policy.yaml:7."]
    assert home.site.admin("GET", "/v1/grants") == []
    assert home.answered("a", "c", "e") == ["c"]


def test_the_dashboard_changes_nothing_while_a_command_works_on_the_policies(home):
    home.enforce("0,1")
    table, text = home.call("GET", "entries"), home.file.read_text()
    with exclusive.locked(home.site.policies):
        assert "try again" in home.remove_first(409, table)["error"]
        assert "try again" in home.return_to_audit(409)["error"]
        rule = "/v1/policy/draft?endpoint=tv&target=c.shut.test:443"
        assert ask_admin(home.site.directory / "admin.sock", "POST", rule)[0] == 409
        assert ask_admin(home.site.directory / "admin.sock", "GET", rule)[0] == 200
    assert [path.read_text() for path in home.file.parent.iterdir()] == [text]
    home.remove_first(table=table)
    assert home.answered("a", "b") == ["b"]


@pytest.mark.parametrize("then", ["a reload", "no reload", "a timed audit"])
def test_a_review_is_out_of_date_after_root_has_enforced_fewer_names(home, then):
    review = home.call("GET", "review")
    (home.site.policies / "policy.yaml").write_text(POLICY.format(mode="enforce", allow=["a.shut.test"]))
    if then != "no reload":
        home.site.admin("POST", "/v1/reload")
    if then == "a timed audit":
        home.site.admin("POST", "/v1/audits?endpoint=tv&seconds=600")
    assert "out of date" in home.enforce("0,1", 409, review)["error"]
    assert not home.file.exists()


def test_an_outdated_review_offers_no_text_to_copy(home):
    home.site.amend(policy={"saved": "missing/saved.d"})
    home.site.admin("POST", "/v1/reload")
    review = home.call("GET", "review")
    home.write_policy("enforce", ["a.shut.test"])
    assert "out of date" in home.enforce("0,1", 409, review)["error"]


def test_a_saved_rule_does_not_let_audit_mode_lift_the_setting_that_restricts_everybody(home):
    home.site.amend(policy={"enforcement": "always"})
    home.site.admin("POST", "/v1/reload")
    home.enforce("0")
    assert home.call("GET", "entries")["enforced-by"] is None, "root's own policy has it in audit mode"
    (home.site.policies / "policy.yaml").unlink()
    home.site.admin("POST", "/v1/reload")
    assert "policy.enforcement" in home.return_to_audit(409)["error"]
    assert home.answered("a", "b") == ["a"]


def test_a_change_that_fails_leaves_the_file_as_it_is(home):
    review = home.call("GET", "review")
    home.enforce("2", 409, review)
    home.call("POST", "review", 409, "pc", review=review["review"], ticked="")
    assert "such as 0,1,3" in home.enforce("all", 400, review)["error"]
    for_host = POLICY.format(mode="audit", allow=[]).replace("{}", '{matchLabels: {"reserved:host": ""}}')
    (home.site.policies / "host.yaml").write_text(for_host.replace("name: all", "name: host"))
    home.site.admin("POST", "/v1/reload")
    of_host = home.call("GET", "review", endpoint="host")
    assert (
        "confirmed" in home.call("POST", "review", 409, "host", review=of_host["review"], ticked="")["error"]
    )
    (home.site.policies / "broken.yaml").write_text("a: [")
    home.enforce("0", 422, review)
    assert not home.file.exists()
    (home.site.policies / "broken.yaml").unlink()

    home.enforce("0,1")
    table = home.call("GET", "entries")
    edited = home.file.read_text().replace("a.shut", "mine.shut")
    home.file.write_text(edited)
    for _ in "before the reload", "after it":
        assert "has changed" in home.enforce("0", 409, review)["error"]
        assert "has changed" in home.remove_first(409, table)["error"]
        home.site.admin("POST", "/v1/reload")
    assert home.file.read_text() == edited


def test_roots_files_are_shown_in_part_and_never_written(home):
    home.write_policy("audit", [f"n{number}.example.com" for number in range(300)])
    table = home.call("GET", "entries")
    assert (len(table["entries"]), table["truncated"]) == (200, True)
    (last,) = home.call("GET", "entries", text="N299")["entries"]
    assert (last["at"], last["ports"], last["removable"]) == (
        f"{home.site.policies}/policy.yaml:7",
        None,
        False,
    )
    home.remove_first(409)

    home.site.amend(policy={"saved": None})
    home.site.admin("POST", "/v1/reload")
    home.remove_first(409)
    assert home.enforce("1")["files"] == [str(home.site.policies / home.file.name)]
    assert home.answered("a", "b") == ["b"]


def test_only_an_endpoint_that_has_a_saved_file_to_itself_can_be_deleted(home):
    def delete(status, endpoint):
        version = home.call("GET", "entries", endpoint=endpoint)["version"]
        return home.call("DELETE", "files", status, endpoint, version=version)

    home.enforce("0")
    assert "delete it as root" in delete(409, "tv")["error"]
    both = (home.site.policies / "endpoints.yaml").rename(home.file.with_name("device_tv.yaml"))
    home.site.admin("POST", "/v1/reload")
    assert "delete it as root" in delete(409, "tv")["error"]
    assert sorted(home.file.parent.iterdir()) == [both, home.file]
    assert home.answered("a", "b") == ["a"]


def test_without_a_saved_folder_a_link_and_a_file_that_root_has_written_stay(home):
    def own_files(endpoint):
        return home.call("GET", "entries", endpoint=endpoint)["own-files"]

    folder = home.site.policies
    home.site.amend(policy={"saved": None})
    tv, _ = TWINS.split("---")
    (folder / "endpoints.yaml").unlink()
    (folder / "device_tv.yaml").write_text(tv)
    home.site.admin("POST", "/v1/reload")
    assert own_files("tv") == []

    made = Path(home.site.admin("POST", "/v1/clients/draft?address=10.2.0.5&name=pc")["file"])
    assert own_files("pc") == [str(made)]
    made.symlink_to(made.rename(home.site.directory / "kept.yaml"))
    home.site.admin("POST", "/v1/reload")
    assert own_files("pc") == []


def test_a_deletion_tells_of_roots_rules_that_the_next_endpoint_of_that_name_would_get(home):
    (home.site.policies / "endpoints.yaml").unlink()
    home.site.admin("POST", "/v1/reload")
    home.site.admin("POST", "/v1/clients/draft?address=10.1.0.5&name=tv")
    of_root = document(
        "EgressPolicy", "tv", endpointSelector={"matchLabels": {"device": "tv"}}, allow=["c.test"]
    )
    (home.site.policies / "tv.yaml").write_text(of_root)
    home.site.admin("POST", "/v1/reload")
    home.site.admin("POST", "/v1/grants?endpoint=tv&name=d.shut.test&seconds=600")
    (note,) = home.call("DELETE", "files", version=home.call("GET", "entries")["version"])["notes"]
    assert "/tv.yaml stays" in note
    assert home.site.admin("GET", "/v1/grants") == []


def test_the_search_finds_who_asked(home):
    def traces(text, endpoint="default/tv"):
        rows = home.site.admin("GET", f"/v1/askers?text={text}")
        assert all(row["time"] for row in rows)
        return {row["subject"][0]: row["trace"] for row in rows if row["endpoint-id"] == endpoint}

    home.write_policy("enforce", ["c.shut.test:443"])
    home.answered("b", "c")
    assert traces("HUT.te") == {"a": "audited", "b": "denied", "c": "lookup"}
    assert traces(ADDRESS)["c"] == "lookup"
    assert traces("shut", "default/pc") in ({}, {"c": "listed"}), "only the daemon has asked for it"
    assert traces("x.shut") == {}
    assert [row["name"] for row in home.site.admin("GET", "/v1/seen?verdict=denied")] == ["b.shut.test."]


def test_neither_the_dashboard_nor_learn_applies_a_list_that_was_cut_off(home):
    ads = home.site.policies / "ads.txt"
    ads.write_text("".join(f"n{number}.shut.test\n" for number in range(100)))
    denying = POLICY.format(mode="enforce", allow="[{file: ads.txt}]").replace("allow:", "deny:")
    (home.site.policies / "ads.yaml").write_text(denying.replace("name: all", "name: ads"))
    home.command("reload")
    ads.write_text("Forbidden")
    wait_for(lambda: "list-cut-off" in str(home.site.admin("GET", "/v1/status")), "the finding")

    home.enforce("0")
    assert "has lost 99" in home.command("status")

    home.command("audit", "tv", "--for", "10m")
    assert home.answered("late", "n1") == ["late"]
    assert "is in effect" in home.command("learn", "tv", "--apply")
    assert home.answered("n1") == []
