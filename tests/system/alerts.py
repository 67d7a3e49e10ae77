"""The alerts of docs/metrics.md, evaluated by promtool for the metrics of a machine's daemon."""

import re
import tempfile
from pathlib import Path

import yaml
from helpers.guides.sets_guide import block
from system.box import require, run
from system.systemd import TREE

REQUEST = """
import socket, sys
with socket.socket(socket.AF_UNIX) as admin:
    admin.connect("/run/dnsproxy/admin.sock")
    admin.sendall(f"{sys.argv[1]} HTTP/1.0\\r\\nHost: localhost\\r\\n\\r\\n".encode())
    head, _, body = admin.makefile("rb").read().decode().partition("\\r\\n\\r\\n")
assert head.split()[1] == "200", head + body
print(body)
"""


def ask_admin(machine, request):
    """Return the body of the answer to a request such as `GET /metrics`."""
    return machine.run("python3", "-c", REQUEST, request).stdout


def assert_alerts(machine, *expected):
    """Assert which alerts fire if the metrics stay as they are now. None may do so before five minutes."""
    require("promtool")
    samples = re.findall(r"(?m)^(dnsproxy_.*) (\S+)$", ask_admin(machine, "GET /metrics"))
    assert any(series.startswith("dnsproxy_ready") for series, _ in samples)
    firing = 'group by (alertname) (ALERTS{alertstate="firing"})'
    named = [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in expected]
    test = {
        "interval": "1m",
        "input_series": [{"series": series, "values": f"{value}x60"} for series, value in samples],
        "promql_expr_test": [
            {"expr": firing, "eval_time": time, "exp_samples": alerts}
            for time, alerts in (("4m", []), ("5m", named), ("60m", named))
        ],
    }
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "rules.yaml").write_text(block("Alerts", "yaml", TREE / "docs/metrics.md"))
        Path(folder, "tests.yaml").write_text(yaml.safe_dump({"rule_files": ["rules.yaml"], "tests": [test]}))
        run("promtool", "test", "rules", Path(folder, "tests.yaml"))
