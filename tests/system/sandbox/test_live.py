"""A sandbox while it runs: its log, entries from outside and published ports; and its results for CI."""

import json
import shlex
import subprocess
from pathlib import Path

import pytest
from helpers.sandbox.exec_host import ask, outside, probe, shell
from helpers.sandbox.exec_peers import OTHER
from system.box import require, run, wait_for

REFUSED, RESET = "ConnectionRefusedError", "ConnectionResetError"


def test_the_log_has_each_refusal_at_once_and_its_entry_works_from_outside(host):
    log = host.home / "refused.log"
    probes = {
        "tcp www.example.test 7000": (REFUSED, "hello"),
        f"udp {OTHER} 67": ("OSError", "hello"),
        "tcp other.test 7000": ("gaierror", "hello"),
        "tls www.example.test neighbour.example.test": (RESET, "TLSv1.3"),
    }
    with shell(host, "--allow=www.example.test:443", "--name=agent", f"--log={log}") as process:
        for count, (text, (refused, allowed)) in enumerate(probes.items(), 1):
            assert [probe(host, process, text) for _ in range(2)] == [refused] * 2
            wait_for(lambda count=count: len(log.read_text().splitlines()) == count, "one more line", 30)
            entry = json.loads(log.read_text().splitlines()[-1])["allow"]
            done = outside(host, "allow", entry, "--exec", "agent")
            assert done.stdout == f"allowed {entry} in agent until the command ends\n", done.stderr
            assert probe(host, process, text) == allowed
        invalid = outside(host, "allow", "a b", "--exec", "agent")
        assert (invalid.returncode, "'a b'" in invalid.stderr) == (2, True)
        assert probe(host, process, "tcp other.test 7000") == "hello"


def test_an_entry_ends_after_its_time_and_no_list_is_read_again(host):
    (host.home / "list").write_text("www.example.test\n")
    with shell(host, "--allow-file=list", "--name=timed") as process:
        ask(process, "echo six.example.test >list")
        assert outside(host, "allow", "other.test", "--exec", "timed").returncode == 0
        assert probe(host, process, "tcp other.test 7000") == "hello"
        assert probe(host, process, "tcp six.example.test 7000") == "gaierror"
        done = outside(host, "allow", "other.test", "--for", "1s", "--exec", "timed")
        assert done.stdout == "allowed other.test in timed for 1 s\n", done.stderr
        wait_for(lambda: probe(host, process, f"tcp {OTHER} 7000") == REFUSED, "the end", 60)


def test_monitor_shows_refusals_of_the_proxy_and_of_the_relay(host):
    output = host.home.parent / "monitor.log"
    with shell(host, "--allow=www.example.test", "--name=watched") as process, output.open("w") as file:
        command = host.enter(
            host.python, "-m", "dnsproxy", "monitor", "--exec", "watched", "--verdict=denied"
        )
        with subprocess.Popen(command, stdout=file, stderr=file) as monitor:
            try:
                wait_for(lambda: probe(host, process, "tcp other.test 1") and output.read_text(), "a line")
                probe(host, process, "tls www.example.test neighbour.example.test")
                wait_for(
                    lambda: "443 tcp (server name neighbour.example.test" in output.read_text(),
                    "the TLS name",
                )
            finally:
                process.communicate("", 60)
                monitor.wait(60)
    assert " denied  default/command other.test " in output.read_text()


def fetch(host, address, port):
    return host.run("curl", "-sm", "20", f"http://{address}:{port}/repo/hello").stdout


@pytest.mark.parametrize(("option", "bound", "port"), [("8101", "::1", 8101), ("auto", "127.0.0.1", 8102)])
def test_a_published_server_is_reached_on_the_hosts_loopback_alone(host, option, bound, port):
    with shell(host, f"--publish={option}", "--host-port=7000") as process:
        assert fetch(host, "127.0.0.1", port) == ""
        server = f"{host.quoted_python} -m http.server -b {bound} {port}"
        ask(process, f"{server} >/dev/null 2>&1 & echo $! >server.pid")
        wait_for(lambda: fetch(host, "127.0.0.1", port) == "hello\n", "the server", 60)
        assert (fetch(host, "[::1]", port), fetch(host, "192.0.2.2", port)) == ("hello\n", "")
        ask(process, "kill $(cat server.pid)")
        if option == "auto":
            wait_for(lambda: f":{port} " not in host.run("ss", "-tln").stdout, "the port to close", 60)
        assert process.communicate("", 60) == ("", "")


@pytest.mark.parametrize(
    ("script", "code"),
    [
        ("getent hosts www.example.test", 0),
        ("getent hosts other.test; true", 123),
        ("getent hosts other.test", 2),
    ],
)
def test_a_refusal_fails_only_a_command_that_succeeds(host, script, code):
    assert host.exec("--allow=www.example.test", "--fail-on-refusal", "sh", "-c", script).returncode == code


def test_the_job_of_the_guide_passes_actionlint_and_its_step_writes_a_summary(host, tmp_path):
    require("actionlint")
    workflow = (Path(__file__).parents[3] / "config/github/build.yaml").read_text()
    (tmp_path / "build.yml").write_text(workflow)
    assert run("actionlint", tmp_path / "build.yml").stdout == ""
    step = " ".join(workflow.partition("dnsproxy exec")[2].replace("\\\n", "").split())
    ours = shlex.join(host.dnsproxy())
    job = host.home / "job"
    run(*host.enter("mkdir", job))
    variables = f"GITHUB_STEP_SUMMARY={host.home}/summary.md", f"RUNNER_TEMP={host.home}"
    variables += (f"GITHUB_OUTPUT={host.home}/outputs",)
    host.must("touch", "outputs")
    build = f"{host.quoted_python} ~/exec_peers.py 'tcp www.example.test 7000'"
    odd = "dig +short 'a`|b.test' >/dev/null"
    for recipe, command, code in (
        (build, f"rm -f ~/egress.yaml; {ours} --learn ~/egress.yaml -- make", 0),
        (f"{build}; echo version=1 >>$$GITHUB_OUTPUT", f"{ours} {step}", 0),
        (f"{build}; {odd}", f"{ours} {step}", 123),
    ):
        (job / "Makefile").write_text(f"all:\n\t{recipe}\n")
        done = host.run("env", "-C", job, *variables, "sh", "-c", command)
        assert done.returncode == code, done.stderr
        assert "note" not in done.stderr
    assert (host.home / "outputs").read_text() == "version=1\n"
    reached = "| Reached | Connections |\n| --- | --- |\n| `www.example.test:7000/tcp` | 1 |\n\n"
    assert (host.home / "summary.md").read_text() == (
        f"### dnsproxy: nothing refused, 1 reached\n\n{reached}"
        "### dnsproxy: 1 refused, 1 reached\n\n"
        "| Refused | Reason | Entry that allows it |\n| --- | --- | --- |\n"
        f"| `a\\096\\124b.test` | not allowed |  |\n\n{reached}"
    )
