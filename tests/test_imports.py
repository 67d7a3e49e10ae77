"""No modules import each other in a cycle, and the daemon loads few."""

from graphlib import TopologicalSorter

import grimp
import pytest
from releases.scenario import Daemon


def test_no_import_cycle():
    """Imports for type checking count too."""
    graph = grimp.build_graph("dnsproxy")
    edges = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    edges["dnsproxy"] = set()  # it imports the names of the API only when a program uses them
    assert set(TopologicalSorter(edges).static_order()) == graph.modules  # CycleError names the cycle


# Only DynDNS, or a request to the admin API, needs these.
NOT_NEEDED = (
    "aiohttp",
    "dnsproxy.dyndns.models",
    "dnsproxy.dyndns.outcomes",
    "dnsproxy.dyndns.sync",
    "dnsproxy.explain.why.causes",
    "dnsproxy.explain.entries",
    "dnsproxy.explain.learn",
    "dnsproxy.sources.docker",
    "dnsproxy.kubernetes.agent",
    "prometheus_client",
)


@pytest.mark.network
@pytest.mark.parametrize(
    "comment", ["", "# The Domain of the Secret Service"], ids=["plain", "words of DynDNS"]
)
def test_a_daemon_that_only_answers_loads_no_module_of_other_features(tmp_path, comment):
    daemon = Daemon(tmp_path)
    (tmp_path / "policies/domain.yaml").unlink()
    with (tmp_path / "policies/policy.yaml").open("a") as policy:
        policy.write(comment)
    with daemon.running(prelude="import atexit, sys; atexit.register(lambda: print(*sys.modules))"):
        assert daemon.ask("www").answer
    loaded = set((tmp_path / "out").read_text().split())
    assert "dnsproxy.proxy.exchange" in loaded
    assert not loaded.intersection(NOT_NEEDED)
