"""From what was seen to a policy: it allows the same again, in few lines, and nothing foreign."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest
from helpers.commands.admin_world import World, observations
from hypothesis import given
from hypothesis import strategies as st

from dnsproxy.admin.seen import seen
from dnsproxy.errors import DocumentError
from dnsproxy.explain.entries.homes import place, write
from dnsproxy.explain.learn.guesses import PortGuesses
from dnsproxy.explain.learn.learn import (
    ASKED,
    MANY,
    READABLE,
    Need,
    Observation,
    allows,
    document,
    entries,
    fold,
    lines_for,
    needs,
    numerous_entries,
)
from dnsproxy.observe.refused import RefusedConnections
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire import names
from dnsproxy.wire.addresses import from_text
from dnsproxy.wire.refused import Refused

CI = "default/ci"
NOWHERE = Path("missing.yaml")
AUDIT = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: ci, labels: {app: ci}}
spec: {addresses: [10.1.0.5]}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: ci}
spec:
  mode: audit
  endpointSelector: {matchLabels: {app: ci}}
  allow: ["status.example.com:443/TCP"]
"""
DENIAL = """---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: deny}
spec:
  endpointSelector: {matchLabels: {app: ci}}
  egressDeny: [{toCIDR: [93.184.216.0/24]}]
"""
WEB, PLAIN, SSH, QUIC = (443, 6), (80, 6), (22, 6), (443, 17)


class Job(World):
    """A client in audit mode, and the policy that is learned from its work."""

    def __init__(self):
        super().__init__(AUDIT)
        self.reports = RefusedConnections(self.plan, self.exchange.seen)

    def use(self, name, *ports, at="93.184.216.34"):
        """Ask for a name, and connect to its address."""
        self.ask(name)
        self.observe(name, from_text(at))
        self.connect(at, *ports)

    def connect(self, at, *ports):
        for port, protocol in ports:
            packet = Refused("default.ci", b"", from_text("10.1.0.5"), from_text(at), protocol, port)
            self.reports.add(packet, self.now)

    @property
    def needs(self):
        return needs(observations(seen(self.state, CI)))

    def learned(self, folder):
        """Return the lines, the needs without one, and the text of the policy."""
        who = self.endpoint()
        lines, doubts = lines_for(self.needs, self.policy, who)
        return lines, doubts, document(who, lines, place(folder, who))


@pytest.fixture
def job():
    return Job()


def enforced(text):
    """Return the policy of the job after its learned policy is in force, and its endpoint."""
    endpoints, policy = load([("ci.yaml", AUDIT), ("learned.yaml", text)])
    return policy, endpoints.endpoints[1]


# What the tools of builds ask for: (name, ports). {} is a number that changes from run to run.
TOOLS = {
    "git": [("git.example.com", (WEB, SSH)), ("objects.git.example.com", (WEB,))],
    "large files": [("lfs-{}.files.example.com", (WEB,))] * 12,
    "pip": [("pkgs.example.org", (WEB,)), ("files.pkgs.example.org", (WEB,))],
    "npm": [("registry.example.net", (WEB,)), *[("cdn-a{}.files.example.net", (WEB, QUIC))] * 14],
    "apt": [
        ("_http._tcp.mirror.example.edu", ()), ("mirror.example.edu", (PLAIN,)),
        *[("m{}.mirror.example.edu", (PLAIN,))] * 8,
    ],
    "go": [
        ("proxy.modules.example.info", (WEB,)), ("sum.modules.example.info", (WEB,)),
        ("index.modules.example.info", (WEB,)), ("team-a.github.io", (WEB,)),
    ],
}  # fmt: skip


def played(number):
    """Return the names and ports of one run: some tools, their names with other numbers each time."""
    chance = Random(number)
    tools = chance.sample(sorted(TOOLS), chance.randint(1, len(TOOLS)))
    return {name.format(chance.randrange(1_000)): ports for tool in tools for name, ports in TOOLS[tool]}


@pytest.mark.parametrize("number", range(20))
def test_a_run_passes_again_under_the_policy_that_was_learned_from_it(job, tmp_path, number):
    run = played(number)
    for place_, (name, ports) in enumerate(run.items()):
        job.use(name, *ports, at=f"93.184.216.{place_ % 40}")  # many names share an address
    lines, doubts, text = job.learned(tmp_path)
    policy, ci = enforced(text)
    assert doubts == {}
    assert [need for need in job.needs if not allows(policy, ci, need)] == []
    assert len(lines) <= (len(run) / 3 if len(run) >= 30 else len(run))
    view = policy.view(ci)
    foreign = [
        f"{word}{each}.{domain}"
        for each in range(100)
        for word in ("cdn-a", "x")
        for domain in ("example", "github.io", "example.com.evil.test", "evil-example.com", "evil.test")
    ]
    assert len(foreign) == 1000
    assert not [name for name in foreign if view.verdict(names.from_text(name)).allowed]


def test_the_runs_are_small_and_large():
    sizes = [len(played(number)) for number in range(20)]
    assert min(sizes) <= 10
    assert sum(size >= 30 for size in sizes) >= 5


# -- folding


def folded(*found):
    ports = ("443/TCP",)
    return sorted(subject for subject, _ in fold([Need(f"{name}.", ports, 1) for name in found]))


@pytest.mark.parametrize(
    ("found", "lines"),
    [
        (["a.example.com", "b.example.com"], ["a.example.com.", "b.example.com."]),
        (["a.example.com", "b.example.com", "c.example.com"], ["*.example.com."]),
        (["a.x.example.com", "b.x.example.com", "c.x.example.com"], ["*.x.example.com."]),
        (["a.x.test", "b.x.test", "c.x.test", "x.test"], ["*.x.test.", "x.test."]),
        (["a.x.example.com", "b.y.example.com", "c.example.com"], ["**.example.com."]),
        (["a.com", "b.com", "c.com"], ["a.com.", "b.com.", "c.com."]),
        (["a.co.uk", "b.co.uk", "c.co.uk"], ["a.co.uk.", "b.co.uk.", "c.co.uk."]),
        (["a.github.io", "b.github.io", "c.github.io"], ["a.github.io.", "b.github.io.", "c.github.io."]),
        (["a.b.github.io", "b.b.github.io", "c.b.github.io"], ["*.b.github.io."]),
        (["ec2.amazonaws.com", "iam.amazonaws.com", "sts.amazonaws.com"],
         ["ec2.amazonaws.com.", "iam.amazonaws.com.", "sts.amazonaws.com."]),
        (["a.storage.googleapis.com", "b.storage.googleapis.com", "c.storage.googleapis.com"],
         ["a.storage.googleapis.com.", "b.storage.googleapis.com.", "c.storage.googleapis.com."]),
        (["nas.lan", "tv.lan", "printer.lan", "router"], ["nas.lan.", "printer.lan.", "router.", "tv.lan."]),
    ],
)  # fmt: skip
def test_names_become_a_pattern_only_where_a_domain_has_one_owner(found, lines):
    assert folded(*found) == lines


def test_names_with_other_ports_stay_apart():
    web = [Need(f"{each}.example.com.", ("443/TCP",), 1) for each in "abc"]
    lines = fold([*web, Need("git.example.com.", ("22/TCP",), 1)])
    assert set(lines) == {("*.example.com.", ("443/TCP",)), ("git.example.com.", ("22/TCP",))}


# -- names that a client made up


def test_no_made_up_name_gets_into_a_policy_and_each_is_told(job, tmp_path):
    labels = [b"*", b"com"], [b'a\n- "*" # \'', b"com"], [b"1", b"1", b"1", b"1"], [b"a.b", b"com"]
    odd = [names.from_labels(each) for each in labels]
    for name in odd:
        wire = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00" + name + b"\x00\x01\x00\x01"
        job.exchange.query(wire, from_text("10.1.0.5"), job.out, None, job.now, stream=False)
    for number in range(600):
        job.use(f"{Random(number).randbytes(8).hex()}.t.example.com", WEB)
    job.use("pkgs.example.org", WEB, at="93.184.216.35")
    lines, doubts, text = job.learned(tmp_path)
    assert list(lines) == [("pkgs.example.org.", ("443/TCP",))]
    assert set(doubts) == {need.subject for need in job.needs} - {"pkgs.example.org."}
    assert len(doubts) == 600 + len(odd)
    policy, ci = enforced(text)
    assert not any(allows(policy, ci, need) for need in job.needs if need.subject in doubts)


ODD = [b"*", b"a*", b"com", b"example", b"github", b"io", b"1", b"255", b"null", b"-", b"#", b'"', b"\n"]
LABELS = st.lists(st.sampled_from(ODD) | st.binary(min_size=1, max_size=4).map(bytes.lower), max_size=4)
NEEDS = st.builds(
    Need,
    LABELS.map(lambda labels: names.to_text(names.from_labels(labels))) | st.just("2606:2800::1"),
    st.lists(st.sampled_from(["22/TCP", "443/TCP", "443/UDP", "0/47", "ping"]), unique=True).map(tuple),
    st.integers(0, 3),
    st.just(()),
)


@given(st.lists(NEEDS, unique_by=lambda need: need.subject))
def test_a_policy_can_be_read_and_allows_every_need_that_has_a_line_and_no_other(found):
    endpoints, before = load([("ci.yaml", AUDIT)])
    lines, doubts = lines_for(found, before, endpoints.endpoints[1])
    policy, ci = enforced(document(endpoints.endpoints[1], lines, NOWHERE) if lines else "")
    for need in found:
        assert allows(policy, ci, need) == (need.subject not in doubts)


def test_random_names_below_a_domain_of_many_owners_are_told_too(job):
    for number in range(MANY + 1):
        job.use(f"r{number}.github.io", WEB)
    lines, doubts = lines_for(job.needs, job.policy, job.endpoint())
    assert (lines, len(doubts)) == ({}, MANY + 1)


def test_names_that_are_only_asked_for_become_no_pattern_and_many_of_them_get_no_line(job):
    for number in range(ASKED):
        job.ask(f"r{number}.t.example.com")
    job.use("www.example.com", WEB)
    lines, doubts = lines_for(job.needs, job.policy, job.endpoint())
    assert (len(lines), doubts) == (ASKED + 1, {})
    job.ask("one-more.t.example.com")
    lines, doubts = lines_for(job.needs, job.policy, job.endpoint())
    assert list(lines) == [("www.example.com.", ("443/TCP",))]
    assert set(doubts.values()) == {
        f"{ASKED + 1} names of example.com, never connected to: they may carry data out"
    }


@pytest.mark.parametrize("connected", [3, READABLE + 1])
def test_among_very_many_lookups_a_few_used_names_are_offered_one_by_one(job, connected):
    used = [f"used{number}.example.com" for number in range(connected)]
    for name in used:
        job.use(name, WEB)
    for number in range(MANY + 1):
        job.ask(f"r{number}.example.com")
    _, doubts = lines_for(job.needs, job.policy, job.endpoint())
    offered = {proposal.subject for proposal, _ in numerous_entries(job.needs, doubts) if proposal.ports}
    assert offered == (set(used) if connected <= READABLE else {"*.example.com"})


def test_a_port_that_was_only_seen_at_a_shared_address_is_marked_as_a_guess():
    git, web, ci = "git.example.com.", "www.example.com.", "ci.example.com."
    record = [
        *(Observation((name,), 1) for name in (git, web)),
        Observation((ci,), 1, open_ports=("22/TCP", "80/TCP")),
        Observation((git, web), 1, "93.184.216.34", (6, 22)),
        Observation((git,), 1, "93.184.216.35", (6, 22)),
        Observation((web,), 1, "93.184.216.36", (6, 443)),
    ]
    files = tuple(f"{host}.files.example.org." for host in "abc")
    record.append(Observation(files, 1, "93.184.216.37", (6, 443)))
    learned = entries(fold(needs(record)), guesses=PortGuesses(record).about)
    reasons = {proposal.subject: reason for proposal, reason in learned}
    assert reasons == {
        "*.files.example.org": "3 names, such as a.files.example.org",
        "git.example.com": "asked once",
        "www.example.com": "asked once; port 22 is a guess, since another name has the same address",
        "ci.example.com": "asked once; ports 22 and 80 are guesses, since another name has the same address",
    }


def test_a_ping_of_a_shared_address_is_a_guess():
    record = [Observation(("a.test.", "b.test."), 1, "93.184.216.34", (1, 8))]
    assert PortGuesses(record).about(["a.test."], ("ping",)).startswith("; ping is a guess")


def test_a_search_for_open_ports_is_not_learned(job):
    job.use("www.example.org", *((port, 6) for port in range(1, 100)))
    job.connect("93.184.216.99", (0, 47))
    lines, doubts = lines_for(job.needs, job.policy, job.endpoint())
    assert lines == {}
    assert doubts == {
        "www.example.org.": "99 ports were tried there",
        "93.184.216.99": "a protocol without ports: allow the address without ports",
    }


# -- the text


def test_each_line_says_why_it_is_there(job, tmp_path):
    for _ in range(2):
        job.use("git.example.com", WEB, SSH)
    for each in "abc":
        job.use(f"{each}.files.example.org", WEB, at="93.184.216.35")
    job.use("_http._tcp.example.net", at="93.184.216.36")
    job.connect("93.184.216.40", (123, 17))
    job.connect("2606:2800::1", WEB)
    job.use("status.example.com", SSH, at="93.184.216.37")
    *_, text = job.learned(tmp_path)
    assert [" ".join(line.split()) for line in text.partition("allow:\n")[2].splitlines()] == [
        '- {name: "git.example.com", ports: [22/TCP, 443/TCP]} # asked 2 times',
        '- "status.example.com:22/TCP" # another port of an allowed name',
        '- {name: "_http._tcp.example.net", ports: []} # asked once, never connected to',
        '- "*.files.example.org:443/TCP" # 3 names, such as c.files.example.org',
        '- "[2606:2800::1]:443/TCP" # connected once, and no name led there',
        '- "93.184.216.40:123/UDP" # connected once, and no name led there',
    ]


def test_a_name_with_private_addresses_keeps_them(job, tmp_path):
    job.use("git.corp.example", WEB, at="10.0.0.7")
    job.use("git.corp.example", WEB, at="fd00::7")
    *_, text = job.learned(tmp_path)
    entry = '{name: "git.corp.example", ports: [443/TCP], cidrs: ["10.0.0.7", "fd00::7"]}'
    assert f"  - {entry}  # asked 2 times, and has private addresses\n" in text
    assert all(allows(*enforced(text), need) for need in job.needs)
    assert not any(allows(*enforced(text.replace("10.0.0.7", "10.0.0.8")), need) for need in job.needs)


def test_ports_are_left_open_where_nobody_sees_connections(job, tmp_path):
    job.ask("pkgs.example.org")
    found = needs(observations(seen(job.state, CI)), ports_known=False)
    lines, _ = lines_for(found, job.policy, job.endpoint())
    text = document(job.endpoint(), lines, place(tmp_path, job.endpoint()))
    assert '  - "pkgs.example.org"  # asked once\n' in text
    assert allows(*enforced(text), *found)


def test_new_lines_are_added_to_the_file_and_keep_changes_of_its_owner(job, tmp_path):
    who = job.endpoint()
    path = place(tmp_path, who)
    job.use("a.example.com", WEB)
    write(path, job.learned(tmp_path)[2].replace("# asked once", "# the first one").encode())
    job.swap(AUDIT + "---\n" + path.read_text())
    job.use("b.example.com", WEB, at="93.184.216.35")
    lines, _, text = job.learned(tmp_path)
    assert list(lines) == [("b.example.com.", ("443/TCP",))]
    assert "# the first one" in text
    assert all(allows(*enforced(text), need) for need in job.needs)


@pytest.mark.parametrize("end", ["  resolve: [a.example.com]\n", "  resolve:\n  - a.example.com\n"])
def test_new_lines_go_under_allow_if_another_list_follows(job, tmp_path, end):
    job.use("a.example.com", WEB)
    write(place(tmp_path, job.endpoint()), (job.learned(tmp_path)[2] + end).encode())
    job.use("b.example.com", WEB, at="93.184.216.35")
    text = job.learned(tmp_path)[2]
    assert text.endswith(end)
    assert all(allows(*enforced(text), need) for need in job.needs)


@pytest.mark.parametrize("end", [f"---{AUDIT}", "]\n"])
def test_a_file_whose_end_was_changed_is_left_alone(job, tmp_path, end):
    path = place(tmp_path, job.endpoint())
    job.use("a.example.com", WEB)
    write(path, (job.learned(tmp_path)[2] + end).encode())
    with pytest.raises(DocumentError, match="add the lines yourself"):
        job.learned(tmp_path)


def test_a_file_without_a_document_is_left_alone(job, tmp_path):
    job.use("a.example.com", WEB)
    write(place(tmp_path, job.endpoint()), b"# nothing any more\n")
    with pytest.raises(DocumentError, match="add the lines yourself"):
        job.learned(tmp_path)


def test_a_denied_network_stays_refused_beside_a_learned_address(job, tmp_path):
    job.connect("93.184.216.40", (123, 17))
    *_, text = job.learned(tmp_path)
    assert allows(*enforced(text), *job.needs)
    assert not allows(*enforced(text + DENIAL), *job.needs)


def test_an_endpoint_without_labels_is_selected_by_its_name(job, tmp_path):
    job.use("a.example.com", WEB)
    lines, _ = lines_for(job.needs, job.policy, job.endpoint())
    unlabelled = AUDIT.replace(", labels: {app: ci}", "")
    job.swap(unlabelled)
    job.swap(f"{unlabelled}---\n{document(job.endpoint(), lines, place(tmp_path, job.endpoint()))}")
    assert job.policy.restricts(job.endpoint())
    assert allows(job.policy, job.endpoint(), *job.needs)


def test_a_file_that_cannot_be_written_is_named(tmp_path):
    with pytest.raises(DocumentError, match="cannot be written: No such file or directory; copy the text"):
        write(tmp_path / "missing" / "policies.d" / "learned.yaml", b"")


def test_a_missing_policy_folder_is_made(tmp_path):
    write(path := tmp_path / "policies.d" / "learned.yaml", b"text")
    assert (path.read_text(), path.parent.stat().st_mode & 0o777) == ("text", 0o755)


def test_where_ports_are_unknown_a_name_that_is_only_looked_up_still_gets_none(job):
    expected = {"a.example.org.": None, "_dmarc.example.org.": (), "4.3.2.1.in-addr.arpa.": ()}
    for name in expected:
        job.ask(name)
    found = needs(observations(seen(job.state, CI)), ports_known=False)
    assert {need.subject: need.ports for need in found} == expected
