"""A machine of its own for real programs: box.sh, driven from Python."""

import subprocess
import time
from pathlib import Path

import pytest
from helpers import needs

SCRIPT = Path(__file__).with_name("box.sh")


require = needs.programs


def run(*command, check=True, timeout=120, **options):
    """Run a command to its end. If it fails, the test fails with its output."""
    words = list(map(str, command))
    options.setdefault("input", "")
    done = subprocess.run(words, capture_output=True, text=True, timeout=timeout, check=False, **options)
    if check and done.returncode:
        pytest.fail(f"{' '.join(words)}: exit code {done.returncode}\n{done.stdout}{done.stderr}")
    return done


def wait_for(condition, what, timeout=120):
    """Return the first true result of `condition`."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        if time.monotonic() > deadline:
            pytest.fail(f"waited {timeout} s for {what}")
        time.sleep(0.2)
    return result


class Box:
    """Private mounts, network, processes and cgroups, for the time of a `with`. `parent`: inside that box.

    Its /etc, /opt, /run and /var are its own; all other folders are the host's. The name of `directory` is
    its host name.
    """

    def __init__(self, directory, parent=None):
        self.directory = Path(directory)
        self._outside = parent.enter if parent else []
        self.enter = [*self._outside, str(self.directory / "in")]  # put before a command to run it inside
        self._processes = []

    def __enter__(self):
        require("unshare", "nsenter", "ip", "tini")
        if any(map(SCRIPT.is_relative_to, ("/var", "/run"))):
            pytest.fail("a box has its own /var and /run, so it cannot see this checkout: move it elsewhere")
        pid = self.directory / "pid"
        pid.unlink(missing_ok=True)
        # Process 1 ends with its input, so the box ends also if the tests are killed.
        command = [*self._outside, SCRIPT, self.directory, "tini", "cat"]
        self._init = subprocess.Popen(command, stdin=subprocess.PIPE)
        wait_for(lambda: self._init.poll() is not None or (pid.exists() and pid.read_text()), "the box")
        assert self._init.poll() is None, "the box did not start"
        return self

    def __exit__(self, *error):
        self._init.stdin.close()
        for process in (self._init, *self._processes):
            process.wait(60)

    def run(self, *command, **options):
        return run(*self.enter, *command, **options)

    def sh(self, script, **options):
        """Run shell commands up to the first that fails, and return their output."""
        return self.run("bash", "-euc", script, **options).stdout

    def succeeds(self, *command):
        return self.run(*command, check=False).returncode == 0

    def write(self, path, text):
        self.run("sh", "-c", 'mkdir -p "${0%/*}" && cat >"$0"', path, input=text)

    def start(self, name, *command):
        """Start a program that runs until `stop(name)` or the end of the box. `log(name)` has its output."""
        words = [
            *self.enter,
            "sh",
            "-c",
            'echo $$ >"$0"; exec "$@"',
            f"/run/box-{name}.pid",
            *map(str, command),
        ]
        with (self.directory / f"{name}.log").open("w") as log:
            process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._processes.append(process)
        return process

    def stop(self, name, signal="TERM"):
        self.sh(f"pid=$(cat /run/box-{name}.pid); kill -{signal} $pid; tail -s 0.1 --pid $pid -f /dev/null")

    def log(self, name):
        return (self.directory / f"{name}.log").read_text(errors="replace")
