"""Uploads under `dnsproxy exec`, when the line or the server is slower than the command."""

import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from helpers import needs
from helpers.sandbox.exec_host import Host
from helpers.sandbox.exec_peers import WWW

from dnsproxy.demo.lab import Lab

pytestmark = pytest.mark.kernel
PATIENCE = 60
# It ends as soon as all buffers are full, and prints how much it has sent.
FILL = """
import socket, sys
sock, sent = socket.create_connection(sys.argv[1:]), 0
sock.settimeout(1)
try:
    while True:
        sent += sock.send(bytes(65536))
except TimeoutError:
    print(sent)
"""
IMPATIENT = """
import runpy, dnsproxy.sandbox.relay
dnsproxy.sandbox.relay.STALLED = 2
runpy.run_module("dnsproxy", run_name="__main__")
"""


@pytest.fixture(scope="module")
def host():
    with Lab() as lab:
        yield Host(lab)


@pytest.fixture
def listener(host):
    with host.far.call(lambda: socket.create_server((WWW, 0))) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32_768)
        listener.settimeout(PATIENCE)
        yield listener


def filling(host, listener):
    return host.python, "-Sc", FILL, *listener.getsockname()


def read_to_end(peer):
    peer.settimeout(PATIENCE)
    with peer.makefile("rb") as stream:
        return len(stream.read())


@contextmanager
def impatient_upload(host, listener):
    """Yield the future of a run that gives up after two seconds, and the server's socket."""
    command = host.python, "-c", IMPATIENT, "exec", "--allow", WWW, *filling(host, listener)
    with ThreadPoolExecutor() as pool:
        run = pool.submit(host.run, *command)
        with listener.accept()[0] as peer:
            yield run, peer


def test_a_command_gets_little_further_ahead_of_a_slow_line_than_without_us(host, listener):
    slow = "root", "tbf", "rate", "4mbit", "burst", "16k", "latency", "50ms"
    needs.command("slow a link down", "unshare", "--net", "tc", "qdisc", "add", "dev", "lo", *slow)
    host.near.run("tc", "qdisc", "add", "dev", "far", *slow)
    try:
        direct = int(host.must(*filling(host, listener)))
        listener.accept()[0].close()
        with impatient_upload(host, listener) as (run, _):
            assert int(run.result().stdout) < direct + 1_500_000
    finally:
        host.near.run("tc", "qdisc", "del", "dev", "far", "root")


def test_all_arrives_at_a_server_that_still_reads_slowly_after_the_commands_end(host, listener):
    # With so large a buffer, the relay can write again only after the server has read a megabyte.
    usual = host.near.run("sysctl", "-n", "net.ipv4.tcp_wmem").stdout.strip()
    host.near.run("sysctl", "net.ipv4.tcp_wmem=4096 4000000 4000000")
    try:
        with impatient_upload(host, listener) as (run, peer):
            received = 0
            for _ in range(60):
                received += len(peer.recv(10_000))
                time.sleep(0.1)  # This is the server's pace.
            received += read_to_end(peer)
    finally:
        host.near.run("sysctl", f"net.ipv4.tcp_wmem={usual}")
    assert received == int(run.result().stdout)
    assert "lost" not in run.result().stderr


def test_a_server_that_never_reads_is_given_up_and_does_not_take_a_part_for_the_whole(host, listener):
    with impatient_upload(host, listener) as (run, peer):
        assert "the last data of the command was lost" in run.result().stderr
        with pytest.raises(ConnectionResetError):
            read_to_end(peer)


def test_a_long_wait_for_a_server_is_explained_and_ctrl_c_ends_it(host, listener):
    script = f"{host.quoted_python} -Sc '{FILL}' {WWW} {listener.getsockname()[1]}"
    with host.started(script, "--allow", WWW) as process:
        assert "waiting for a server" in process.stderr.readline()
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE) == -signal.SIGINT


def test_a_run_that_is_stopped_does_not_wait_a_minute_for_a_stalled_server(host, listener):
    script = f"{host.quoted_python} -Sc '{FILL}' {WWW} {listener.getsockname()[1]}; read"
    with host.started(script, "--allow", WWW) as process:
        process.terminate()
        assert "a server accepted no data for 10 s" in process.stderr.read()


def test_a_command_can_still_write_much_to_its_own_loopback_before_it_reads(host):
    script = """
import socket
listener = socket.create_server(("127.0.0.1", 0))
socket.create_connection(listener.getsockname(), 10).sendall(bytes(2_000_000))
"""
    done = host.exec(host.python, "-Sc", script)
    assert done.returncode == 0, done.stderr
