"""From options to decisions, and from decisions to the report."""

import pytest

from dnsproxy.errors import DocumentError
from dnsproxy.proxy.events import RequestEvent, ResponseEvent
from dnsproxy.rules.endpoints import EndpointTable, built_in_host
from dnsproxy.rules.policy import Policy
from dnsproxy.sandbox import policy as sandbox_policy
from dnsproxy.sandbox.inspector import Inspector
from dnsproxy.sandbox.learning import LearnedPolicy
from dnsproxy.sandbox.options import Options
from dnsproxy.sandbox.record import Record, Refusal
from dnsproxy.sandbox.report import Report
from dnsproxy.wire import addresses, names

ADDRESS = "203.0.113.1"
DENIAL = "CiliumNetworkPolicy builds/ci spec.egressDeny[0]"
CILIUM = """
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: APP, namespace: builds, annotations: {dnsproxy/mode: MODE}}
spec:
  endpointSelector: {matchLabels: {"k8s:app": APP}}
  egress:
  - toEndpoints: [{matchLabels: {"k8s:io.kubernetes.pod.namespace": kube-system, k8s-app: kube-dns}}]
    toPorts: [{ports: [{port: "53"}], rules: {dns: [{matchPattern: "*.test"}]}}]
  - toFQDNs: [{matchName: a.test}]
  egressDeny: [{toCIDR: [10.9.0.0/16]}]
"""


class Run:
    def __init__(self, enforcement="always", limit=100, **options):
        found = sandbox_policy.load(Options(["true"], **options))[0]
        (endpoint,) = found.endpoints
        policy = Policy(found.policies, EndpointTable([endpoint], built_in_host()), enforcement)
        self.view, self.record = policy.view(endpoint), Record(limit)
        self.inspector = Inspector(policy, endpoint, self.record, check_tls=True)
        self.rules = policy.connections(endpoint)
        self.report = Report(self.record, self.rules, ["lan"])

    def ask(self, text):
        name = names.from_labels(text.encode().split(b"."))
        head, verdict = (0, "", b"", False, name, 1), self.view.verdict(name)
        self.record.append(RequestEvent(*head, verdict))
        if answered := verdict.allowed or verdict.audited:
            self.record.append(
                ResponseEvent(*head, 0, (addresses.from_text(ADDRESS),), (), 1, 0, 0, "", "", ())
            )
        return answered

    def tls(self, name):
        check = self.inspector.connected((ADDRESS, 443))
        return check is None or check(name and names.from_text(name))

    def lines(self):
        return [" ".join(line.split()) for line in self.report.lines()[1:]]


def cilium(folder, app="ci", mode="enforce"):
    (folder / f"{app}.yaml").write_text(CILIUM.replace("APP", app).replace("MODE", mode))
    return folder / f"{app}.yaml"


def test_a_list_may_have_comments_and_its_errors_have_their_lines(tmp_path):
    path = tmp_path / "list"
    path.write_text("\ufeff# sources\r\n\r\n  a.test:443  # why\r\n*.b.test\r\n")
    assert list(map(Run(allow_files=[path]).ask, ["a.test", "x.b.test", "b.test"])) == [True, True, False]
    path.write_text("a.test\n\nb.test:99999\n")
    with pytest.raises(DocumentError) as raised:
        Run(allow=["c d"], allow_files=[path])
    places = [(problem.file, problem.line) for problem in raised.value.problems]
    assert places == [("--allow 'c d'", 0), (str(path), 3)]


@pytest.mark.parametrize("mode", ["enforce", "audit"])
def test_the_command_is_the_workload_that_the_file_selects_and_never_free(tmp_path, mode):
    run = Run(policies=[cilium(tmp_path, mode=mode)], allow=["more.example"])
    assert list(map(run.ask, ["a.test", "b.test", "more.example", "a.example"])) == [True, True, True, False]
    assert list(map(run.tls, ["a.test", "b.test"])) == [True, False]


def test_policies_of_two_workloads_are_not_added_up(tmp_path):
    with pytest.raises(DocumentError, match=r"web\.yaml.*another workload"):
        Run(policies=[cilium(tmp_path), cilium(tmp_path, "web")])


def test_a_tls_name_needs_port_443_unless_the_address_itself_is_allowed():
    run = Run(allow=["a.test:443", "b.test:22"])
    assert list(map(run.tls, ["a.test", "b.test", None])) == [True, False, False]
    assert all(map(Run(allow=[ADDRESS]).tls, ["b.test", None]))


def test_the_report_leaves_out_the_search_list_and_suggests_no_wildcard():
    run = Run()
    for name in (
        "a.test",
        "a.test",
        "a.test.lan",
        "db.lan",
        "db",
        "1.0.0.10.in-addr.arpa",
        "*.com",
        "\x1b.test",
    ):
        run.ask(name)
    assert run.lines() == [
        "name a.test --allow a.test",
        "name db.lan --allow db.lan",
        "name *.com (no --allow permits this)",
        r"name \027.test (no --allow permits this)",
    ]


def test_the_advice_knows_private_addresses_and_denials(tmp_path):
    run = Run(policies=[cilium(tmp_path)])
    run.ask("a.test")
    for address in ADDRESS, "10.9.0.1":
        run.record.add(addresses.from_text(address), 6, 22, Refusal.POLICY)
    assert run.lines() == [
        f"connection a.test:22/tcp --allow {ADDRESS}:22/tcp (a private address, see --private)",
        f"connection 10.9.0.1:22/tcp (denied by {DENIAL} ({tmp_path}/ci.yaml:11))",
    ]


def test_the_option_for_a_name_with_a_hyphen_in_front_is_one_word():
    run = Run()
    run.ask("-x.test")
    assert run.lines() == ["name -x.test --allow=-x.test"]
    assert Run(allow=["-x.test"]).ask("-x.test")


def test_no_option_is_proposed_for_a_name_if_all_addresses_are_denied(tmp_path):
    path = cilium(tmp_path)
    path.write_text(path.read_text().replace("toCIDR: [10.9.0.0/16]", "toEntities: [world]"))
    run = Run(policies=[path])
    run.ask("a.example")
    assert run.lines() == [f"name a.example (denied by {DENIAL} ({path}:11))"]


def test_a_full_record_says_so_and_changes_no_verdict():
    run = Run(limit=2, allow=["c.test"])
    assert [run.ask(name) and run.tls(name) for name in ("a.test", "b.test", "c.test")] == [
        False,
        False,
        True,
    ]
    assert (len(run.record.lookups), run.report.document()["truncated"]) == (2, True)


@pytest.mark.parametrize("name", ["a.test", "never-asked.test", None])
def test_what_was_learned_passes_the_tls_check(tmp_path, name):
    path, run = tmp_path / "learned.yaml", Run("audit")
    path.touch()
    list(LearnedPolicy(path).write(run.record))
    assert not Run(policies=[path]).ask("a.test")
    assert (run.ask("a.test"), run.tls(name)) == (True, True)
    list(LearnedPolicy(path).write(run.record))
    replay = Run(policies=[path])
    assert (replay.ask("a.test"), replay.tls(name), replay.tls("b.test")) == (True, True, name is None)


def test_passive_ftp_gets_a_note_and_only_its_recorded_ports(tmp_path):
    path, run = tmp_path / "learned.yaml", Run("audit")
    run.ask("a.test")
    for port in 21, 40123:
        run.inspector.connected((ADDRESS, port))
    notes = "\n".join(LearnedPolicy(path).write(run.record))
    assert "as in passive FTP (40123/TCP)" in notes
    assert f'add this entry: {{name: "a.test", cidrs: ["{ADDRESS}"]}}' in notes
    assert "ports: [21/TCP, 40123/TCP]" in path.read_text()


def test_no_wildcard_is_learned(tmp_path):
    path, run = tmp_path / "learned.yaml", Run("audit")
    assert all(run.ask(f"{host}.example.com") and run.tls(f"{host}.example.com") for host in "abc")
    list(LearnedPolicy(path).write(run.record))
    assert list(map(Run(policies=[path]).ask, ["c.example.com", "d.example.com"])) == [True, False]


def test_no_entry_is_learned_that_check_would_refuse(tmp_path):
    path, run = tmp_path / "learned.yaml", Run("audit")
    assert all(map(run.ask, ["notes.txt", "example.com.443", "example.com"]))
    list(LearnedPolicy(path).write(run.record))
    assert not sandbox_policy.load(Options(("true",), policies=(path,)))[0].errors
    assert Run(policies=[path]).ask("example.com")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("deny.json", '{"clients": ["host"], "deny": ["a.test"'),
        ("deny.yaml.txt", "clients: [host]\ndeny: [a.test]"),
    ],
)
def test_a_policy_that_would_be_left_out_of_a_folder_is_an_error(tmp_path, name, text):
    (tmp_path / "allow.yaml").write_text("clients: [host]\nallow: ['*.test']\n")
    assert Run(policies=[tmp_path]).ask("a.test")
    (tmp_path / name).write_text(text)
    with pytest.raises(DocumentError, match=name):
        sandbox_policy.load(Options(("true",), policies=(tmp_path,)))


def test_a_plain_list_as_a_policy_is_pointed_to_the_right_option(tmp_path):
    (tmp_path / "names.txt").write_text("example.com\n")
    with pytest.raises(DocumentError, match="for a plain list of names, use --allow-file"):
        sandbox_policy.load(Options(("true",), policies=(tmp_path / "names.txt",)))


def test_a_private_network_covers_its_addresses_behind_nat64():
    run, private = Run(allow=["a.test:22"]), [addresses.network("10.0.0.0/8")]
    name, address = names.from_text("a.test"), addresses.from_text("64:ff9b::10.0.0.5")
    assert [run.inspector.opens(name, address, 22, networks) for networks in (private, [])] == [True, False]
    run.record.add(address, 6, 80, Refusal.POLICY, (name,))
    report = Report(run.record, run.rules, private=private)
    assert report.document()["refused"][0]["allow"] == "a.test:80/tcp"


def test_an_entry_for_a_ping_gets_a_note():
    entries = ("a.test:ping", "[2001:db8::1]:ping", "b.test:443", "c.test")
    notes = sandbox_policy.load(Options(("true",), allow=entries))[0].errors
    assert [note.file for note in notes] == ["--allow 'a.test:ping'", "--allow '[2001:db8::1]:ping'"]
    assert all("ping does not work" in note.message for note in notes)


@pytest.mark.parametrize("line", ["*.ads.example", "address=/ads.example/"])
def test_a_deny_list_denies_the_same_names_as_in_the_daemon(tmp_path, line):
    (tmp_path / "ads.txt").write_text(f"tracker.example\n{line}\n")
    (tmp_path / "policy.yaml").write_text(
        "apiVersion: dnsproxy/v1\nkind: EgressPolicy\nmetadata: {name: ads}\n"
        "spec: {endpointSelector: {}, allow: ['**.example'], deny: [{file: ads.txt, subdomains: true}]}\n"
    )
    view = Run(policies=[tmp_path / "policy.yaml"]).view
    assert not view.verdict(names.from_text("ads.example")).allowed
    assert view.verdict(names.from_text("other.example")).allowed


@pytest.mark.parametrize(
    ("entries", "options"),
    [
        ("deny: [ads.txt]", ()),
        ("allow: [{file: a.list, except: [ads.txt]}]", ()),
        ("allow: []", ("0.0.0.0",)),
    ],
)
def test_a_denial_that_can_match_nothing_keeps_the_command_from_running(tmp_path, entries, options):
    (tmp_path / "a.list").write_text("a.example\n")
    (tmp_path / "policy.yaml").write_text(f"clients: [host]\n{entries}")
    with pytest.raises(DocumentError, match=r"is the name of a file|write 0\.0\.0\.0/0") as raised:
        sandbox_policy.load(Options(("true",), deny=options, policies=(tmp_path / "policy.yaml",)))
    assert "spec." not in str(raised.value)


def test_an_allowed_entry_that_can_match_nothing_gets_a_note(tmp_path):
    (tmp_path / "policy.yaml").write_text("clients: [host]\nallow: [ads.txt]")
    options = Options(("true",), allow=("::2a",), policies=(tmp_path / "policy.yaml",))
    of_file, of_option = sandbox_policy.load(options)[0].errors
    assert "write {file: ads.txt}" in of_file.message
    assert "write the whole address" in of_option.message
    assert "spec." not in str(of_option)
