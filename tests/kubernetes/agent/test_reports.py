from types import SimpleNamespace

from dnsproxy.kubernetes.agent.reports import REPEAT, Reporter


def test_a_closed_pod_has_an_event_for_as_long_as_it_is_closed():
    events = []
    pods = {f"shop/{name}": SimpleNamespace(namespace="shop", name=name, uid=name) for name in ("web", "db")}
    recorder = SimpleNamespace(
        record=lambda about, reason, message: events.append((about.name, reason, message))
    )
    reporter = Reporter(None, None, lambda: pods, recorder)
    reporter.closed = lambda: dict.fromkeys(("shop/web", "default/no-pod"), "the kernel refused a rule")
    for now in (0, 2, REPEAT + 1):
        reporter.report_closed(now)
    message = "No policy opens a connection for this pod, because the kernel refused a rule"
    assert events == [("web", "RulesNotLoaded", message)] * 2
