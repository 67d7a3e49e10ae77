"""Clients that compare what they see with the model."""

from __future__ import annotations

from collections import Counter
from datetime import UTC, datetime
from itertools import count, cycle
from threading import RLock

from helpers.router.probes import connects, resolve
from system.soak.model import TARGETS, VERSIONS, Timeline, fresh_target

DENIALS = ("NXDOMAIN", "REFUSED")
# A name comes again long after it has left the caches and the sets. Endless names would look like a leak for
# an hour, while they fill the daemon's memo of 100,000 verdicts.
FRESH_NAMES = 1_500


class Client:
    """The traffic of one machine. `endpoint` is the name of its endpoint, or None."""

    def __init__(self, machine, daemon, access, endpoint=None):
        self.machine, self.endpoint = machine, endpoint
        self.access = Timeline(access)
        self.turn = RLock()  # whoever holds it keeps the client's own threads quiet
        self.counts = Counter()
        self._daemon = daemon
        self._targets, self._serials = cycle(TARGETS), count()
        self._since_answer = {}  # for each of TARGETS, the accesses since the last query that was answered

    def check_next(self):
        with self.turn:
            self.check(next(self._targets))

    def check_fresh_name(self):
        self.check(self.fresh_target())

    def check_all(self, targets=TARGETS):
        """Check every target. Connections come first, since a query gives the daemon time to catch up."""
        for target in targets:
            self.check_connection(target, self._since_answer.get(target))
        for target in targets:
            if target.name:
                self.check(target)

    def fresh_target(self):
        serial = next(self._serials) % FRESH_NAMES
        return fresh_target(f"{self.machine.name}{serial}", serial, VERSIONS[serial % 2])

    def ask(self, target):
        """Return the answer for a target's name, without judging it."""
        dns_works = self._daemon.dns_works.watch()
        server = self.machine.gateways[target.version]

        def give_up():
            return False in dns_works() or not self._daemon.running()

        try:
            return resolve(self.machine.namespace, server, target.name, target.version, give_up)
        except OSError as error:
            error.add_note(f"{self.machine.name} asked {server} at {datetime.now(UTC):%T.%f}")
            raise

    def check(self, target):
        """Ask for the target's name if it has one, and connect to it whatever the answer is."""
        since_query, since_answer = self.access.watch(), self._since_answer.get(target)
        if target.name and self.check_answer(target):
            since_answer = since_query
            if target in TARGETS:
                self._since_answer[target] = since_query
        self.check_connection(target, since_answer)

    def check_answer(self, target):
        """Judge the answer for a target's name, and tell whether it has the address."""
        accesses, dns_works = self.access.watch(), self._daemon.dns_works.watch()
        answer = self.ask(target)
        verdicts = {access.allows(target) for access in accesses()}
        if answer == target.address:
            outcome, right = "names answered", True in verdicts
        elif answer in DENIALS:
            outcome, right = "names denied", False in verdicts
        else:
            outcome = "queries lost in outages"
            right = answer in ("SERVFAIL", "no answer") and False in dns_works()
        assert right, f"{self.machine.name} got {answer} for {target} under {accesses()}"
        self.counts[outcome] += 1
        return answer == target.address

    def check_connection(self, target, since_answer):
        """Judge a connection, and tell whether it has passed."""
        accesses, has_rules = self.access.watch(), self._daemon.has_rules.watch()
        try:
            passed = connects(self.machine.namespace, target.address, target.port)
        except OSError as error:
            raise AssertionError(f"{self.machine.name} got no verdict for {target}: {error}") from error
        if passed:
            may_pass = any(access.allows(target) for access in accesses()) or False in has_rules()
            assert may_pass, f"{self.machine.name} reached {target} under {accesses()}"
        else:
            # The address of a name must be open only if the name has been allowed ever since an answer.
            deciding = since_answer if target.name else accesses
            must_pass = deciding is not None and all(access.allows(target) for access in deciding())
            assert not must_pass, f"{self.machine.name} was refused at {target} under {accesses()}"
        self.counts["connections passed" if passed else "connections refused"] += 1
        return passed
