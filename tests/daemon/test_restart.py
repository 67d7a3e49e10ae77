"""The sockets that a daemon leaves with systemd. system/test_package.py has a real systemd."""

import os
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import dns.message
import dns.query
import pytest
import yaml
from helpers.commands.program import free_port
from helpers.patience import PATIENCE

pytestmark = pytest.mark.network

ZONE = "$ORIGIN demo.test.\n$TTL 60\n@ SOA ns hostmaster 1 60 60 60 60\nwww A 192.0.2.10\n"


class Manager:
    """The part of systemd that passes sockets to a service, and has its file descriptor store."""

    def __init__(self, folder, stack):
        self.store = []
        self._folder, self._stack = folder, stack
        self._channel = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self._channel.bind(str(folder / "notify"))
        self._channel.settimeout(PATIENCE)
        (folder / "policies.d").mkdir()
        (folder / "policies.d/host.yaml").write_text(
            "{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: host}}"
        )
        (folder / "zone").write_text(ZONE)

    @contextmanager
    def service(self, listen, of_socket_unit=()):
        """Run the daemon, which is ready when the block begins, and stopped after it."""
        settings = {
            "listen": [listen],
            "upstream": {"zone": "zone"},
            "sets": {"backend": "show"},
            "state": {"directory": None},
            "admin": {"socket": None},
        }
        (self._folder / "dnsproxy.yaml").write_text(yaml.safe_dump(settings))
        with self._start(of_socket_unit) as daemon:
            try:
                while not self._receive().startswith(b"READY=1"):
                    pass
                yield
            finally:
                daemon.terminate()
        assert daemon.returncode == 0
        self._channel.sendto(b"ended", self._channel.getsockname())
        while self._receive() != b"ended":
            pass

    def _start(self, of_socket_unit):
        descriptors = [sock.fileno() for sock in (*of_socket_unit, *self.store)]
        names = ["dnsproxy.socket"] * len(of_socket_unit) + ["stored"] * len(self.store)
        script = "".join(f"exec {new}<&{old} {old}<&-; " for new, old in enumerate(descriptors, 3))
        script += 'LISTEN_PID=$$ exec "$0" -m dnsproxy run --config dnsproxy.yaml'
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(sys.path),
            "NOTIFY_SOCKET": self._channel.getsockname(),
            "FDSTORE": "253",
            "LISTEN_FDS": str(len(descriptors)),
            "LISTEN_FDNAMES": ":".join(names),
        }
        command = ["bash", "-c", script, sys.executable]
        return subprocess.Popen(command, cwd=self._folder, env=environment, pass_fds=descriptors)

    def _receive(self):
        message, descriptors, _, _ = socket.recv_fds(self._channel, 4096, 253)
        self.store += [self._stack.enter_context(socket.socket(fileno=each)) for each in descriptors]
        if message.startswith(b"FDSTOREREMOVE=1"):
            while self.store:
                self.store.pop().close()
        return message


@pytest.fixture
def systemd(tmp_path):
    with ExitStack() as stack:
        yield Manager(tmp_path, stack)


def test_a_query_between_two_daemons_is_answered(systemd):
    port, query = free_port(), dns.message.make_query("www.demo.test", "A")
    with systemd.service(f"127.0.0.1:{port}"):
        pass
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(PATIENCE)
        client.sendto(query.to_wire(), ("127.0.0.1", port))
        with systemd.service(f"127.0.0.1:{port}"):
            assert query.is_response(dns.message.from_wire(client.recv(512)))
            assert len(systemd.store) == 2, "a crash would leave one socket for UDP, and one for TCP"


def test_the_port_of_a_former_address_is_freed(systemd):
    former, port = free_port(), free_port()
    with systemd.service(f"127.0.0.1:{former}"):
        pass
    with systemd.service(f"127.0.0.1:{port}"), pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", former), PATIENCE).close()
    assert {sock.getsockname()[1] for sock in systemd.store} == {port}


def test_the_sockets_of_a_socket_unit_are_not_stored(systemd):
    """That unit could not bind them again if it is restarted together with the service."""
    port = free_port()
    with socket.socket(type=socket.SOCK_DGRAM) as passed:
        passed.bind(("127.0.0.1", port))
        with systemd.service(f"127.0.0.1:{port}", [passed]):
            dns.query.udp(dns.message.make_query("www.demo.test", "A"), "127.0.0.1", PATIENCE, port)
    assert systemd.store == []
