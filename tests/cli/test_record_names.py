"""The endpoint or workload that `learn` and `allow --save` take a name for."""

from types import SimpleNamespace

import pytest

from dnsproxy.cli import records
from dnsproxy.errors import WrongError


def test_a_name_of_two_endpoints_is_not_taken_for_a_project_however_the_error_is_worded():
    rows = {
        "/v1/endpoints": [{"endpoint-id": "default/web"}, {"endpoint-id": "shop/web"}],
        "/v1/workloads": [{"project": "web", "service": "db", "workload-id": "", "endpoint-id": ""}],
    }

    def get(path, **_query):
        if path not in rows:
            raise WrongError("which one?")
        return rows[path]

    with pytest.raises(WrongError, match="which one"):
        records.find(SimpleNamespace(get=get), "web")
