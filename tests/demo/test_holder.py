"""The holder ends no process outside the namespace that it has created. test_lab.py has its cleanup.

Each test has a PID namespace of its own, so a broken holder can only end the processes of that test.
"""

import shlex
import subprocess
import sys

import pytest
from helpers.patience import PATIENCE

pytestmark = pytest.mark.kernel

WITHOUT_PTRACE = "setpriv --bounding-set=-sys_ptrace"
WITHOUT_NAMESPACES = "setpriv --bounding-set=-sys_ptrace,-sys_admin"


def run_beside_a_bystander(call, rights="", wrapper=""):
    """Call a function of the holder, check that a process with equal rights survives, and return the output.

    Their parent keeps all capabilities, so a holder with fewer cannot inspect it.
    """
    python = shlex.join([sys.executable, "-c", f"from dnsproxy.demo import holder; holder.{call}"])
    script = f"""
        coproc {rights} cat
        echo started >&${{COPROC[1]}}; read <&${{COPROC[0]}}
        {rights} {wrapper} {python} 2>&1
        echo alive >&${{COPROC[1]}}; read <&${{COPROC[0]}}
    """
    command = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc", "bash", "-c", script]
    done = subprocess.run(command, input="", capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert done.returncode == 0, f"the bystander was killed: {done.stderr}"
    return done.stdout


@pytest.mark.parametrize("rights", ["", WITHOUT_PTRACE])
def test_it_leaves_the_namespace_in_which_it_was_started_alone(tmp_path, rights):
    assert run_beside_a_bystander(f"main('{tmp_path}')", rights) == "ready\n"
    assert not tmp_path.exists()


def test_it_does_nothing_if_it_cannot_create_a_namespace(tmp_path):
    assert "Operation not permitted" in run_beside_a_bystander(f"main('{tmp_path}')", WITHOUT_NAMESPACES)
    assert tmp_path.exists()


def test_it_refuses_a_proc_whose_numbers_mean_other_processes(tmp_path):
    output = run_beside_a_bystander(f"main('{tmp_path}')", wrapper="unshare --pid --fork")
    assert "/proc belongs to another PID namespace" in output


def test_a_sweep_without_a_namespace_ends_nothing():
    assert run_beside_a_bystander("sweep()") == ""
