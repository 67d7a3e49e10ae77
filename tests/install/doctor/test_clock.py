"""The warning that a wrong clock would keep the host from finding its time servers."""

import pytest

from dnsproxy.config import read
from dnsproxy.install.doctor import checks
from dnsproxy.linux import systemd

SETTINGS = 'firewall: {host: true}\nupstream:\n  servers: ["tls://192.0.2.1#dns.test"]\n'
CHRONY, TIMESYNCD = "etc/chrony/chrony.conf", "etc/systemd/timesyncd.conf"


@pytest.fixture
def findings(tmp_path, monkeypatch):
    def find(file, text, settings=SETTINGS):
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(text)
        return list(checks.CHECKS["clock"](checks.Case(tmp_path, None, settings=read(settings, "settings"))))

    monkeypatch.setattr(checks, "ROOT", tmp_path)
    monkeypatch.setattr(systemd, "is_running", lambda: False)
    return find


@pytest.mark.parametrize(
    ("file", "text", "domain"),
    [
        (CHRONY, "# server old.test\npool 2.debian.pool.ntp.org iburst\n", "pool.ntp.org"),
        (TIMESYNCD, "#NTP=\n#FallbackNTP=ntp.ubuntu.com\n", "ntp.ubuntu.com"),
        (TIMESYNCD, "NTP=Time.test\n#FallbackNTP=ntp.ubuntu.com\n", "time.test"),
    ],
)
def test_the_pasted_route_ends_the_warning(findings, file, text, domain):
    (finding,) = findings(file, text)
    route = finding.fix.partition("`upstream`: ")[2]
    assert (finding.severity, route) == ("warning", f'routes: {{{domain}: ["192.0.2.1"]}}')
    assert findings(file, text, f"{SETTINGS}  {route}") == []


def test_one_way_to_the_time_is_enough(findings):
    assert findings(CHRONY, "server time.test\nserver 192.0.2.123\n") == []
    assert findings(CHRONY, "server time.test\n", SETTINGS.replace('"]', '", 192.0.2.2]')) == []
