"""The logs of the daemons that tests have started. conftest.py adds their ends to the report of a failure."""

from pathlib import Path

SHOWN_LINES = 40

# Each log stays open, because a test may have removed its folder by the time that its failure is reported.
_logs = {}


def watch(process, path):
    """Remember the log of a process until the end of the test during which it ends."""
    _logs[process] = Path(path).open(errors="replace")  # noqa: SIM115 - `forget` closes it


def ends():
    """Return the last lines of each log, by a title. If two daemons had one file, the title has the later."""
    by_path = {log.name: (process, log) for process, log in _logs.items()}
    sections = {}
    for path, (process, log) in by_path.items():
        state = "running" if process.poll() is None else f"exit code {process.returncode}"
        log.seek(0)
        sections[f"End of {path} ({state})"] = "".join(log.readlines()[-SHOWN_LINES:])
    return sections


def forget(*, also_running=False):
    """Close the logs of the processes that have ended."""
    for process in list(_logs):
        if also_running or process.poll() is not None:
            _logs.pop(process).close()
