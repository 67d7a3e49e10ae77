"""The commands that `make run` prints, pasted into a shell."""

import re
import shutil
import sys

import pytest
from helpers import needs
from helpers.commands.command_line import TREE
from helpers.patience import wait_for

from dnsproxy.demo.lab import Lab

pytestmark = pytest.mark.kernel


# An interactive zsh does not take `#` for the start of a comment.
@pytest.mark.parametrize("shell", ["bash --norc -i", "zsh --no-rcs -i"])
def test_the_printed_commands_work(shell):
    needs.programs("dig", shell.split()[0])
    commands = re.findall(r"^    (\S.*\n)", (TREE / "config/demo.d/NEXT").read_text(), re.MULTILINE)
    with Lab() as lab:
        shutil.copytree(TREE / "config", lab.directory / "config", ignore=shutil.ignore_patterns("*.sock"))
        (lab.directory / ".venv").symlink_to(sys.prefix)
        machine, log = lab.namespace("machine"), lab.directory / "log"
        in_checkout = "env", f"--chdir={lab.directory}", f"HOME={lab.directory}"
        machine.popen(*in_checkout, ".venv/bin/dnsproxy", "run", "--config=config/demo.yaml", log=log)
        wait_for(lambda: re.search(r"\bready\b", log.read_text()), "the demo")
        # Without a session of its own, an interactive shell would take over the terminal of the tests.
        said = machine.run(*in_checkout, "setsid", "--wait", *shell.split(), stdin="".join(commands)).stdout
    assert re.findall(r"status: (\w+)", said) == ["NOERROR", "NOERROR", "NXDOMAIN"]
    explained = said.partition("secret.demo.test is denied")[2]
    assert "dnsproxy allow secret.demo.test" in explained
    assert "198.51.100.10" in explained, "the list of learned addresses"
