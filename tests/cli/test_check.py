"""`dnsproxy check`."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from helpers.commands.command_line import DEMO, SAMPLE, TREE
from helpers.users import as_another_user

from dnsproxy.config import StateSection
from dnsproxy.config import read as read_settings
from dnsproxy.install.doctor.settings import checked_settings


@pytest.fixture
def folder(folder):
    """The usual files without the user's set, which would bring a note on the names that miss it."""
    file = folder / "policies.d/ci.yaml"
    file.write_text(file.read_text().replace(', "4#inet#fw4#py"', ""))
    return folder


@pytest.mark.parametrize(
    ("config", "summary"),
    [
        (DEMO, "1 document, 1 endpoint, 1 policy: ok\n"),
        (SAMPLE, "4 documents, 3 endpoints, 2 policies: ok\n"),
    ],
)
def test_the_samples_check(dnsproxy, config, summary):
    code, out, err = dnsproxy("check", "--config", config)
    assert (code, out.splitlines(keepends=True)[-1], err) == (0, summary, "")


def test_documents_alone_check_without_settings(dnsproxy):
    code, out, _ = dnsproxy("check", TREE / "config" / "policies.d", TREE / "config" / "demo.d" / "host.yaml")
    assert (code, out) == (0, "5 documents, 3 endpoints, 3 policies: ok\n")


@pytest.mark.parametrize(
    "allow",
    [
        '[{matchName: updates.example.com}, {matchPattern: "*.mirror.example.com"}]',
        '[{name: video.example.com, set: "ip#mangle#routed"}]',
    ],
    ids=["the keys of Cilium", "a set whose table has one family"],
)
def test_other_spellings_of_an_entry_are_accepted(dnsproxy, tmp_path, allow):
    spec = f'{{endpointSelector: {{matchLabels: {{"reserved:host": ""}}}}, allow: {allow}}}'
    file = tmp_path / "policy.yaml"
    file.write_text(
        f"{{apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {{name: host}}, spec: {spec}}}"
    )
    code, out, err = dnsproxy("check", file)
    assert (code, out.splitlines()[-1], err) == (0, "1 document, 1 endpoint, 1 policy: ok", "")


def test_the_settings_come_from_the_environment_too(dnsproxy, folder, monkeypatch):
    monkeypatch.setenv("DNSPROXY_CONFIG", str(folder / "dnsproxy.yaml"))
    assert dnsproxy("check") == (0, "2 documents, 2 endpoints, 1 policy: ok\n", "")


def test_a_fault_in_the_settings_names_its_place(dnsproxy, folder, write):
    write(folder, "dnsproxy.yaml", "upstream:\n  server: [192.0.2.53]\n")
    code, out, err = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
    place = f"{folder}/dnsproxy.yaml:2:3"
    assert (code, out) == (3, "")
    assert err == f"{place}: upstream.server: unknown key 'server': did you mean 'servers'?\n"


def test_faults_of_all_files_and_servers_come_together_and_in_order(dnsproxy, folder, write):
    write(folder, "dnsproxy.yaml", "listen: ['127.0.0.1:53']\nupstream: {servers: [127.0.0.1]}\n")
    write(folder, "policies.d/a.yaml", "kind: [\n")
    write(folder, "policies.d/b.yaml", "apiVersion: dnsproxy/v1\nkind: Egress\nmetadata: {name: x}\n")
    code, _, err = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
    assert code == 3
    found = [line.removeprefix(f"{folder}/") for line in err.splitlines()]
    assert [line.partition(":")[0] for line in found] == [
        "dnsproxy.yaml",
        "policies.d/a.yaml",
        "policies.d/b.yaml",
    ]
    assert found[0].startswith("dnsproxy.yaml:2:22: upstream.servers[0]: 127.0.0.1:53 is this proxy itself")
    assert found[2].startswith("policies.d/b.yaml:2:7: kind: unknown kind 'Egress'")


def test_a_label_that_is_too_long_is_refused_wherever_a_name_stands(dnsproxy, folder, write):
    long = "a" * 64
    write(
        folder,
        "policies.d/names.yaml",
        f"""
        apiVersion: dnsproxy/v1
        kind: EgressPolicy
        metadata: {{name: long}}
        spec:
          endpointSelector: {{}}
          allow:
            - {long}.example.com
            - "{long}*.example.com:443"
          resolve:
            - name: {long}.example.com
        ---
        apiVersion: cilium.io/v2
        kind: CiliumNetworkPolicy
        metadata: {{name: long}}
        spec:
          endpointSelector: {{}}
          egress:
            - toFQDNs:
                - matchName: {long}.example.com
                - matchPattern: "*.{long}"
        ---
        apiVersion: dyndns.contrib.strato.com/v1alpha1
        kind: Domain
        metadata: {{name: long}}
        spec:
          fqdn: {long}.example.com
          password: {{name: secret}}
        """,
    )
    code, _, err = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
    places = [
        line.removeprefix(f"{folder}/policies.d/names.yaml:").split(": ")[:2] for line in err.splitlines()
    ]
    assert code == 3
    assert places == [
        ["7:7", "spec.allow[0]"],
        ["8:7", "spec.allow[1]"],
        ["10:13", "spec.resolve[0].name"],
        ["19:22", "spec.egress[0].toFQDNs[0].matchName"],
        ["20:25", "spec.egress[0].toFQDNs[1].matchPattern"],
        ["26:9", "spec.fqdn"],
    ]
    assert all("63" in line.removeprefix(str(folder)) for line in err.splitlines())

    write(folder, "dnsproxy.yaml", f"upstream:\n  routes:\n    {long}.example.com: [192.0.2.1]\n")
    code, _, err = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
    assert (code, "dnsproxy.yaml:3:5: upstream.routes" in err, "at most 63" in err) == (3, True, True)


def test_notes_come_before_the_summary_and_are_no_faults(dnsproxy, folder, write):
    write(
        folder,
        "policies.d/cilium.yaml",
        """
        apiVersion: cilium.io/v2
        kind: CiliumNetworkPolicy
        metadata: {name: web, namespace: build}
        spec:
          endpointSelector: {matchLabels: {app: ci}}
          ingress: [{}]
        """,
    )
    code, out, err = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
    *notes, summary = out.splitlines()
    assert (code, err, summary) == (0, "", "3 documents, 2 endpoints, 2 policies: ok")
    assert any(
        re.match(rf"{folder}/policies.d/cilium.yaml:6:\d+: note: spec.ingress: not enforced here", note)
        for note in notes
    )


EVERYBODY = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: everybody}
spec: {addresses: [0.0.0.0/0, "::/0"]}
"""


def test_a_firewall_that_forgets_machines_gets_a_note(dnsproxy, folder, write):
    def notes():
        code, out, err = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
        assert (code, err) == (0, "")
        return [line.removeprefix(f"{folder}/") for line in out.splitlines()[:-1]]

    settings = "upstream: {servers: [192.0.2.53]}\nlisten: ['0.0.0.0:53']\n"
    write(folder, "dnsproxy.yaml", settings)
    assert notes() == []
    write(folder, "dnsproxy.yaml", settings + "firewall: {inside: [br0]}\n")
    (found,) = notes()
    assert found.startswith("dnsproxy.yaml:3:20: note: firewall.inside: clients without an Endpoint")
    write(folder, "policies.d/everybody.yaml", EVERYBODY)
    (found,) = notes()
    assert found.startswith("policies.d/ci.yaml:4:19: note: spec.addresses: with another address")
    assert "default/everybody" in found
    former = (folder / "policies.d/ci.yaml").read_text()
    known = former.replace("spec: {addr", "spec: {macs: ['02:00:00:00:00:01'], addr")
    write(folder, "policies.d/ci.yaml", known)
    assert notes() == []


def test_a_missing_file_says_what_to_do(dnsproxy, tmp_path):
    code, _, err = dnsproxy("check", "--config", tmp_path / "none.yaml")
    assert code == 3
    assert err.startswith(f"{tmp_path}/none.yaml: cannot be read: No such file or directory; create it")


def test_a_missing_policy_folder_says_what_to_do(dnsproxy, tmp_path, write):
    write(tmp_path, "dnsproxy.yaml", "policy: {directory: nowhere}\nupstream: {servers: [192.0.2.1]}\n")
    code, _, err = dnsproxy("check", "--config", tmp_path / "dnsproxy.yaml")
    assert code == 3
    assert err.startswith(f"{tmp_path}/nowhere: cannot be read: No such file or directory; create it")


def test_an_empty_policy_folder_is_a_fault_as_for_run(dnsproxy, folder):
    (folder / "policies.d" / "ci.yaml").unlink()
    for command in (["check"], ["why", "www.example.com", "--files"]):
        code, out, err = dnsproxy(*command, "--config", folder / "dnsproxy.yaml")
        assert (code, out) == (3, "")
        assert err.startswith(f"{folder}/policies.d: contains no *.yaml file: ")
        assert "a policy with `allow: []`" in err


def test_an_unusable_zone_and_a_missing_resolv_conf_are_faults(dnsproxy, folder, write):
    write(folder, "dnsproxy.yaml", "upstream: {zone: demo.zone}\n")
    write(folder, "demo.zone", "nothing of the kind\n")
    code, _, err = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
    assert code == 3
    assert err.startswith(f"{folder}/demo.zone: ")
    write(folder, "dnsproxy.yaml", "upstream: {resolv_conf: resolv.conf}\n")
    code, _, err = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
    assert code == 3
    assert err.startswith(f"{folder}/resolv.conf: cannot be read")


def test_what_is_left_out_of_a_resolv_conf_is_a_note(dnsproxy, folder, write):
    write(folder, "dnsproxy.yaml", "listen: ['0.0.0.0:53']\nupstream: {resolv_conf: resolv.conf}\n")
    write(folder, "resolv.conf", "nameserver 127.0.0.1\nnameserver 192.0.2.53\n")
    code, out, _ = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
    assert code == 0
    assert f"{folder}/resolv.conf:1:1: note: ignored: 127.0.0.1:53 is this proxy itself" in out.splitlines()


def test_a_resolv_conf_that_names_only_ourselves_is_a_fault(dnsproxy, folder, write):
    write(folder, "dnsproxy.yaml", "listen: ['127.0.0.1:53']\nupstream: {resolv_conf: resolv.conf}\n")
    write(folder, "resolv.conf", "nameserver 127.0.0.1\n")
    code, out, err = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
    assert (code, out) == (3, "")
    assert f"upstream.resolv_conf: {folder}/resolv.conf lists no DNS server other than this proxy; set" in err


def test_a_query_log_that_could_not_be_written_is_a_fault(dnsproxy, folder, write):
    write(folder, "dnsproxy.yaml", "upstream: {servers: [192.0.2.53]}\nevents: {file: none/log.jsonl}\n")
    code, _, err = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
    assert code == 3
    assert err.startswith(f"{folder}/none/log.jsonl: cannot be written: No such file or directory; make")


@pytest.mark.parametrize("file", ["log.jsonl", "-"])
def test_a_query_log_that_could_be_written_is_none_and_is_not_made(dnsproxy, folder, file, write):
    write(folder, "dnsproxy.yaml", f"upstream: {{servers: [192.0.2.53]}}\nevents: {{file: {file!r}}}\n")
    assert dnsproxy("check", "--config", folder / "dnsproxy.yaml")[0] == 0
    assert not (folder / file).exists()


@pytest.mark.parametrize(
    ("settings", "fault"),
    [
        ("state: {directory: token/state}", "dnsproxy.yaml:2:20: state.directory: "),
        (
            "state: {directory: null}\nadmin: {listen: '127.0.0.1:9', token_file: token}",
            "token: invalid token",
        ),
    ],
)
def test_what_the_daemon_keeps_or_reads_besides_is_looked_at(dnsproxy, folder, write, settings, fault):
    write(folder, "token", "short")
    (folder / "token").chmod(0o600)
    write(folder, "dnsproxy.yaml", f"upstream: {{servers: [192.0.2.1]}}\n{settings}\n")
    code, _, err = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
    assert code == 3
    assert fault in err


def test_the_items_of_a_list_are_counted_and_judged_like_documents(dnsproxy, folder, write):
    policy = (
        "{apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {name: %s}, "
        "spec: {endpointSelector: {}, allow: []}}"
    )
    items = "".join(f"- {policy % name}\n" for name in ("a", "b"))
    write(folder, "policies.d/list.yaml", f"apiVersion: v1\nkind: List\nitems:\n{items}")
    settings = "listen: ['0.0.0.0:53']\nupstream: {servers: [192.0.2.53]}\nfirewall: {inside: [br0]}\n"
    write(folder, "dnsproxy.yaml", settings)
    code, out, err = dnsproxy("check", "--config", folder / "dnsproxy.yaml")
    assert (code, err, out.splitlines()[-1]) == (0, "", "3 documents, 2 endpoints, 3 policies: ok")


def test_an_ordinary_user_can_check_the_settings_of_the_daemon(dnsproxy, write):
    """The folders of the daemon are closed to others, as systemd makes them."""
    with TemporaryDirectory(dir="/tmp") as name:
        folder, own = Path(name), Path(name) / "own"
        folder.chmod(0o755)
        own.mkdir(0o700)
        write(own, "token", "t" * 64)
        (own / "token").chmod(0o600)
        (folder / "policies.d").mkdir()
        for sample in (TREE / "config" / "policies.d").glob("*.yaml"):  # without the modes of the checkout
            shutil.copyfile(sample, folder / "policies.d" / sample.name)
        write(
            folder,
            "dnsproxy.yaml",
            """
            upstream: {servers: [192.0.2.53]}
            state: {directory: own/state}
            events: {file: own/events.jsonl}
            admin: {listen: '127.0.0.1:9', token_file: own/token}
            """,
        )
        assert dnsproxy("check", "--config", folder / "dnsproxy.yaml")[0] == 0
        code, out, err = as_another_user(lambda: dnsproxy("check", "--config", folder / "dnsproxy.yaml"))
    assert (code, err) == (0, "")
    assert [line.split(": ")[2] for line in out.splitlines() if "another user" in line] == [
        "state.directory",
        "events.file",
        "admin.token_file",
    ]


def test_a_missing_state_folder_is_not_said_to_belong_to_anybody(public_path, monkeypatch):
    state = public_path / "state"
    settings = read_settings(
        f"upstream: {{servers: [192.0.2.53]}}\nstate: {{directory: {state}}}", "settings"
    )

    def messages():
        faults, notes = checked_settings(settings)
        assert not faults
        return " ".join(map(str, notes))

    assert messages() == ""
    assert f"{state} does not exist, and user 65534 cannot create it" in as_another_user(messages)
    monkeypatch.setattr(StateSection.model_fields["directory"], "default", state)
    assert as_another_user(messages) == ""
    state.mkdir(0o700)
    assert f"{state} belongs to another user" in as_another_user(messages)


def test_a_policy_that_resolves_everything_has_a_note_unless_the_settings_are_strict(dnsproxy, folder, write):
    write(
        folder,
        "policies.d/all.yaml",
        "{apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {name: all}, "
        'spec: {endpointSelector: {}, resolve: ["*"]}}',
    )
    settings = folder / "dnsproxy.yaml"
    code, out, _ = dnsproxy("check", "--config", settings)
    assert (code, "data can leave in DNS queries" in " ".join(out.split())) == (0, True)
    settings.write_text(settings.read_text() + "dns: {strict: true}\n")
    code, out, _ = dnsproxy("check", "--config", settings)
    assert (code, "DNS queries" in " ".join(out.split())) == (0, False)


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("allow: [example.com]", "1:1: allow: this belongs in a policy"),
        ("policy: {allow: [example.com]}", "1:10: policy.allow: this belongs in a policy"),
        ("apiVersion: dnsproxy/v1\nkind: EgressPolicy", "1:1: apiVersion: this belongs in a policy"),
        ("listen: 53", 'found a number; for example, listen: ["127.0.0.1:53"]'),
    ],
)
def test_a_common_mistake_in_the_settings_says_what_to_do(dnsproxy, tmp_path, write, text, advice):
    write(tmp_path, "dnsproxy.yaml", text)
    code, _, err = dnsproxy("check", "--config", tmp_path / "dnsproxy.yaml")
    assert code == 3
    assert advice in err


def test_a_machine_without_settings_is_pointed_to_init(dnsproxy, tmp_path, monkeypatch):
    monkeypatch.setattr("dnsproxy.sources.inputs.DEFAULT_CONFIG", tmp_path / "dnsproxy.yaml")
    code, _, err = dnsproxy("check", "--config", tmp_path / "dnsproxy.yaml")
    assert code == 3
    assert "does not exist: create it with `dnsproxy init`" in err


def test_json_has_the_counts_or_the_errors(dnsproxy, folder, write):
    code, out, _ = dnsproxy("check", "--config", folder / "dnsproxy.yaml", "-o", "json")
    counts = {"documents": 2, "endpoints": 2, "policies": 1}
    assert (code, json.loads(out)) == (0, {"ok": True, "errors": [], "notes": [], **counts})

    write(folder, "dnsproxy.yaml", "upstream:\n  server: [192.0.2.53]\n")
    code, out, _ = dnsproxy("check", "--config", folder / "dnsproxy.yaml", "-o", "json")
    (error,) = json.loads(out)["errors"]
    assert (code, json.loads(out)["ok"], error["line"], error["path"]) == (3, False, 2, "upstream.server")
