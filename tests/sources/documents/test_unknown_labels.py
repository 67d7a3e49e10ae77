"""An added endpoint needs a label that some selector mentions."""

import pytest
from helpers.router.home import document

from dnsproxy.sources.api import read_endpoint
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.documents.unknown_labels import about_labels


def term(key, operator, *values):
    return {
        "matchExpressions": [{"key": key, "operator": operator, **({"values": values} if values else {})}]
    }


def error_for(labels, selector, namespace="default"):
    text = document("EgressPolicy", "p", endpointSelector=selector, allow=["a.test"])
    _, policy = load([("p.yaml", text)])
    added = {"apiVersion": "dnsproxy/v1", "kind": "Endpoint", "spec": {"addresses": ["10.1.0.7"]}}
    endpoint = read_endpoint(added | {"metadata": {"name": "job", "namespace": namespace, "labels": labels}})
    return about_labels(endpoint, policy.statements)


@pytest.mark.parametrize(
    ("labels", "selector", "is_refused"),
    [
        ({"app": "ci"}, {"matchLabels": {"app": "ci"}}, False),
        ({"app": "ci"}, {"matchLabels": {"k8s:app": "ci"}}, False),
        ({"app": "ci", "build": "7"}, {"matchLabels": {"app": "ci"}}, False),
        ({"app": "ci"}, term("app", "NotIn", "tv", "ci"), False),
        ({"free": "yes"}, term("free", "DoesNotExist"), False),
        ({"device": "tv"}, term("device", "Exists"), False),
        ({}, {"matchLabels": {"app": "ci"}}, False),
        ({"app": "cl"}, {"matchLabels": {"app": "ci"}}, True),
        ({"ap": "ci"}, {"matchLabels": {"app": "ci"}}, True),
        ({"app": "cl"}, term("app", "NotIn", "ci"), True),
        ({"devise": "tv"}, term("device", "Exists"), True),
        ({"app": "cl"}, {"matchLabels": {"io.kubernetes.pod.namespace": "default"}}, True),
    ],
)
def test_only_labels_that_no_selector_mentions_are_refused(labels, selector, is_refused):
    assert bool(error_for(labels, selector)) == is_refused


def test_the_error_shows_the_labels_that_would_work():
    error = error_for({"role": "cl"}, {"matchLabels": {"app": "job", "role": "ci"}})
    assert "mentions role=cl (the policies have role=ci, app=job)" in error


def test_a_value_that_would_free_the_client_is_not_offered_as_its_label():
    assert "(the policies have trust!=full)" in error_for({"trust": "low"}, term("trust", "NotIn", "full"))


def test_a_mistyped_namespace_is_refused_like_a_mistyped_label():
    error = error_for({"app": "ci"}, {"matchLabels": {"app": "ci"}}, namespace="defualt")
    assert "no policy in the namespace defualt mentions app=ci: add the endpoint as default/job" in error
