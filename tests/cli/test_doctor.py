"""`dnsproxy doctor` as a command."""

from __future__ import annotations

import json

import pytest

from dnsproxy.install.doctor import checks
from dnsproxy.install.doctor.results import failure, passed, warning


@pytest.fixture
def finds(monkeypatch):
    """Have the doctor find this and nothing else."""

    def found(*findings):
        monkeypatch.setattr(checks, "CHECKS", {"look": lambda case: iter(findings)})

    return found


def test_lines_have_a_result_a_check_and_a_hint(dnsproxy, finds):
    finds(passed("fine"), warning("hm", "do this"))
    assert dnsproxy("doctor") == (
        0, "ok     look        fine\nwarn   look        hm\n                   do this\n", "",
    )  # fmt: skip


def test_a_hint_can_be_pasted_from_a_narrow_terminal(dnsproxy, finds, monkeypatch):
    command = "iptables -I FORWARD -i lan -o wan -j ACCEPT"
    monkeypatch.setattr("dnsproxy.cli.output.room", lambda: 40)
    finds(failure("dropped", command))
    assert command in dnsproxy("doctor")[1]


def test_a_failure_ends_with_one_and_json_has_it_all(dnsproxy, finds):
    finds(failure("broken", "mend it"))
    code, out, _ = dnsproxy("doctor", "-o", "json")
    assert code == 1
    released = {"check": "look", "result": "fail", "message": "broken", "hint": "mend it"}
    assert json.loads(out) == [
        released | {"code": "look", "severity": "error", "subject": "look", "fix": "mend it"}
    ]
    assert dnsproxy("doctor")[1].startswith("FAIL   look ")


def test_a_client_is_named_once_and_has_to_be_there(dnsproxy, finds):
    finds()
    assert dnsproxy("doctor", "--netns", "x", "--pid", "1")[0] == 2
    code, _, err = dnsproxy("doctor", "--netns", "no-such-namespace")
    assert (code, "namespace no-such-namespace does not exist" in err) == (1, True)


def test_exec_is_tried_only_without_an_installation_or_for_programs(dnsproxy, monkeypatch, tmp_path):
    monkeypatch.setattr(checks, "CHECKS", {"exec": checks.sandbox})
    monkeypatch.setattr("dnsproxy.install.doctor.probes.sandbox_error", lambda: "no user namespaces")
    doctor = "doctor", "--config", tmp_path / "dnsproxy.yaml"
    assert "no user namespaces" in dnsproxy(*doctor)[1]
    (tmp_path / "dnsproxy.yaml").touch()
    assert dnsproxy(*doctor)[1] == ""
    assert json.loads(dnsproxy(*doctor, "-o", "json")[1])[0]["check"] == "exec"


@pytest.mark.parametrize("content", [b"# B\xfcro\n", "{}".encode("utf-16"), b"socket: ["])
def test_settings_that_hide_the_socket_are_no_failure_of_the_daemon(dnsproxy, monkeypatch, tmp_path, content):
    monkeypatch.setattr(checks, "CHECKS", {"settings": checks.settings, "daemon": checks.daemon})
    (tmp_path / "dnsproxy.yaml").write_bytes(content)
    rows = json.loads(dnsproxy("doctor", "--config", tmp_path / "dnsproxy.yaml", "-o", "json")[1])
    assert [row["check"] for row in rows if row["result"] == "fail"] == ["settings"]
    assert (rows[-1]["check"], rows[-1]["result"]) == ("daemon", "warn")
    assert "--socket" in rows[-1]["fix"]


def test_the_further_lines_of_a_message_stand_below_its_first(dnsproxy, finds):
    finds(failure("write:\n  clients: [host]\x1b", ""))
    assert dnsproxy("doctor")[1] == f"FAIL   look        write:\n{'':21}clients: [host]\\x1b\n"


def test_a_long_command_at_the_end_of_a_message_gets_lines_of_its_own(dnsproxy, finds):
    commands = [f"ufw allow in on br{number} to any port 53" for number in range(6)]
    fix = " && ".join(commands)
    finds(failure(f"queries are lost. To fix it, run: {fix}", fix))
    first, *lines = dnsproxy("doctor")[1].splitlines()
    assert first.endswith("To fix it, run:")
    assert [line.strip().removesuffix(" &&") for line in lines] == commands
