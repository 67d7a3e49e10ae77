"""Reviews of endpoints whose rules are not in files. tests/e2e/test_review.py has the others."""

import pytest
from admin_world import POLICY, World

from dnsproxy import config
from dnsproxy.admin import reviews
from dnsproxy.explain.learning.learn import Observation
from dnsproxy.explain.learning.learned import learn_rules
from dnsproxy.rules import containers
from dnsproxy.rules.endpoints import Endpoint

LABELS = {containers.POLICY: "job", containers.NAME: "job", containers.ALLOW: "old.test"}


@pytest.mark.parametrize("is_timed", [False, True])
@pytest.mark.parametrize(
    ("endpoint", "text", "step"),
    [
        (Endpoint("docker", "job", LABELS, (), source="docker"), '"old.test, b.test', "Set this label"),
        (
            Endpoint("shop", "job", {"app": "job"}, (), source="kubernetes"),
            "# left out: a.test",
            "kubectl apply",
        ),
    ],
)
async def test_a_container_and_a_pod_get_a_text_to_copy(endpoint, text, step, is_timed, tmp_path):
    settings = config.read("policy: {saved: saved.d}", str(tmp_path / "dnsproxy.yaml"))
    settings.policy.directory.mkdir()
    (settings.policy.directory / "all.yaml").write_text(POLICY)
    state, path = World().state, settings.policy.saved / "reviewed.yaml"
    state.saved_folder = lambda: settings.policy.saved
    seen = [Observation((name,), 1) for name in ("a.test.", "b.test.")]
    state.reviews["1"] = learn_rules(settings, endpoint, seen, is_timed=is_timed, review_path=path).review
    result = await reviews.enforce(state, endpoint, "1", {1}, "root", is_confirmed=False)
    assert text in result.text
    assert step in result.instruction
    assert not path.exists()
