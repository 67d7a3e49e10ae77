"""Where the API is listened for: who gets in, and whose socket it is."""

from __future__ import annotations

import errno
import socket
import stat

import pytest
from helpers.commands.admin_world import World
from helpers.users import ORDINARY_USER, as_another_user, as_ordinary_user, give

from dnsproxy.admin import server
from dnsproxy.errors import DocumentError, NetworkError

pytestmark = [pytest.mark.loops, pytest.mark.network]

TOKEN = b"0123456789abcdef"


# -- the unix socket ------------------------------------------------------------------------------------


async def test_the_socket_is_for_owner_and_group_in_a_folder_of_its_own(tmp_path):
    path = tmp_path / "run" / "dnsproxy" / "admin.sock"
    async with server.serve(World().state, path=path):
        assert stat.S_IMODE(path.stat().st_mode) == 0o660
        assert [each.name for each in path.parent.iterdir()] == ["admin.sock"]
    assert not path.exists()


def test_a_socket_that_nobody_answers_on_is_replaced(tmp_path):
    path = tmp_path / "admin.sock"
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(path))
    server.open_socket(path).close()


def test_a_socket_that_somebody_answers_on_is_not_unless_it_is_taken_over(tmp_path):
    path = tmp_path / "admin.sock"
    with server.open_socket(path):
        with pytest.raises(NetworkError, match="another process is listening on"):
            server.open_socket(path)
        with server.open_socket(path, replace=True) as second, socket.socket(socket.AF_UNIX) as client:
            client.connect(str(path))
            second.accept()[0].close()


async def test_who_was_replaced_leaves_the_path_to_its_successor(tmp_path):
    path = tmp_path / "admin.sock"
    async with server.serve(World().state, path=path):
        second = server.open_socket(path, replace=True)
    assert path.exists()
    second.close()


def test_what_is_no_socket_is_left_alone(tmp_path):
    path = tmp_path / "admin.sock"
    path.write_text("precious")
    for replace in (False, True):
        with pytest.raises(NetworkError, match="exists and is not a socket"):
            server.open_socket(path, replace=replace)
    assert path.read_text() == "precious"


@pytest.mark.parametrize("name", ["x" * 120, "file/admin.sock"])
def test_a_path_that_no_socket_can_have_is_said(tmp_path, name):
    (tmp_path / "file").write_text("")
    with pytest.raises(NetworkError, match=r"cannot create the admin socket .*see admin\.socket"):
        server.open_socket(tmp_path / name)


def test_only_owner_and_group_may_connect(public_path):
    path = public_path / "admin.sock"

    def connect():
        with socket.socket(socket.AF_UNIX) as client:
            return client.connect_ex(str(path))

    with server.open_socket(path):
        give(path, group=4711)
        assert as_another_user(connect) == errno.EACCES
        assert as_another_user(connect, group=4711) == 0


def test_a_socket_that_cannot_be_tried_is_not_replaced(public_path):
    path = public_path / "admin.sock"
    give(public_path, ORDINARY_USER)

    def open_again():
        with pytest.raises(NetworkError, match=r"cannot tell whether .* is in use: Permission denied"):
            server.open_socket(path)

    with server.open_socket(path):
        path.chmod(0)
        as_ordinary_user(open_again)


# -- loopback ports -------------------------------------------------------------------------------------


@pytest.mark.parametrize("address", ["0.0.0.0", "192.0.2.1", "::"])
def test_only_loopback_is_listened_on(address):
    with pytest.raises(NetworkError, match="must be a loopback address"):
        server.open_port(address, 0)


def test_a_port_that_is_taken_is_said():
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(NetworkError, match=f"cannot listen on 127.0.0.1 port {port}.*in use"):
            server.open_port("127.0.0.1", port)


# -- the token ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("content", [TOKEN + b"\n", b"\xef\xbb\xbf" + TOKEN + b"\r\n"])
def test_a_token_is_one_line_that_others_cannot_read(tmp_path, content):
    file = tmp_path / "token"
    file.write_bytes(content)
    file.chmod(0o640)
    assert server.read_token(file) == TOKEN


@pytest.mark.parametrize(
    ("text", "mode", "message"),
    [
        (b"short", 0o600, "invalid token: must be one line of at least 16 characters"),
        (b"", 0o600, "invalid token"),
        (TOKEN + b"\n" + TOKEN, 0o600, "invalid token"),
        (TOKEN + b" x", 0o600, "invalid token"),
        ("grüngrüngrüngrün".encode(), 0o600, "invalid token"),
        (TOKEN + b"\xe4", 0o600, "save the file as UTF-8"),
        (TOKEN.decode().encode("utf-16"), 0o600, "iconv -f UTF-16 -t UTF-8"),
        (TOKEN, 0o604, "can be read or written by every user of this host; chmod 600 it"),
    ],
)
def test_a_token_file_that_will_not_do_is_a_fault_and_never_shown(tmp_path, text, mode, message):
    file = tmp_path / "token"
    file.write_bytes(text)
    file.chmod(mode)
    with pytest.raises(DocumentError, match=message) as caught:
        server.read_token(file)
    assert TOKEN.decode() not in str(caught.value)


def test_a_token_file_that_is_not_there(tmp_path):
    with pytest.raises(DocumentError, match="cannot be read: No such file or directory; create one with"):
        server.read_token(tmp_path / "token")
