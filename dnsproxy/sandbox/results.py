"""What the user gets of a run: the report, the files that the options name, and the exit code."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from dnsproxy.sandbox import failed_lookups
from dnsproxy.sandbox.messages import say
from dnsproxy.sandbox.options import NOT_EXECUTABLE, REFUSED
from dnsproxy.sandbox.outputs import Output
from dnsproxy.sandbox.refusal_log import RefusalLog
from dnsproxy.sandbox.summary import markdown

if TYPE_CHECKING:
    from collections.abc import Callable

    from dnsproxy.sandbox.failed_lookups import FailedLookups
    from dnsproxy.sandbox.options import Options
    from dnsproxy.sandbox.record import Record
    from dnsproxy.sandbox.report import Report


class Results:
    """Create it before the command starts. DnsproxyError if a file cannot be used."""

    def __init__(self, options: Options, record: Record, failed: FailedLookups) -> None:
        self._options, self._record, self._failed = options, record, failed
        self._report = Output(options.report) if options.report else None
        self._summary = Output(options.summary) if options.summary else None
        self._log: RefusalLog | None = None
        self._learned = None
        if options.learn:
            from dnsproxy.sandbox.learning import LearnedPolicy  # noqa: PLC0415 - few runs learn

            self._learned = LearnedPolicy(options.learn)

    def follow(self, report: Callable[[], Report]) -> None:
        """Begin to write the log, if the options name one."""
        if self._options.log:
            self._log = RefusalLog(Output(self._options.log).open_for_appending(), report)
            self._record.on_refusal.append(self._log.add)

    def finish(self, report: Report, code: int) -> int:
        """Write all results of a command that has ended with `code`, and return the code to exit with."""
        lines = report.lines()
        if lines:
            say("\n".join(lines))
        failed = self._failed.rows()
        if failed:
            say("\n".join(failed_lookups.lines(failed)))
        # The kernel does not tell us of the writes that it refuses, and programs word that error freely.
        # Higher codes mean that a program could not start, or has got a signal.
        if self._options.write and 0 < code < NOT_EXECUTABLE:
            say("if the command could not write a file, create its directory and name that with --write")
        if self._log and self._log.error:
            say(f"lines are missing in {self._options.log}: {self._log.error}")
        if self._learned:
            notes = self._learned.write(
                self._record,
                checks_tls=not self._options.no_tls_check,
                missing=report.missing_names(),
                denial=report.denial,
                inside=report.inside,
            )
            say(*notes)
        if self._report:
            document = {"exit-code": code if code >= 0 else 128 - code, **report.document(), "failed": failed}
            self._report.write(json.dumps(document, indent=2) + "\n")
        if self._summary:
            self._summary.write(markdown(report.document() | {"failed": failed}), append=True)
        # A command could fill the record first, so that its refusals are left out.
        may_have_refused = (bool(lines) and report.has_refusals()) or (
            self._record.truncated and not self._learned
        )
        return REFUSED if self._options.fail_on_refusal and may_have_refused and code == 0 else code
