"""The guard against half-written files, beside the policy in audit mode that `init` writes."""

import json

import pytest
from helpers.router.home import ENDPOINTS, document, native

from dnsproxy import config
from dnsproxy.sources.files import load_documents
from dnsproxy.sources.held_files import suspicions

AUDITED = document(
    "EgressPolicy", "app", endpointSelector={"matchLabels": {"app": "app"}}, mode="audit", allow=[]
)


@pytest.mark.parametrize(("text", "is_held"), [("# app\n", True), (AUDITED, False)], ids=["cut off", "meant"])
def test_an_endpoint_falls_back_to_audit_mode_only_if_that_is_meant(tmp_path, text, is_held):
    settings = config.read(json.dumps({"policy": {"directory": str(tmp_path)}}), "dnsproxy.yaml")
    everybody = document("EgressPolicy", "audit", endpointSelector={}, mode="audit", allow=[])
    (tmp_path / "audit.yaml").write_text(ENDPOINTS + everybody)
    (tmp_path / "app.yaml").write_text(native("app", "a.test"))
    before = load_documents(settings)
    (tmp_path / "app.yaml").write_text(text)
    assert bool(suspicions(before, load_documents(settings))) == is_held
