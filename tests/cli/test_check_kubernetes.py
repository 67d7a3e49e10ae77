"""`check --kubernetes` says of a file what the agent would say of the object."""

import pytest
from click.testing import CliRunner
from helpers.commands.command_line import process

from dnsproxy.cli.check import check
from dnsproxy.errors import DocumentError

HEAD = """apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: p}
spec:
  endpointSelector: {}
"""
NATIVE = HEAD.replace("cilium.io/v2", "policy.dnsproxy/v1").replace("CiliumNetwork", "Egress")
PODS = "  egress: [{toEndpoints: [{}], toPorts: [{ports: [{port: http}]}]}, {toEntities: [cluster]}]\n"
SERVER_NAMES = "  egress: [{toPorts: [{ports: [{port: '443', protocol: TCP}], serverNames: [a.example]}]}]"


@pytest.fixture
def checked(tmp_path):
    def run(text, *options):
        (tmp_path / "p.yaml").write_text(text)
        arguments = ["--kubernetes", str(tmp_path / "p.yaml"), *options]
        return " ".join(CliRunner().invoke(check, arguments, catch_exceptions=False).output.split())

    return run


def test_the_peers_of_a_cluster_have_no_note_and_other_objects_are_skipped(tmp_path):
    other = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, spec: {policyTypes: [Egress]}}"
    (tmp_path / "p.yaml").write_text(f"{HEAD}{PODS}---\n{other}")
    done = process("check", "--kubernetes", tmp_path)
    assert (done.returncode, done.stdout) == (0, "CiliumNetworkPolicy default/p: Accepted\n1 policy: ok\n")


def test_ingress_is_not_read(checked):
    assert checked(f"{HEAD}{PODS}  ingress: [{{new: 1}}]").startswith(
        "CiliumNetworkPolicy default/p: EgressOnly"
    )


@pytest.mark.parametrize(
    ("egress", "note"),
    [
        ("[{toPorts: [{ports: [{port: '80', protocol: TCP}], rules: {http: [{}]}}]}]", "ports stay closed"),
        ("[{toPorts: [{ports: [{port: '53'}], rules: {dns: []}}]}]", "allows no name"),
        ("[{toFQDNs: []}]", "the list is empty"),
        ("[{toEntities: [world], toPorts: []}]", "the list is empty"),
        ("[]\n  ingress: [{}]", "Cilium ignores it"),
        ("[{toGroups: [{aws: {region: a}}]}]", "a cloud's groups"),
        ("[{toEndpoints: [{}], authentication: {mode: required}}]", "authentication is not supported"),
        (
            "[{toFQDNs: [{matchName: a.example}], toPorts: [{ports: [{port: '1', endPort: 999}]}]}]",
            "256 ports",
        ),
    ],
)
def test_a_rule_that_is_narrower_than_in_cilium_has_a_note_with_its_line(checked, egress, note):
    output = checked(f"{HEAD}  egress: {egress}")
    assert "p.yaml:6:" in output
    assert note in output
    assert "default/p: PartlyEnforced" in output


def test_it_uses_the_defaults_or_the_given_settings(checked, tmp_path):
    assert "Accepted" in checked(HEAD + SERVER_NAMES)
    (tmp_path / "closed.yaml").write_text("{kubernetes: {}, policy: {server_names: closed}}")
    assert "PartlyEnforced" in checked(HEAD + SERVER_NAMES, "--config", str(tmp_path / "closed.yaml"))


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (HEAD + "  egress: [{toServices: [{k8sService: {name: db}}]}]", "p.yaml:6:"),
        (NATIVE + "  allow: [{name: a.example, set: mine}]", "remove `set`"),
        (NATIVE + "  allow: []\n  set: mine", "remove `set`"),
        (NATIVE + "  allow: []\n  mode: sets", "audit"),
        (
            HEAD.replace("metadata: {", "metadata: {annotations: {dnsproxy/set: a}, ") + PODS,
            "this annotation",
        ),
        (NATIVE.replace("policy.", "") + "  allow: []", "expects policy.dnsproxy/v1"),
        (HEAD.replace("Network", "Netwrk") + PODS, "did you mean"),
        (HEAD.replace("{name: p}", "[]") + PODS, "needs a name"),
        (HEAD.replace("name: p", "name: p, annotations: [a]") + PODS, "expected a mapping"),
        ("{apiVersion: dnsproxy/v1, kind: Endpoint}", "no kind Endpoint"),
        ("{apiVersion: v1, kind: Secret}", "contains no policy"),
        ("[1]", "kind"),
    ],
)
def test_errors(checked, text, error):
    with pytest.raises(DocumentError, match=error):
        checked(text)
