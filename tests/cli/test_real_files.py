"""Files and folders as people write them, through `check`, `why` and a reload."""

import asyncio
import base64
import io
import json
import os
import subprocess
import sys
import tarfile

import pytest
import yaml
from helpers.commands.command_line import TREE
from helpers.patience import until

from dnsproxy.cli.client import connect
from dnsproxy.daemon.build import UpstreamSource
from dnsproxy.daemon.reload import Reloader
from dnsproxy.daemon.resolvconf import absence, default_servers
from dnsproxy.dyndns.domain import PasswordPlace
from dnsproxy.dyndns.models import SecretDocument
from dnsproxy.dyndns.passwords import Passwords
from dnsproxy.errors import DocumentError
from dnsproxy.sources import inputs
from dnsproxy.sources.files import load_documents, load_domains, watched
from dnsproxy.util.files import LARGEST, signature

SETTINGS = "listen: ['10.10.0.1:53']\nupstream: {servers: [10.99.0.53]}\nfirewall: {inside: [br0]}\n"
CLIENT = """apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: app, labels: {app: app}}
spec: {addresses: [10.10.0.11]}
"""
HEAD = "metadata: {name: app}\nspec:\n  endpointSelector: {matchLabels: {app: app}}\n"
API = "{toFQDNs: [{matchName: api.example.com}], toPorts: [{ports: [{port: '443'}]}]}"


def native(*entries):
    lines = "".join(f"  - {entry}\n" for entry in entries)
    return f"apiVersion: dnsproxy/v1\nkind: EgressPolicy\n{HEAD}  allow:\n{lines}"


def cilium(*rules, port=53):
    dns = f"{{ports: [{{port: '{port}'}}], rules: {{dns: [{{matchPattern: '*.example.com'}}]}}}}"
    server = f"{{toEndpoints: [{{matchLabels: {{k8s-app: kube-dns}}}}], toPorts: [{dns}]}}"
    lines = "".join(f"  - {rule}\n" for rule in (server, *rules))
    return f"apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\n{HEAD}  egress:\n{lines}"


def other(version, kind, spec="{}"):
    return f"---\napiVersion: {version}\nkind: {kind}\nmetadata: {{name: x}}\nspec: {spec}\n"


POLICY = native("api.example.com:443")
JSON = json.dumps(yaml.safe_load(POLICY), indent="\t")


class Site:
    def __init__(self, root, dnsproxy):
        self.folder, self.file, self._dnsproxy = root / "policies.d", root / "dnsproxy.yaml", dnsproxy
        self.file.write_text(SETTINGS)
        self.write("client.yaml", CLIENT)

    @property
    def settings(self):
        return inputs.settings(self.file)

    def write(self, name, text):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_text(text)

    def run(self, *arguments, code=0):
        ended, out, err = self._dnsproxy(*arguments, "--config", self.file)
        assert ended == code, out + err
        return " ".join((out + err).split())

    def assert_enforced(self, allowed="api.example.com:443"):
        assert "may connect" in self.run("why", allowed, "--files")
        assert "is denied" in self.run("why", "other.example.net", "--files", code=1)


@pytest.fixture
def site(tmp_path, dnsproxy):
    return Site(tmp_path, dnsproxy)


@pytest.mark.parametrize(
    ("text", "note"),
    [
        (cilium(API, "{toCIDR: [198.51.100.53/32], toPorts: [{ports: [{port: '53'}]}]}"), ""),
        (cilium(API, "{toCIDRSet: [{cidr: '2001:db8::53/128'}], toPorts: [{ports: [{port: '53'}]}]}"), ""),
        (cilium(API, port=5353), ""),
        (cilium(API, port=1053), ""),
        (cilium("{toEntities: [world], toPorts: [{ports: [{port: '443'}]}]}"), ""),
        (cilium("{toCIDR: [0.0.0.0/0], toPorts: [{ports: [{port: '443'}]}]}"), ""),
        (cilium(API, "toEntities: [cluster-mesh]"), "known only in a Kubernetes cluster"),
        (cilium(API, "{toCIDR: [192.0.2.0/24], toPorts: [{ports: [{port: '0', protocol: GRE}]}]}"), ""),
        (cilium(API, "{toCIDR: [192.0.2.0/24], toPorts: [{ports: [{protocol: ESP}]}]}"), ""),
        (cilium(API, "toFQDNs: [{matchName: db.shop.svc.cluster.local}]"), "`policy.private`"),
        (POLICY + "  - nas.local\n", "`policy.private`"),
        (cilium(API, "toFQDNs: [{matchPattern: 192.168.1.*}]"), "opens nothing"),
        (cilium("&web " + API.replace("api", "a"), "{<<: *web, toFQDNs: [matchName: api.example.com]}"), ""),
        (native("&web {name: a.test, ports: [443]}", "{name: api.example.com, <<: [*web]}"), ""),
        (POLICY + other("networking.k8s.io/v1", "NetworkPolicy", "{policyTypes: [Ingress]}"), "skipped"),
        (POLICY + other("apps/v1", "Deployment", "{image: '${IMAGE}'}"), "this Deployment is not an egress"),
        (POLICY + other("v1", "Endpoints") + other("example.org/v1", "AccessList"), "skipped"),
        (POLICY.replace("name: app", "name: app, annotations: {a: '${B}'}"), ""),
    ],
    ids=lambda text: text[-50:],
)
def test_accepted(site, text, note):
    site.write("app.yaml", text)
    assert note in site.run("check")
    site.assert_enforced()


def test_the_private_names_of_a_list_share_one_note(site):
    site.write("names.txt", "nas.lan\nwww.example.org\ntv.lan\nprinter.local\n")
    site.write("app.yaml", POLICY + "  - {file: names.txt}\n  - router.local\n")
    said = " ".join(site.run("check").split())
    assert said.count("`policy.private`") == 2
    assert "router.local probably has a private address" in said
    assert "The same goes for 2 more names in this list" in said


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (other("networking.k8s.io/v1", "NetworkPolicy", "{policyTypes: [Egress]}"), "not be enforced"),
        (other("projectcalico.org/v3", "GlobalNetworkPolicy", "{egress: [{}]}"), "not be enforced"),
        (other("cilium.io/v2", "CilliumNetworkPolicy"), "did you mean 'CiliumNetworkPolicy'"),
        (other("dnsproxy/v1", "Endpoints"), "did you mean 'Endpoint'"),
        (cilium("toFQDNs: [{matchName: 'login.${SITE}'}]"), "variable was not replaced"),
        (cilium("toCIDR: [${NET}]"), "variable was not replaced"),
        (POLICY.replace("{app: app}", "{app: $(APP)}"), "variable was not replaced"),
        (f"```yaml\n{POLICY}```\n", "Markdown fence"),
        (POLICY.replace(": ", ":\xa0", 1), "line 1 has a no-break space"),
        (native("{{ .Values.host }}"), "was not rendered"),
        ("{{- if .Values.enabled }}\n" + POLICY + "{{- end }}\n", "was not rendered"),
        ("{{ if .Values.enabled }}\n" + POLICY, "was not rendered"),
        (native("*.a.test:443  # web"), 'in quotes: - "*.a.test:443"'),
        (cilium("toFQDNs: [{matchPattern: **.b.test}]"), '- toFQDNs: [{matchPattern: "**.b.test"}]'),
    ],
    ids=lambda text: text[-50:],
)
def test_refused(site, text, message):
    site.write("app.yaml", text)
    assert message in site.run("check", code=3)


@pytest.mark.parametrize("setting", ["upstream: {servers: ['${DNS}']}", "cache:\n  answers: ${COUNT}"])
def test_a_variable_in_the_settings(site, setting):
    site.file.write_text(setting)
    assert "variable was not replaced" in site.run("check", code=3)


def test_why_takes_an_international_name(site):
    site.write("app.yaml", native("straße.example"))
    site.assert_enforced("https://straße.example/")
    site.run("why", "strasse.example", "--files", code=1)


@pytest.mark.parametrize("text", [native("'*.r.test:443'"), cilium("toFQDNs: [matchPattern: '*.r.test']")])
def test_why_names_the_rule_with_one_star(site, text):
    site.write("app.yaml", text)
    for name in "a.b.r.test", "a.b.c.r.test":
        assert "**.r.test would match" in site.run("why", name, "--files", code=1)
    assert "**" not in site.run("why", "r.test", "--files", code=1)


def test_equal_notes_are_printed_once(site):
    site.write("app.yaml", cilium("&a {toEntities: [cluster]}", "*a", "*a"))
    assert site.run("check").count("known only in a Kubernetes cluster") == 1


@pytest.mark.parametrize(("name", "text"), [("a.json", JSON), ("a.YAML", POLICY), ("a.Yml", POLICY)])
def test_other_suffixes_are_read_and_watched(site, name, text):
    site.write(name, text)
    site.assert_enforced()
    before = signature([site.folder])
    site.write(name, text + "\n")
    assert signature([site.folder]) != before


@pytest.mark.parametrize(
    ("name", "text", "note"),
    [
        ("package.json", "{}", "contains no policy"),
        ("schema.json", '{"type": "object", "properties": {"endpointSelector": {}}}', "contains no policy"),
        ("patch.json", '[{"op": "remove", "path": "/spec/endpointSelector"}]', "contains no policy"),
        ("app.yaml~", POLICY, "does not end in .yaml"),
        ("app.yaml.dpkg-old", POLICY, "does not end in .yaml"),
        ("app.yaml.disabled", POLICY, "does not end in .yaml"),
        ("README.md", POLICY, "does not end in .yaml"),
        ("apply.sh", f"kubectl apply -f - <<END\n{POLICY}END\n", "does not end in .yaml"),
        ("kustomization.yaml", "resources: [app.yaml]", "a kustomize file"),
        ("kustomization.yml", "patches:\n- target:\n    kind: CiliumNetworkPolicy", "a kustomize file"),
    ],
    ids=lambda text: text[:20],
)
def test_a_file_that_is_left_out_is_named(site, name, text, note):
    site.write("app.yaml", POLICY)
    site.write(name, text)
    assert note in site.run("check").partition(f"/{name}:")[2]
    site.assert_enforced()


@pytest.mark.parametrize(
    ("name", "text", "error"),
    [
        ("a.json", JSON.replace("api.example.com", "*"), "duplicates a name"),
        ("a.YAML", CLIENT.replace("name: app", "name: old"), "duplicates a name or an address"),
        ("a.json", JSON[:-9], "invalid JSON"),
        ("a.json", JSON[:9], "invalid JSON"),
        ("a.json", '[{"endpointSelector": {}, "egress": []}]', "kind"),
        ("a.json", "// exported\n" + JSON, "begins with a // or /* comment"),
        ("empty.YAML", "", "is empty"),
        ("a.yaml.txt", POLICY, "does not end in .yaml"),
        ("policy", POLICY, "does not end in .yaml"),
        ("a.json", '{"apiVersion": "cilium.io/v2", "kind": "Cil', "1:40: invalid JSON: unterminated string"),
    ],
    ids=lambda text: text[:20],
)
def test_a_policy_that_is_cannot_be_read_is_an_error(site, name, text, error):
    site.write("app.yaml", POLICY)
    before = signature([site.folder])
    site.write(name, text)
    assert signature([site.folder]) != before
    assert error in site.run("check", code=3).partition(f"/{name}:")[2]
    assert error in site.run("check", site.folder, code=3)
    with pytest.raises(DocumentError) as raised:
        load_documents(site.settings)
    assert [problem.file for problem in raised.value.problems] == [str(site.folder / name)]


def test_the_folder_of_the_dashboard_may_be_a_subdirectory(site):
    site.write("saved/saved_default_app.yaml", POLICY)
    site.file.write_text(SETTINGS + "policy: {saved: policies.d/saved}")
    site.assert_enforced()


@pytest.mark.parametrize(("line", "code"), [('{"name": "example.com"}', 0), (JSON, 3)], ids=["log", "policy"])
def test_a_json_file_that_is_too_large_fails_check_only_if_it_begins_like_a_policy(site, line, code):
    site.write("large.json", f"{line}\n" * (LARGEST // len(line)))
    assert "is larger than" in site.run("check", code=code)


def annotated(annotation):
    return JSON.replace('"name"', f'"annotations": {{{annotation}}}, "name"')


@pytest.mark.parametrize("name", ["app.json", "app.yaml"])
@pytest.mark.parametrize(
    "text",
    [
        annotated(r'"a": "\ud83d\ude00"'),
        annotated(r'"a": "\ud83d"'),
        annotated('"a": "\x7f\x92\uffff"'),
        annotated(f'"{"a" * 2000}": "b"'),
        annotated('"a"\n: "b"'),
        annotated('"a": "b",'),
        "\t" + JSON.replace("/", r"\/") + "\n\t\n",
        '{"apiVersion": "v1", "kind": "Service"}\n' + JSON,
    ],
    ids=["pair", "half a pair", "controls", "long key", "late colon", "final comma", "tabs", "two values"],
)
def test_json_as_programs_write_it(site, name, text):
    site.write(name, text)
    assert site.run("check").endswith("1 policy: ok")
    site.assert_enforced()


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (POLICY + "  - 192.168.1.*\n", "write 192.168.1.0/24"),
        (POLICY + "  - 10.0.0.4-9:443\n", "invalid address"),
        (POLICY + "  - {name: 192.168.1.300}\n", "invalid address"),
        (POLICY + "  resolve: [10.*]\n", "invalid address"),
        (POLICY.replace("name: app", "name: app, labels: {build: '${BUILD}'}"), "was not replaced"),
        (cilium(API, "icmps: [{fields: [{type: Ping}]}]"), "invalid ICMP type"),
    ],
    ids=lambda text: text[-25:],
)
def test_an_error_that_fails_check_is_one_for_the_daemon(site, text, error):
    site.write("app.yaml", text)
    assert error in site.run("check", code=3)
    with pytest.raises(DocumentError, match=error):
        load_documents(site.settings)


def test_routes_beside_a_server_that_a_policy_names_get_a_note(site):
    site.write("app.yaml", cilium("{toCIDR: [198.51.100.53/32], toPorts: [{ports: [{port: '53'}]}]}"))
    assert "upstream.routes" not in site.run("check")
    site.file.write_text(SETTINGS.replace("53]}", "53], routes: {corp.test: [10.99.0.54]}}"))
    assert "upstream.routes: the routes do not apply to queries for 198.51.100.53" in site.run("check")


@pytest.mark.parametrize(("name", "text"), [("apps/app.yaml", POLICY), ("apps/a/b/app.json", JSON)])
def test_a_subfolder_is_named_or_read(site, name, text):
    before = signature([site.folder])
    site.write(name, text)
    assert signature([site.folder]) != before
    site.write("apps/values.yaml", "replicas: 1")
    (site.folder / "apps/loop").symlink_to("..")
    assert "apps: not read: this subdirectory has 1 file" in site.run("check", code=3)
    with pytest.raises(DocumentError, match=r"policy\.recursive"):
        load_documents(site.settings)
    assert site.run("check", site.folder).endswith("1 policy: ok")
    site.file.write_text(SETTINGS + "policy: {recursive: true}")
    site.assert_enforced()


def test_a_tree_may_have_overlays_but_no_errors(site):
    for overlay in "dev", "prod":
        site.write(f"{overlay}/app.yaml", POLICY)
    assert "duplicates a name" in site.run("check", site.folder)
    site.write("prod/app.yaml", native("a..b"))
    assert "empty label" in site.run("check", site.folder, code=3)


def test_a_mounted_configmap_counts_once(site):
    site.write("..2026_01_01/apps/app.yaml", POLICY)
    (site.folder / "..data").symlink_to("..2026_01_01")
    (site.folder / "apps").symlink_to("..data/apps")
    site.file.write_text(SETTINGS + "policy: {recursive: true}")
    site.assert_enforced()
    assert site.run("check", site.folder) == "2 documents, 2 endpoints, 1 policy: ok"


async def test_a_file_that_is_removed_right_after_its_reload_does_not_stay_in_force(site):
    applied = []
    loaded, upstream = load_documents(site.settings), UpstreamSource(frozenset())
    reloader = Reloader(site.settings, site.file, loaded, upstream, lambda _, new: applied.append(new), id)
    async with asyncio.TaskGroup() as group:
        following = group.create_task(reloader.follow("policies", signature(watched(site.settings))))
        running = group.create_task(reloader.run())
        site.write("app.yaml", POLICY)
        # The watcher must exist before the reload reads the files, and tasks start in order.
        # A direct call could get ahead of it, because `to_thread` does not always yield.
        assert await group.create_task(reloader.now()) == []
        (site.folder / "app.yaml").unlink()
        await until(lambda: not any(map(applied[-1].policy.restricts, loaded.endpoints.endpoints)))
        following.cancel()
        running.cancel()
    assert any(map(applied[0].policy.restricts, loaded.endpoints.endpoints))


async def test_a_reload_keeps_a_json_policy_that_got_an_error(site):
    site.write("app.json", JSON)
    applied = []
    loaded, upstream = load_documents(site.settings), UpstreamSource(frozenset())
    reloader = Reloader(site.settings, site.file, loaded, upstream, lambda *new: applied.append(new), id)
    for text in JSON[:-9], JSON[:9], "":
        site.write("app.json", text)
        (error,) = await reloader.now()
        assert "app.json" in error
    assert not applied


@pytest.mark.parametrize(
    ("text", "code"), [(POLICY + other("v1", "Service"), 0), (other("v1", "Pod"), 3), ("", 3)]
)
def test_standard_input(site, monkeypatch, text, code):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
    assert ("contains no policy" if code else "1 policy: ok") in site.run("check", "-", code=code)


def test_a_folder_without_documents_is_no_success(site):
    site.write("empty/README", "")
    assert "contains no policy" in site.run("check", site.folder / "empty", code=3)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
async def test_files_as_windows_saves_them(site, encoding):
    site.write("app.yaml", POLICY)
    site.write("domain.yaml", (TREE / "config/dyndns/domain.yaml").read_text())
    (domain,) = load_domains(site.settings).domains
    for path in site.file, *site.folder.iterdir():
        path.write_bytes(("\n" + path.read_text()).replace("\n", "  \r\n\r\n").encode(encoding))
    site.assert_enforced()
    assert load_domains(site.settings).domains == (domain,)
    (site.folder / "password").write_bytes("\r\nexample-wörd\r\n \r\n".encode(encoding))
    password = await Passwords().read(PasswordPlace("file", str(site.folder / "password")))
    assert password.reveal() == "example-wörd".encode()


OTHER_ENCODINGS = pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
SHORT_POLICY = {"clients": ["192.0.2.8"], "allow": ["a.test"]}
ICONV = "iconv -f UTF-16 -t UTF-8"


@OTHER_ENCODINGS
@pytest.mark.parametrize("name", ["app.yaml", "app.json", "app.YML", "names.txt", "../dnsproxy.yaml"])
def test_another_encoding_is_an_error_with_its_cure(site, name, encoding):
    site.write("first.yaml", "clients: [192.0.2.7]\ndeny: [{file: names.txt}]\nallow: ['*']\n")
    site.write("names.txt", "ads.test\n")
    site.run("check", "--config", site.file)
    path = site.file if name.startswith("..") else site.folder / name
    path.write_text(path.read_text() if path.exists() else json.dumps(SHORT_POLICY), encoding)
    output = site.run("check", "--config", site.file, code=3)
    assert f"{path.name}: is not UTF-8 text" in output
    assert ICONV in output


@OTHER_ENCODINGS
@pytest.mark.parametrize("name", ["second.yaml.txt", "second.txt"])
def test_another_encoding_does_not_hide_a_policy_with_a_wrong_name(site, name, encoding):
    site.write("app.yaml", POLICY)
    (site.folder / name).write_text(yaml.safe_dump(SHORT_POLICY), encoding)
    assert f"{name}: not read" in site.run("check", "--config", site.file, code=3)


@pytest.mark.parametrize(
    "content",
    [
        yaml.safe_dump(SHORT_POLICY | {"allow": [f"n{n}.test" for n in range(5000)]}).encode("utf-16"),
        bytes(200),
    ],
    ids=["its clients come late", "zeros after a power cut"],
)
def test_an_unreadable_policy_in_a_subfolder_is_not_taken_for_another_programs_file(site, content):
    site.file.write_text(SETTINGS + "policy: {recursive: true}")
    site.write("apps/first.yaml", POLICY)
    (site.folder / "apps/second.yaml").write_bytes(content)
    assert "second.yaml: is not UTF-8 text" in site.run("check", code=3)
    with pytest.raises(DocumentError, match=ICONV):
        load_documents(site.settings)


def test_a_list_in_utf_16_that_begins_without_ascii_is_an_error_with_its_cure(site):
    site.write("first.yaml", "clients: [192.0.2.7]\ndeny: [{file: names.txt}]\nallow: ['*']\n")
    (site.folder / "names.txt").write_text("中华人民共和国教育部.中国\nads.test\n", "utf-16")
    assert ICONV in site.run("check", code=3)


@OTHER_ENCODINGS
def test_settings_in_another_encoding_do_not_lead_a_command_to_the_default_socket(site, encoding):
    site.file.write_text("admin: {socket: other.sock}\n", encoding)
    with pytest.raises(DocumentError, match=ICONV):
        connect(None, site.file)


@pytest.mark.parametrize("command", [["check"], ["status"], ["reload"], ["why", "a.test"]])
def test_each_command_has_the_same_cure_for_settings_in_latin_1(site, command):
    site.file.write_text("# Büro\nadmin: {socket: other.sock}\n", "latin-1")
    assert "dnsproxy.yaml: byte 4 is not valid UTF-8; save the file as UTF-8" in site.run(*command, code=3)


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("name", ["second.txt", "second", "more/second.txt"])
def test_a_comment_in_another_encoding_does_not_hide_a_policy_with_a_wrong_name(site, name, encoding):
    site.write("app.yaml", POLICY)
    site.write(name, "")
    (site.folder / name).write_text("clients: [192.0.2.8]\n# “Büro”\nallow: [a.test]\n", encoding)
    assert f"{name.partition('/')[0]}: not read" in site.run("check", code=3)


def test_files_with_byte_order_marks_can_be_joined(site):
    site.write("app.yaml", f"\ufeff{CLIENT}\ufeff---\n{POLICY}\ufeff  deny: [{{file: names.txt}}]\n")
    site.write("client.yaml", "# moved\n")
    site.write("names.txt", "\ufeffads.test\r\n\ufeffmore.test\r\n")
    site.run("check")
    site.assert_enforced()
    assert "names.txt:2" in site.run("why", "more.test", "--files", code=1)


@OTHER_ENCODINGS
def test_a_resolv_conf_in_another_encoding_is_an_error_with_its_cure(site, encoding):
    site.write("app.yaml", POLICY)
    site.file.write_text("upstream: {resolv_conf: resolv.conf}\n")
    file = site.file.with_name("resolv.conf")
    file.write_text("nameserver 192.0.2.1\n", encoding)
    for message in site.run("check", code=3), absence(file):
        assert "resolv.conf is not UTF-8 text" in message
        assert ICONV in message


def test_an_archive_of_the_policies_is_no_policy_in_another_encoding(site):
    site.write("app.yaml", POLICY)
    with tarfile.open(site.folder / "backup.tar", "w", format=tarfile.GNU_FORMAT) as archive:
        archive.add(site.folder / "app.yaml", "app.yaml")
    site.run("check")


def test_zeros_that_a_power_cut_has_left_in_resolv_conf_hide_no_server(site):
    site.file.write_text("upstream: {resolv_conf: resolv.conf}\n")
    site.file.with_name("resolv.conf").write_bytes(bytes(30) + b"\nnameserver 192.0.2.1\n")
    assert [server.address for server in default_servers(site.settings, ()).servers] == ["192.0.2.1"]


@pytest.mark.parametrize(
    "octets",
    [
        *("sesame\r\n".encode(encoding) for encoding in ("utf-16", "utf-16-le", "utf-16-be", "utf-32")),
        "秘密".encode("utf-16"),  # It has no zero, but a byte order mark.
        "gehäim\n".encode("latin-1"),
    ],
)
async def test_a_password_in_another_encoding_is_not_sent(tmp_path, octets):
    (tmp_path / "password").write_bytes(octets)
    passwords = Passwords({"CREDENTIALS_DIRECTORY": str(tmp_path), "password": os.fsdecode(octets)})
    places = ("file", str(tmp_path / "password")), ("credential", "password"), ("env", "password")
    reasons = [(await passwords.read(PasswordPlace(*place))).reason for place in places]
    data = {"password": base64.b64encode(octets).decode()}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "strato"}, "data": data}
    for reason in *reasons, SecretDocument.model_validate(secret).problem:
        assert "is not UTF-8 text: save it as UTF-8" in reason
        assert ICONV in reason
        assert "geh" not in reason


@pytest.mark.parametrize(
    ("text", "server"),
    [
        (b"# caf\xe9\nnameserver 192.0.2.1\n", "192.0.2.1:53"),
        (b"search b\xfcro\r\nnameserver 192.0.2.2 ; \x96\r\n", "192.0.2.2:53"),
        (b"nameserver fe80::1%eth0\n", "[fe80::1%eth0]:53"),
        (b"nameserver fe80::53%2\n", "[fe80::53%2]:53"),
    ],
)
def test_resolv_conf(site, text, server):
    site.file.with_name("resolv.conf").write_bytes(text)
    site.file.write_text("upstream: {resolv_conf: resolv.conf}")
    assert list(map(str, default_servers(site.settings, ()).servers)) == [server]


def check_in_500_mb(site):
    command = ["prlimit", "--as=500000000", sys.executable, "-m", "dnsproxy", "check", site.folder]
    return subprocess.run(command, cwd=TREE, capture_output=True, text=True, timeout=100, check=False)


@pytest.mark.exhaustive
@pytest.mark.parametrize("width", [600, 200])  # one file of the second size is within the limit
def test_aliases_count_over_all_files(site, width):
    text = cilium(f"&r {{toFQDNs: [&n {{matchName: a.test}}{', *n' * width}]}}", *["*r"] * width)
    for number in range(10):
        site.write(f"{number}.yaml", text.replace("name: app", f"name: p{number}"))
    done = check_in_500_mb(site)
    assert done.returncode == 3
    assert done.stderr.count("250,000 list entries") == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(("rules", "code", "message"), [(100_000, 0, ": ok"), (600_000, 3, "too large")])
def test_a_long_list(site, rules, code, message):
    site.write("app.yaml", native(*(f"name{number}.example.com" for number in range(rules))))
    done = check_in_500_mb(site)
    assert done.returncode == code
    assert message in done.stdout + done.stderr


@pytest.mark.deep
def test_many_small_mappings(site):
    site.write("app.yaml", f"ports: [{'{a: {b: {}}},' * 1_000_000}]")
    assert check_in_500_mb(site).returncode == 3
