"""Reads the answers of `status` and `why`, as JSON or as the rows that the admin API builds."""

from dataclasses import asdict

from dnsproxy.errors import FAILURES
from dnsproxy.explain.status.findings import FIREWALL
from dnsproxy.explain.why.causes import explain_by_files
from dnsproxy.explain.why.evidence import Evidence


def _as_json(answer):
    return answer if isinstance(answer, dict) else asdict(answer)


def problems(status):
    """Return the messages that `dnsproxy status` prints as errors below its first line."""
    failures = [each for each in _as_json(status)["findings"] if each["severity"] in FAILURES]
    return [each["message"] for each in failures if each["subject"] != FIREWALL]


def messages(status, code):
    """Return the messages of the findings with a code."""
    return [each["message"] for each in _as_json(status)["findings"] if each["code"] == code]


def evidence_lines(explained):
    """Return the evidence as `dnsproxy why` prints it."""
    return [Evidence(**each).line() for each in _as_json(explained)["details"]]


def by_policy(policy, table, endpoint, target, *, governed):
    """Return the finding of `why --files`, and its evidence as lines."""
    finding, evidence = explain_by_files(policy, table, endpoint, target, governed=governed)
    return finding, [item.line() for item in evidence]
