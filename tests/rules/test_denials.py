"""Which entry of `deny` counts for a name, and when it covers a whole zone."""

import pytest

from dnsproxy.sources.documents.loading import load
from dnsproxy.wire import names

ZONE = names.from_text("ads.test.")


def view_of(audited, enforced):
    texts = []
    for mode, entries in ("audit", audited), ("enforce", enforced):
        spec = (
            f"{{endpointSelector: {{matchLabels: {{'reserved:host': ''}}}}, mode: {mode}, deny: {entries}}}"
        )
        head = f"apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {{name: {mode}}}"
        texts.append((f"{mode}.yaml", f"{{{head}, spec: {spec}}}"))
    table, policy = load(texts)
    return policy.view(table.host)


def test_an_enforced_entry_wins_over_an_earlier_one_in_audit_mode():
    verdict = view_of(["ads.test"], ["ads.test"]).verdict(ZONE)
    assert (verdict.allowed, verdict.audited, verdict.rule.file) == (False, False, "enforce.yaml")


@pytest.mark.parametrize(
    ("audited", "enforced", "is_denied"),
    [
        ([], ["ads.test", "**.ads.test"], True),
        ([], ["*"], True),
        ([], ["ads.test"], False),
        ([], ["**.ads.test"], False),
        ([], ["ads.test", "*.ads.test"], False),
        (["ads.test"], ["**.ads.test"], False),
        (["**.ads.test"], ["ads.test"], False),
    ],
)
def test_a_zone_is_denied_only_if_all_its_names_are_refused(audited, enforced, is_denied):
    assert view_of(audited, enforced).denies_zone(ZONE) is is_denied
