"""Keys that are meant as our annotations or labels are reported, and change nothing."""

import json

import pytest

from dnsproxy import config
from dnsproxy.kubernetes.agent import objects as cluster_objects
from dnsproxy.kubernetes.agent.peers import Groups
from dnsproxy.kubernetes.agent.policies import Policies
from dnsproxy.sources.docker import networks, objects
from dnsproxy.sources.docker.endpoints import Translator
from dnsproxy.sources.documents.loading import load

CHECK_NAMES = "write dnsproxy/check-names under metadata.annotations"


def loaded(of_policy, of_endpoint=None):
    endpoint = {"name": "app", "labels": {"app": "app"}} | (of_endpoint or {})
    spec = {"endpointSelector": {"matchLabels": {"app": "app"}}, "allow": ["api.example.com:443"]}
    documents = [
        {"kind": "Endpoint", "metadata": endpoint, "spec": {"addresses": ["10.10.0.11"]}},
        {"kind": "EgressPolicy", "metadata": {"name": "app"} | of_policy, "spec": spec},
    ]
    text = "\n---\n".join(json.dumps({"apiVersion": "dnsproxy/v1"} | each) for each in documents)
    return load([("app.yaml", text)])[1]


@pytest.mark.parametrize(
    ("place", "key", "advice"),
    [
        ("annotations", "dnsproxy.check-names", CHECK_NAMES),
        ("annotations", "DNSProxy/check-names", CHECK_NAMES),
        ("annotations", "dns-proxy/checkNames", CHECK_NAMES),
        ("annotations", "dnsproxy.io/check-names", CHECK_NAMES),
        ("annotations", "policy.dnsproxy/check-names", CHECK_NAMES),
        ("annotations", "dnsproxy_check_names", CHECK_NAMES),
        ("labels", "dnsproxy/check-names", CHECK_NAMES),
        ("labels", "dnsproxy.dns-strict", "write dnsproxy/dns-strict under metadata.annotations"),
        ("annotations", "dnsproxy.deny", "under spec.deny"),
        ("annotations", "dnsproxy.chek-names", "dnsproxy/check-names, "),
    ],
)
def test_a_policy_gets_a_note_with_the_right_key_and_place(place, key, advice):
    policy = loaded({place: {key: "true"}})
    (note,) = policy.notes
    assert (note.line, key in note.path, advice in note.message) == (3, True, True)
    (statement,) = policy.statements
    assert (statement.query_limits, [grant.check for _, grant in statement.grants]) == (None, [None])


def test_an_annotation_of_an_endpoint_belongs_to_its_policy():
    (note,) = loaded({}, {"annotations": {"dnsproxy/check-names": "true"}}).notes
    assert f"{CHECK_NAMES} of a policy that selects this endpoint" in note.message


def test_right_and_foreign_keys_get_no_note():
    annotations = {"dnsproxy/check-names": "true", "example.com/mode": "x", "dnsproxy-version": "1"}
    labels = {"app.kubernetes.io/name": "dnsproxy", "dnsproxy/team": "a", "dnsproxy.name": "b"}
    assert loaded({"annotations": annotations, "labels": labels}).notes == []


def contribution(labels, **host_config):
    reply = {"Id": "1", "Name": "/app", "Image": "image", "State": {"Pid": 9, "StartedAt": "now"}}
    container = objects.read_container(reply | {"Config": {"Labels": labels}, "HostConfig": host_config})
    inventory = objects.Inventory(containers={container.id: container})
    return Translator(config.DockerSection()).contribution(inventory, networks.Host({}))


@pytest.mark.parametrize(
    ("key", "advice"),
    [
        ("dnsproxy/allow", "write the label dnsproxy.allow"),
        ("dns-proxy.allow", "write the label dnsproxy.allow"),
        ("io.dnsproxy.deny", "write the label dnsproxy.deny"),
        ("DNSPROXY_MODE", "write the label dnsproxy.mode"),
        ('"dnsproxy.allow', "write the label dnsproxy.allow"),
        ("dnsproxy/alow", "the labels of a container are dnsproxy.allow, "),
        ("dnsproxy/dns-strict", "under metadata.annotations of a policy"),
    ],
)
def test_a_container_gets_an_error_with_the_right_label(key, advice):
    made = contribution({key: "api.example.com:443"})
    (error,) = map(str, made.errors)
    assert error.startswith(f"docker/app: the label {key!r} has no effect")
    assert (advice in error, made.policies) == (True, ())


def test_an_annotation_of_a_container_is_no_label():
    (error,) = contribution({}, Annotations={"dnsproxy.allow": "a.test", "other": "x"}).errors
    assert "the annotation 'dnsproxy.allow' has no effect: write the label dnsproxy.allow" in error.message


def test_right_and_foreign_labels_of_a_container_are_no_error():
    keys = "dnsproxy.allow", "traefik.http.routers.dnsproxy.mode", "dnsproxy-version", "dnsproxy"
    assert contribution(dict.fromkeys(keys, "a.test")).errors == ()


@pytest.mark.parametrize(
    ("place", "key", "is_noted"),
    [
        ("annotations", "dnsproxy.check-names", True),
        ("annotations", "dnsproxy.io/check-names", True),
        ("labels", "dnsproxy/check-names", True),
        ("annotations", "dnsproxy/check-names", False),
        ("labels", "app.kubernetes.io/name", False),
    ],
)
def test_the_agent_of_a_cluster_has_the_same_notes(place, key, is_noted):
    item = {
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": {"name": "web", "namespace": "shop", "uid": "1", place: {key: "true"}},
        "spec": {"endpointSelector": {}, "egress": [{}]},
    }
    policy = Policies(Groups(), "cluster.local").put(cluster_objects.policy(item))
    assert not policy.errors
    assert [CHECK_NAMES in note.message for note in policy.notes] == [True] * is_noted
