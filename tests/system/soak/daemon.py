"""The daemon as an operator sees it: a process, a log and the admin API."""

from __future__ import annotations

import re
import time
from contextlib import contextmanager
from pathlib import Path

from helpers.patience import PATIENCE, wait_for
from system.soak.model import GRACE, LEASE, MOVING_SERVER, MOVING_ZONE, Timeline
from system.soak.network import INSIDE

from dnsproxy.cli.client import Admin
from dnsproxy.errors import DnsproxyError, WrongError

SETTINGS = {
    "listen": ["0.0.0.0:53", "[::]:53"],
    "firewall": {"inside": INSIDE},
    "upstream": {"attempt": 1.0, "routes": {MOVING_ZONE: ["{}:{}".format(*MOVING_SERVER)]}},
    # New names reach these limits within a minute or two. What grows after that is a leak.
    "cache": {"answers": 500, "names_per_endpoint": 300, "minimum_ttl": LEASE},
    "zombies": {"per_endpoint": 200, "grace": GRACE},
}


class Daemon:
    """One instance after the other on a site. The timelines tell clients which losses are excused."""

    def __init__(self, site):
        self.dns_works, self.has_rules = Timeline(True), Timeline(True)
        self._site = site
        self._admin = Admin(site.directory / "admin.sock")
        self._logs = []
        self._taking_over = False
        site.write(**SETTINGS)
        for sample in site.policies.iterdir():
            sample.unlink()

    def start(self):
        self._site.log = self._next_log()
        self._site.start()
        wait_for(self._answers, "the admin API")

    def running(self):
        return self._site.proxy.poll() is None

    @contextmanager
    def taking_over(self):
        """Start a successor, and yield a function that tells whether the former instance has ended."""
        former = self._site.proxy
        deadline = time.monotonic() + 2 * PATIENCE

        def has_ended():
            assert self.running(), "the successor has ended"
            assert time.monotonic() < deadline, "the take-over does not end"
            return former.poll() is not None

        self._taking_over = True
        self._site.successor(self._next_log())
        yield has_ended
        assert former.wait(PATIENCE) == 0, "the former instance has failed"
        self._site.await_log("took over")
        wait_for(self._answers, "the admin API")
        self._taking_over = False

    def call(self, method, *path, **query):
        """Call the admin API. Only during a take-over may a call fail, and then it is repeated."""
        deadline, repeated = time.monotonic() + PATIENCE, False
        while True:
            try:
                return getattr(self._admin, method)(*path, **query)
            except WrongError:
                if repeated and method == "delete":
                    return None  # the call that seemed to fail has removed it
                raise
            except DnsproxyError:
                if not (self._taking_over and self.running() and time.monotonic() < deadline):
                    raise
            repeated = True
            time.sleep(0.02)

    def age(self):
        """Have the daemon do now what it does once a minute: read the connections, and collect."""
        self.call("post", "/v1/conntrack/pass")
        self.call("delete", "/v1/lookups", matchpattern="nobody.invalid")

    def elements(self):
        return self.call("get", "/v1/status")["sets"]["applied"]

    def megabytes(self):
        status = Path(f"/proc/{self._site.proxy.pid}/status").read_text()
        return int(re.search(r"VmRSS:\s+(\d+)", status)[1]) / 1000

    def last_log_lines(self):
        """Return the end of the logs of the last two instances."""
        return [
            f"{log.stem}: {line}" for log in self._logs[-2:] for line in log.read_text().splitlines()[-40:]
        ]

    def _next_log(self):
        self._logs.append(self._site.directory / f"instance-{len(self._logs)}.log")
        return self._logs[-1]

    def _answers(self):
        try:
            return self._admin.get("/v1/status")
        except DnsproxyError:
            return None
