"""`dnsproxy why`: with the daemon, by the files, and while no daemon runs."""

from __future__ import annotations

import json
import shlex

import pytest

FOUND = {
    "answer": "a.test is denied",
    "advice": '- "a.test:443"',
    "details": [{"kind": "rule", "text": "none"}],
    "fine": False,
}


def test_the_answer_comes_first_then_the_advice_and_the_evidence(dnsproxy, daemon):
    daemon.says("GET /v1/why", FOUND)
    assert dnsproxy("why", "a.test:443", "-e", "ci") == (
        1,
        'a.test is denied\n- "a.test:443"\nrule     none\n',
        "",
    )
    assert daemon.asked == ["GET /v1/why?target=a.test%3A443&endpoint=ci"]
    daemon.says("GET /v1/why", {**FOUND, "fine": True})
    code, out, _ = dnsproxy("why", "-o", "json")
    assert (code, json.loads(out)["answer"]) == (0, "a.test is denied")


def judged(dnsproxy, folder, *arguments):
    return dnsproxy("why", "--files", "--config", folder / "dnsproxy.yaml", *arguments)


@pytest.mark.parametrize(
    ("arguments", "code", "answer"),
    [
        (
            ("-e", "ci-runner", "GitHub.com."),
            0,
            "github.com goes into the sets of build/ci-runner on 443/tcp",
        ),
        (
            ("-e", "fd00::77", "any.example"),
            0,
            "any.example goes into the sets of build/ci-runner on every port",
        ),
        (
            ("-e", "10.1.0.5", "x.corp.example"),
            1,
            "build/ci-runner may resolve x.corp.example, but its addresses go into no set",
        ),
        (
            ("-e", "ci-runner", "github.com:22"),
            1,
            "github.com is not in the sets of build/ci-runner on port 22/tcp",
        ),
        (("-e", "ci-runner", "evil.example"), 1, "evil.example is denied to build/ci-runner: no rule allows"),
        (("-e", "host", "evil.example"), 0, "nothing here blocks evil.example for default/host: no policy"),
        (("-e", "203.0.113.9", "github.com"), 1, "203.0.113.9 is an unknown client"),
    ],
)
def test_the_files_alone_tell_whether_a_name_is_allowed(dnsproxy, folder, arguments, code, answer):
    found, out, err = judged(dnsproxy, folder, *arguments)
    assert (found, err) == (code, "")
    assert out.startswith(answer)


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (("-e", "ci", "x.example"), 2, "unknown endpoint 'ci'; choose one of default/host, build/ci-runner"),
        (("-e", "host", "a..example"), 2, "'a..example' has an empty label"),
        (("-e", "host", "192.0.2.1"), 2, "--files can check only names"),
        (("-e", "host", "x.example", "-c", "none.yaml"), 3, "none.yaml"),
    ],
)
def test_wrong_questions_to_the_files_are_told(dnsproxy, folder, arguments, code, message):
    found, out, err = judged(dnsproxy, folder, *arguments)
    assert (found, out) == (code, "")
    assert message in " ".join(err.split())


def test_one_of_several_clients_has_to_be_named(dnsproxy, folder, write):
    write(
        folder,
        "policies.d/tv.yaml",
        """
        apiVersion: dnsproxy/v1
        kind: Endpoint
        metadata: {name: tv}
        spec: {addresses: [10.1.0.9]}
        """,
    )
    _, _, err = judged(dnsproxy, folder, "x.example")
    assert "choose a client with --endpoint: default/host, build/ci-runner, default/tv" in " ".join(
        err.split()
    )


def test_without_a_daemon_it_says_so_and_what_the_files_tell(dnsproxy, folder, monkeypatch):
    monkeypatch.setenv("DNSPROXY_SOCKET", str(folder / "none.sock"))
    for arguments, told in (
        (("-e", "ci-runner", "evil.example"), "files    evil.example is denied to build/ci-runner"),
        (("evil.example",), "files    evil.example is denied to build/ci-runner"),
        ((), "daemon   no daemon is listening at"),
    ):
        code, out, err = dnsproxy("why", "-c", folder / "dnsproxy.yaml", *arguments)
        assert (code, err) == (4, "")
        answer, advice, *evidence = out.splitlines()
        assert answer.startswith("dnsproxy is not running")
        assert shlex.split(advice) == ["dnsproxy", "run", "--config", str(folder / "dnsproxy.yaml")]
        assert evidence[-1].startswith(told)
    _, out, _ = dnsproxy("why", "-c", folder / "dnsproxy.yaml", "-o", "json")
    assert json.loads(out)["advice"] == advice
