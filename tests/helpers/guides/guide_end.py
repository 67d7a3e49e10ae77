"""The check at the end of each guide: its reader meets no error or warning that the page does not mention."""

import json
import re
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"
LOGGED_WARNING = re.compile(r'(?m)^.*(?:"level": "|Z \[)(?:warning|error|critical).*')  # as JSON or as text
# systemd-nspawn covers parts of /proc, so the kernel refuses a second one. A reader's machine has no cover.
ONLY_IN_NSPAWN = "`dnsproxy exec` does not work: cannot mount /proc"


def assert_ends_well(page, dnsproxy, log, mentioned=(), *, has_proxy=True):
    """Check `status`, `doctor` and the daemon's log. `dnsproxy(*arguments)` returns a command's output.

    A warning passes if it has one of the `mentioned` phrases, which the page must have too.
    """
    text = " ".join((DOCS / page).read_text().split())
    for phrase in mentioned:
        assert phrase in text, f"{page} does not mention {phrase!r}"

    findings = json.loads(dnsproxy("doctor", "-o", "json"))
    if has_proxy:
        findings += json.loads(dnsproxy("status", "-o", "json"))["findings"]
    warnings = [f"{each['code']}: {each['message']}" for each in findings if each["severity"] != "note"]
    warnings += LOGGED_WARNING.findall(log)
    expected = *mentioned, ONLY_IN_NSPAWN
    surprises = [warning for warning in warnings if not any(phrase in warning for phrase in expected)]
    assert not surprises, "\n".join([f"{page} does not mention:", *surprises])
