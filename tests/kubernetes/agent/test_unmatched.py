"""In a cluster, an entry that can match nothing is reported, and the rest of its policy applies."""

from helpers.pods.cluster_world import World

from dnsproxy.sources.documents import unmatched


def test_the_policy_applies_and_status_has_the_error():
    world = World("allow: [0.0.0.0, 93.184.216.34]", kind="EgressPolicy")
    assert (world.connects("93.184.216.34", 443), world.connects("93.184.216.35", 443)) == (True, False)
    (error,) = unmatched.errors(world.force.policy.statements)
    assert (error.code, error.path) == ("policy-unenforced", "spec.allow[0]")
