"""The note on a CIDR group that does not exist."""

import pytest

from dnsproxy.kubernetes.agent import objects
from dnsproxy.kubernetes.agent.peers import Groups
from dnsproxy.kubernetes.agent.references import CheckedPolicies


@pytest.mark.parametrize(("direction", "verb"), [("egress", "allows"), ("egressDeny", "denies")])
def test_the_note_comes_and_goes_with_the_group(direction, verb):
    entries = [{"cidrGroupRef": "office"}, {"cidrGroupSelector": {"matchLabels": {"kind": "lab"}}}]
    spec = {"endpointSelector": {}, "log": {"value": "a"}, direction: [{"toCIDRSet": entries}]}
    metadata = {"name": "p", "namespace": "shop", "uid": "1"}
    document = {
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": metadata,
        "spec": spec,
    }
    policies = CheckedPolicies(Groups(), "cluster.local")
    first = policies.put(objects.policy(document))
    for existing in ([], [], ["office"], []):
        policies.check_references(existing)
        (policy,) = policies
        missing = [(note.path, note.message) for note in policy.notes if note not in first.notes]
        note = (
            f"spec.{direction}[0]",
            f"the CIDR group office does not exist, so it {verb} nothing: create it",
        )
        assert missing == ([] if existing else [note])
        assert (policy.statements, policy.notes[-1:]) == (first.statements, first.notes)
