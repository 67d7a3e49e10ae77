"""The dashboard's table of entries, and its changes. tests/e2e/test_review.py has them with a real daemon."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import yaml
from helpers.commands.admin_world import World
from helpers.router.home import document

from dnsproxy.admin import entry_table
from dnsproxy.errors import DnsproxyError
from dnsproxy.sources.documents.loading import load

ENDPOINTS = document("Endpoint", "ci", addresses=["10.1.0.5"]) + document(
    "Endpoint", "tv", addresses=["10.1.0.6"]
)
FOR_CI, FOR_ALL = {"matchLabels": {"app": "ci"}}, {}


def policy(name, selector=FOR_CI, **spec):
    return document("EgressPolicy", name, endpointSelector=selector, **spec)


class Site(World):
    """A daemon with one file of root's, and one that the dashboard may change."""

    def __init__(self, folder, *, saved=None, of_root="", lines=()):
        super().__init__(ENDPOINTS)
        self.folder, self.file = folder, folder / "saved.yaml"
        self.file.write_text(policy("saved", **saved) if saved else "")
        self.texts = {"/root.yaml": ENDPOINTS + of_root, str(self.file): self.file.read_text()}
        endpoints, rules = load(self.texts.items(), read_list=lambda *_: "\n".join(lines))
        self.enforce(replace(self.force, policy=rules, endpoints=endpoints))
        self.configure(directory=folder, saved=folder)
        self.state.parsed_files = lambda: {
            file: SimpleNamespace(text=text) for file, text in self.texts.items()
        }

    async def table(self, text="", **options):
        return await entry_table.table(self.state, self.endpoint(), text, **options)

    async def remove(self, number):
        table = await self.table()
        row = table.entries[number]
        return await entry_table.remove(
            self.state, self.endpoint(), row.policy, row.path, table.version, "root"
        )

    async def return_to_audit(self):
        await entry_table.return_to_audit(self.state, self.endpoint(), (await self.table()).version, "root")

    def saved_spec(self):
        return yaml.safe_load(self.file.read_text())["spec"]


MIXED = {"allow": ["a.test:443/TCP", "192.0.2.1"], "resolve": ["b.test"], "deny": ["c.test"]}


async def test_each_entry_has_a_row_and_only_saved_entries_of_allow_can_be_removed(tmp_path):
    site = Site(tmp_path, saved=MIXED, of_root=policy("all", FOR_ALL, allow=["d.test"]))
    assert [
        (row.text, row.kind, row.ports, row.removable, row.shared) for row in (await site.table()).entries
    ] == [
        ("a.test", "connect", ["443/tcp"], True, False),
        ("192.0.2.1/32", "connect", None, True, False),
        ("b.test", "resolve", [], False, False),
        ("c.test", "deny", None, False, False),
        ("d.test", "connect", None, False, True),
    ]


@pytest.mark.parametrize("text", ["a.test", "192.0.2.1/32", "b.test", "c.test"])
async def test_a_search_shows_only_the_entries_with_its_text(tmp_path, text):
    table = await Site(tmp_path, saved=MIXED).table(text.upper())
    assert ([row.text for row in table.entries], table.truncated) == ([text], False)


async def test_an_entry_with_checked_and_plain_ports_has_one_row(tmp_path):
    site = Site(tmp_path, saved={"allow": [{"name": "a.test", "ports": ["443/TLS", "22/TCP"]}]})
    [row] = (await site.table()).entries
    assert sorted(row.ports) == ["22/tcp", "443/TLS"]


async def test_a_long_file_hides_no_other_one(tmp_path, monkeypatch):
    monkeypatch.setattr(entry_table, "MOST_OF_FILE", 2)
    monkeypatch.setattr(entry_table, "MOST", 3)
    of_root = policy("root", allow=["x.test", "y.test"])
    table = await Site(tmp_path, saved={"allow": ["a.test", "b.test", "c.test"]}, of_root=of_root).table()
    assert ([row.text for row in table.entries], table.truncated) == (["a.test", "b.test", "x.test"], True)


async def test_a_list_is_one_row_in_a_summary_and_may_be_truncated_otherwise(tmp_path, monkeypatch):
    monkeypatch.setattr(entry_table, "MOST_OF_FILE", 2)
    of_root = policy("root", resolve=[{"file": "names.txt"}])
    site = Site(tmp_path, of_root=of_root, lines=["a.test", "b.test", "c.test"])
    [row] = (await site.table(summary=True)).entries
    assert (row.kind, row.ports) == ("resolve", [])
    table = await site.table()
    assert ([row.text for row in table.entries], table.truncated) == (["a.test", "b.test"], True)


@pytest.mark.parametrize(
    ("entry", "subject"),
    [
        ("b.test:443", "b.test"),
        ("192.0.2.1", "192.0.2.1"),
        ("192.0.2.1:443", "192.0.2.1"),
        ("2001:db8::1", "2001:db8::1"),
        ("2001:db8::/32", "2001:db8::/32"),
    ],
)
async def test_a_removed_entry_is_marked_as_left_out(tmp_path, entry, subject):
    site = Site(tmp_path, saved={"allow": ["a.test", entry]})
    await site.remove(1)
    assert site.saved_spec()["allow"] == ["a.test"]
    assert f"# left out: {subject}\n" in site.file.read_text()


@pytest.mark.parametrize("number", [1, 2], ids=["resolve", "of root"])
async def test_other_entries_cannot_be_removed(tmp_path, number):
    of_root = policy("root", allow=["c.test"])
    site = Site(tmp_path, saved={"allow": ["a.test"], "resolve": ["b.test"]}, of_root=of_root)
    with pytest.raises(DnsproxyError, match="no such entry"):
        await site.remove(number)
    assert site.saved_spec()["allow"] == ["a.test"]


async def test_nothing_is_changed_while_the_daemon_runs_on_its_stored_rules(tmp_path):
    site = Site(tmp_path, saved={"allow": ["a.test"]})
    site.texts.clear()
    with pytest.raises(DnsproxyError, match="the policy files have errors"):
        await site.remove(0)


@pytest.mark.parametrize(
    ("saved", "of_root", "enforced_by"),
    [
        ({}, "", None),
        ({}, policy("root", allow=["b.test"], mode="audit"), None),
        ({}, policy("root", deny=["b.test"]), None),
        ({}, policy("root", allow=["b.test"]), "/root.yaml:"),
        ({"selector": FOR_ALL}, "", "saved.yaml:"),
        ({"deny": ["b.test"]}, "", "saved.yaml:"),
        ({"deny": ["192.0.2.1"]}, "", "saved.yaml:"),
    ],
)
async def test_audit_mode_is_offered_only_if_it_lifts_nothing_of_roots(tmp_path, saved, of_root, enforced_by):
    site = Site(tmp_path, saved={"allow": ["a.test"]} | saved, of_root=of_root)
    if enforced_by is None:
        await site.return_to_audit()
        assert site.saved_spec()["mode"] == "audit"
    else:
        with pytest.raises(DnsproxyError, match=rf"is enforced by \S*{enforced_by}\d+:"):
            await site.return_to_audit()
        assert "mode" not in site.saved_spec()


@pytest.mark.parametrize("has_firewall", [True, False])
async def test_a_timed_audit_is_proposed_only_behind_our_firewall(tmp_path, monkeypatch, has_firewall):
    site = Site(tmp_path, of_root=policy("root", allow=["a.test"]))
    monkeypatch.setattr(site.state.plan, "governs", lambda _: has_firewall)
    with pytest.raises(DnsproxyError) as refused:
        await site.return_to_audit()
    assert ("timed audit" in str(refused.value)) is has_firewall
    assert (await site.table()).behind_firewall is has_firewall


async def test_an_audited_endpoint_cannot_return_to_audit_mode(tmp_path):
    with pytest.raises(DnsproxyError, match="no policy of default/ci is enforced"):
        await Site(tmp_path, saved={"allow": ["a.test"], "mode": "audit"}).return_to_audit()


@pytest.mark.parametrize("has_others", [True, False])
async def test_an_entry_for_a_network_is_shared_with_the_endpoints_inside_it(tmp_path, has_others):
    site = Site(tmp_path)
    texts = {"/lan.yaml": "clients: [10.0.0.0/8]\nallow: [a.test]\n"}
    if has_others:
        texts["/pad.yaml"] = document("Endpoint", "pad", addresses=["10.2.0.5"])
    endpoints, rules = load(texts.items())
    site.enforce(replace(site.force, policy=rules, endpoints=endpoints))
    table = await entry_table.table(site.state, site.state.endpoints().named("default/lan"))
    assert [row.shared for row in table.entries] == [has_others]
