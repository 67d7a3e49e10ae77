"""Asking the daemon, and every way in which that fails."""

from __future__ import annotations

import os
import resource
import threading
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
from helpers.commands.fake_daemon import FakeDaemon, deaf
from helpers.patience import PATIENCE

from dnsproxy.cli import client
from dnsproxy.cli.client import DEFAULT_SOCKET, Admin, FaultsError, connect
from dnsproxy.errors import DnsproxyError, DocumentError, NetworkError, WrongError


def test_an_answer_is_its_value_and_parameters_are_escaped(daemon):
    daemon.says("GET /v1/lookups", [1, 2])
    admin = Admin(daemon.path)
    assert admin.get("/v1/lookups", matchpattern="*.a&b", endpoint=None, dry_run="true") == [1, 2]
    daemon.says("GET /v1/why/fd00%3A%3A1%2F8", {})
    assert admin.get("/v1/why", "fd00::1/8") == {}
    assert daemon.asked[0] == "GET /v1/lookups?matchpattern=%2A.a%26b&dry-run=true"


def test_lines_come_one_by_one(daemon):
    daemon.says("GET /v1/events", '{"a": 1}\n\n{"a": 2}\n')
    assert list(Admin(daemon.path).lines("/v1/events")) == [{"a": 1}, {"a": 2}]


def test_a_line_is_there_before_the_stream_ends(tmp_path):
    read = threading.Event()
    with deaf(tmp_path / "x") as listener:

        def answer():
            with listener.accept()[0] as peer:
                peer.recv(1000)
                peer.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\n[1]\n[\r\n")
                read.wait(PATIENCE)
                peer.send(b"3\r\n2]\n\r\n0\r\n\r\n")

        thread = threading.Thread(target=answer)
        thread.start()
        lines = Admin(tmp_path / "x").lines("/v1/events")
        assert next(lines) == [1]
        read.set()
        assert list(lines) == [[2]]
        thread.join()


@pytest.mark.parametrize(
    ("status", "body", "kind", "code", "message"),
    [
        (404, {"error": "no endpoint x"}, WrongError, 2, "no endpoint x"),
        (400, {"error": "no pattern"}, WrongError, 2, "no pattern"),
        (409, {"error": "in the way"}, DnsproxyError, 1, "in the way"),
        (
            422,
            {"error": "faults", "faults": ["a:1:2: x", "b:1:1: y"]},
            FaultsError,
            3,
            "faults:\na:1:2: x\nb:1:1: y",
        ),
        (503, {"failing": [{"reason": "no rules"}]}, DnsproxyError, 1, "the daemon is not ready: no rules"),
        (500, "oh", DnsproxyError, 1, "the daemon responded with 500 Internal Server Error without a reason"),
    ],
)
def test_a_refusal_is_an_error_with_its_sentence(daemon, status, body, kind, code, message):
    daemon.says("GET /v1/x", body, status=status)
    with pytest.raises(kind) as raised:
        Admin(daemon.path).get("/v1/x")
    assert (raised.value.exit_code, str(raised.value)) == (code, message)


def test_an_answer_that_ends_in_the_middle_is_an_error(daemon):
    daemon.says("GET /v1/x", "[\n", whole=False)
    with pytest.raises(NetworkError, match="is incomplete"):
        Admin(daemon.path).get("/v1/x")
    daemon.says("GET /v1/events", '{"a": 1}\n', whole=False)
    with pytest.raises(NetworkError, match="is incomplete"):
        list(Admin(daemon.path).lines("/v1/events"))


def test_where_nobody_listens_it_says_how_to_find_or_start_one(tmp_path):
    for path in (tmp_path / "none.sock", tmp_path / "left.sock"):
        if path.name == "left.sock":
            deaf(path).close()
        with pytest.raises(NetworkError, match=r"no daemon is listening at .*--socket") as raised:
            Admin(path).get("/v1/status")
        assert raised.value.exit_code == 4


def test_without_rights_it_says_who_may_ask(monkeypatch, tmp_path):
    def refused(*_):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(client.UnixConnection, "connect", refused)
    with pytest.raises(DnsproxyError, match=r"permission denied on .* for user") as raised:
        Admin(tmp_path / "x").get("/v1/status")
    assert raised.value.exit_code == 5


@pytest.mark.parametrize(
    ("said", "message"),
    [(b"220 mail\r\n", "is not the admin socket"), (b"", "stopped before it responded")],
)
def test_somebody_who_speaks_something_else_or_nothing_is_told_apart(tmp_path, said, message):
    with deaf(tmp_path / "x") as listener:

        def answer():
            with listener.accept()[0] as peer:
                peer.recv(1000)
                peer.send(said)

        thread = threading.Thread(target=answer)
        thread.start()
        with pytest.raises(NetworkError, match=message):
            Admin(tmp_path / "x").get("/v1/status")
        thread.join()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("listen: []", DEFAULT_SOCKET),
        ("admin: {socket: /x/y}", Path("/x/y")),
        ("upstream: {mark: 4}", DEFAULT_SOCKET),
        ("# admin.socket", DEFAULT_SOCKET),
    ],
)
def test_the_socket_is_that_of_the_settings(tmp_path, text, expected):
    (tmp_path / "c.yaml").write_text(text)
    assert connect(None, tmp_path / "c.yaml").path == expected


def test_a_relative_socket_is_beside_the_settings_and_a_named_one_wins(tmp_path):
    (tmp_path / "c.yaml").write_text("admin: {socket: run/a.sock}")
    assert connect(None, tmp_path / "c.yaml").path == tmp_path / "run" / "a.sock"
    assert connect(Path("/mine"), tmp_path / "none.yaml").path == Path("/mine")


@pytest.mark.parametrize(
    ("text", "kind", "message"),
    [
        ("admin: {socket: null}", NetworkError, "admin.socket is null"),
        ("socket: [", DocumentError, "it is not a settings file"),
        ("- socket", DocumentError, "it is not a settings file"),
    ],
)
def test_settings_without_a_socket_are_told(tmp_path, text, kind, message):
    (tmp_path / "c.yaml").write_text(text)
    with pytest.raises(kind, match=message):
        connect(None, tmp_path / "c.yaml")
    with pytest.raises(DocumentError, match="No such file"):
        connect(None, tmp_path / "none.yaml")


def test_the_fake_ends_with_its_test(tmp_path):
    with FakeDaemon(tmp_path / "a.sock") as fake:
        assert fake.find("GET", "/v1/none")[0] == 404


def test_init_is_not_advised_beside_settings_in_another_place(tmp_path, monkeypatch):
    monkeypatch.setattr(client, "DEFAULT_SOCKET", tmp_path / "admin.sock")
    monkeypatch.setattr(client, "DEFAULT_CONFIG", tmp_path / "dnsproxy.yaml")
    (tmp_path / "mine.yaml").touch()
    with pytest.raises(NetworkError, match="`dnsproxy run`"):
        client.connect(None, tmp_path / "mine.yaml").get("/v1/status")


def test_init_is_advised_until_there_are_settings(tmp_path, monkeypatch):
    monkeypatch.setattr(client, "DEFAULT_SOCKET", tmp_path / "admin.sock")
    monkeypatch.setattr(client, "DEFAULT_CONFIG", tmp_path / "dnsproxy.yaml")
    with pytest.raises(NetworkError, match="`dnsproxy init`"):
        Admin(client.DEFAULT_SOCKET).get("/v1/status")
    client.DEFAULT_CONFIG.touch()
    with pytest.raises(NetworkError, match="`systemctl start dnsproxy`"):
        Admin(client.DEFAULT_SOCKET).get("/v1/status")


@pytest.fixture
def slow_reload(daemon, monkeypatch):
    """Let the response to a reload wait until the returned event is set."""
    monkeypatch.setattr(client, "_PROBE", 0.01)
    is_done, find = threading.Event(), daemon.find
    daemon.says("POST /v1/reload", {})

    def find_late(method, path):
        if method == "POST":
            is_done.wait(PATIENCE)
        return find(method, path)

    monkeypatch.setattr(daemon, "find", find_late)
    yield is_done
    is_done.set()


def let_each_probe_take(monkeypatch, seconds, on_time=lambda now: None):
    clock = count(0, seconds / 2)  # The client looks at the clock twice for each probe that is answered.

    def monotonic():
        on_time(now := next(clock))
        return now

    monkeypatch.setattr(client, "time", SimpleNamespace(monotonic=monotonic))


def test_reload_waits_for_minutes_while_the_daemon_answers_other_requests(dnsproxy, slow_reload, monkeypatch):
    def finish_after_five_minutes(now):
        if now >= 300:
            monkeypatch.setattr(client, "_PROBE", PATIENCE)
            slow_reload.set()

    let_each_probe_take(monkeypatch, 10, finish_after_five_minutes)
    code, out, err = dnsproxy("reload")
    assert (code, out) == (0, "reloaded: the settings and policies are in effect\n")
    assert err == "dnsproxy: waiting for the daemon to apply the change\n"


@pytest.mark.usefixtures("slow_reload")
def test_reload_gives_up_after_ten_minutes_and_says_that_the_edit_may_apply(dnsproxy, daemon, monkeypatch):
    let_each_probe_take(monkeypatch, 10)
    code, _, err = dnsproxy("reload")
    assert (code, daemon.asked.count("GET /livez")) == (4, 60)
    assert "has not finished after 10 minutes, but the change may still apply" in err


def test_reload_gives_up_after_a_minute_if_the_daemon_answers_nothing(dnsproxy, tmp_path, monkeypatch):
    monkeypatch.setattr(client, "_PROBE", 0.01)
    monkeypatch.setattr(client, "ANSWER", 0.05)
    with deaf(tmp_path / "x"):
        code, _, err = dnsproxy("reload", "--socket", tmp_path / "x")
    assert code == 4
    assert "is it stopped or overloaded? The change may still apply" in err
    assert "waiting" not in err


def test_reload_works_in_a_program_with_over_a_thousand_open_files(dnsproxy, daemon):
    daemon.says("POST /v1/reload", {})
    limits = _, highest = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (highest, highest))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        for _ in range(1024):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        assert dnsproxy("reload") == (0, "reloaded: the settings and policies are in effect\n", "")
