"""The chart's alert rules and its PodMonitor, with the real Prometheus."""

import json
import re

import pytest
import yaml
from helpers.commands.admin_world import World
from system.box import require, run, wait_for
from system.pods import TREE

from dnsproxy.admin.metrics import Reader

# For each alert: the job's component, a metric, and its values while all is well and when it is not.
ALERTS = {
    "DnsproxyAgentDown": ("agent", "up", 1, 0),
    "DnsproxyAgentsMissing": ("agent", "up", 1, "_"),
    "DnsproxyAgentNotReady": ("agent", "dnsproxy_ready", 1, 0),
    "DnsproxyPodsClosed": ("agent", "dnsproxy_endpoints_closed", 0, 2),
    "DnsproxyQueriesLost": ("agent", "dnsproxy_interfaces_losing_queries", 0, 1),
    "DnsproxyStateNotSaved": ("agent", "dnsproxy_store_problem", 0, 1),
    "DnsproxyControllerDown": ("controller", "up", 1, 0),
    "DnsproxyRecordOutOfDate": ("controller", "dnsproxy_dyndns_in_sync", 1, 0),
    "DnsproxyRecordWrongInDns": ("controller", "dnsproxy_dyndns_dns_mismatch", 0, 1),
}


@pytest.fixture(scope="module")
def rendered():
    require("helm", "promtool", "prometheus")
    values = "controller.enabled=true,monitoring.alerts=true,monitoring.podMonitor=true,monitoring.labels.a=b"
    text = run("helm", "template", "egress", TREE / "config/helm/dnsproxy", "--set", values).stdout
    return {(item["kind"], item["metadata"]["name"]): item for item in yaml.safe_load_all(text)}


def test_each_alert_fires_only_while_its_metric_is_bad(rendered, tmp_path):
    rules = [rendered["PrometheusRule", f"egress-{component}"] for component in ("agent", "controller")]
    groups = [group for rule in rules for group in rule["spec"]["groups"]]
    assert [rule["metadata"]["labels"]["a"] for rule in rules] == ["b", "b"]
    assert [rule["alert"] for group in groups for rule in group["rules"]] == [*ALERTS]
    known = {"up", *(metric.name for metric in Reader(World().state, per_endpoint=False).collect())}
    assert {metric for _, metric, _, _ in ALERTS.values()} <= known
    tests = []
    for alert, (component, metric, good, bad) in ALERTS.items():
        values = " ".join(map(str, [good] * 60 + [bad] * 60))
        firing = f'count(ALERTS{{alertname="{alert}", alertstate="firing"}})'
        tests.append(
            {
                "interval": "1m",
                "input_series": [{"series": f'{metric}{{job="egress-{component}"}}', "values": values}],
                "promql_expr_test": [
                    {"expr": firing, "eval_time": "55m", "exp_samples": []},
                    {"expr": firing, "eval_time": "115m", "exp_samples": [{"labels": "{}", "value": 1}]},
                ],
            }
        )
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump({"groups": groups}))
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"rule_files": ["rules.yaml"], "tests": tests}))
    run("promtool", "check", "rules", tmp_path / "rules.yaml")
    run("promtool", "test", "rules", tmp_path / "tests.yaml")


def test_the_pod_monitor_finds_the_agents_port_in_both_families(rendered, box):
    (endpoint,) = rendered["PodMonitor", "egress-agent"]["spec"]["podMetricsEndpoints"]
    # The operator copies these steps into the configuration, with other spellings of their keys.
    steps = [
        {re.sub("[A-Z]", lambda letter: f"_{letter[0].lower()}", key): value for key, value in step.items()}
        for step in endpoint["relabelings"]
    ]
    containers = [
        {"pod_ip": address, "pod_node_name": node, "pod_container_name": container}
        for address, node in (("127.0.0.1", "n1"), ("::1", "n2"))
        for container in ("agent", "gate")
    ]
    targets = [
        {
            "targets": ["localhost"],
            "labels": {f"__meta_kubernetes_{key}": text for key, text in labels.items()},
        }
        for labels in containers
    ]
    job = {"job_name": "monitor", "static_configs": targets, "relabel_configs": steps}
    box.write("/run/prometheus.yaml", json.dumps({"scrape_configs": [job]}))
    box.start(
        "prometheus", "prometheus", "--config.file=/run/prometheus.yaml", "--storage.tsdb.path=/run/data"
    )

    def active():
        answer = box.run("curl", "-sf", "http://127.0.0.1:9090/api/v1/targets", check=False).stdout
        return answer and json.loads(answer)["data"]["activeTargets"]

    found = {
        (target["scrapeUrl"], *map(target["labels"].get, ("job", "node")))
        for target in wait_for(active, "targets")
    }
    assert found == {
        ("http://127.0.0.1:9353/metrics", "egress-agent", "n1"),
        ("http://[::1]:9353/metrics", "egress-agent", "n2"),
    }
