"""Runs the steps of a set-up, for `dnsproxy init --now`."""

from __future__ import annotations

import shlex
import subprocess
from typing import TYPE_CHECKING

from dnsproxy.errors import DnsproxyError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.install.setups import Setup


def run(setup: Setup, program: Sequence[str]) -> bool:
    """Run the steps up to the first that is left to the user, and print the rest. Tell whether all ran."""
    for number, step in enumerate(setup.steps):
        rest = setup.steps[number:]
        reason = "needs an editor" if step.startswith("editor ") else setup.manual.get(step)
        if reason:
            print(f"\nStopped, because the next step {reason}. Run the rest yourself.")
            print("\nNext:", *rest, sep="\n  ")
            return False
        print(f"+ {step}", flush=True)
        command = step
        if step.startswith("dnsproxy "):  # The search path may have another program of this name, or none.
            command = shlex.join(program) + step.removeprefix("dnsproxy")
        if step == "dnsproxy status":
            command += " --brief --before-rules" if setup.sets else " --brief"
        if code := subprocess.run(["/bin/sh", "-c", command], check=False).returncode:
            print("\nNext:", *rest, sep="\n  ", flush=True)
            raise DnsproxyError(
                f"`{step.partition('   #')[0]}` failed with exit code {code}. The files are written: fix the "
                "error above, and run the steps under Next"
            )
    return True
