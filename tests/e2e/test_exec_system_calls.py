"""The system calls and files that no namespace separates. Each test only looks at the error of one call."""

import errno
import os
import pty
import subprocess
from pathlib import Path

import pytest
from helpers import needs
from helpers.sandbox.exec_host import Host

from dnsproxy.demo.lab import Lab

pytestmark = pytest.mark.kernel
HAS_VSOCK = "vsock" in Path("/proc/misc").read_text().split()

ATTEMPT = """
import fcntl, os, socket, sys, termios
for call in sys.argv[1:]:
    try:
        eval(call)
        print(0)
    except OSError as error:
        print(error.errno)
"""
# It needs no 32-bit C library. It prints one octet for each call, which is the errno.
PROGRAM_32 = r"""
static int call(int number, int first, int second, int third) {
    int result;
    __asm__ volatile("int $0x80" : "=a"(result) : "a"(number), "b"(first), "c"(second), "d"(third)
                     : "memory");
    return result < 0 ? -result : 0;
}
void _start(void) {
    static int size[2], vsock[3] = {40, 1, 0};
    char errors[] = {
        call(54, 0, 0x5413, (int)size),  /* ioctl TIOCGWINSZ */
        call(54, 0, 0x5412, (int)" "),   /* ioctl TIOCSTI */
        call(359, 2, 1, 0),              /* socket AF_INET */
        call(359, 40, 1, 0),             /* socket AF_VSOCK */
        call(102, 1, (int)vsock, 0),     /* socketcall SYS_SOCKET */
    };
    call(4, 1, (int)errors, sizeof errors);
    call(1, 0, 0, 0);
}
"""


@pytest.fixture(scope="module")
def host():
    with Lab() as lab:
        yield Host(lab)


def on_new_terminal(host, *arguments):
    """Return the output of a sandbox whose standard input is its controlling terminal."""
    ours, theirs = pty.openpty()
    with os.fdopen(ours), os.fdopen(theirs):
        command = host.enter("setsid", "--wait", "--ctty", *host.dnsproxy(*arguments))
        return subprocess.run(command, stdin=theirs, stdout=subprocess.PIPE, timeout=100, check=True).stdout


@pytest.mark.parametrize("options", [[], ["--write=."]])
def test_typing_a_vsock_and_the_settings_of_the_kernel_are_refused(host, options):
    expected = {
        "fcntl.ioctl(0, termios.TIOCGWINSZ, bytes(8))": 0,
        "fcntl.ioctl(0, termios.TIOCSTI, b' ')": errno.EPERM,
        "fcntl.ioctl(0, termios.TIOCLINUX, b' ')": errno.EPERM,
        "socket.socket(socket.AF_INET)": 0,
        "socket.socket(40)": errno.EPERM,
        "os.open('/proc/sys/kernel/core_pattern', os.O_RDONLY)": 0,
        "os.open('/proc/sys/kernel/core_pattern', os.O_WRONLY)": errno.EROFS,
        "os.open('/proc/self/oom_score_adj', os.O_WRONLY)": 0,
    }
    errors = on_new_terminal(host, *options, host.python, "-c", ATTEMPT, *expected).split()
    assert dict(zip(expected, map(int, errors), strict=True)) == expected


def test_root_gets_no_new_proc_in_which_the_settings_would_be_writable(host):
    namespaces = "unshare", "--user", "--map-root-user", "--mount", "--pid", "--fork"
    assert host.exec(*namespaces, "true").returncode == 0
    assert "mount /proc failed" in host.exec(*namespaces, "--mount-proc", "true").stderr


@pytest.mark.skipif(os.uname().machine != "x86_64", reason="the program is for x86")
def test_a_32_bit_program_is_refused_too(host):
    needs.programs("gcc")
    (host.home / "calls.c").write_text(PROGRAM_32)
    host.must("gcc", "-m32", "-nostdlib", "-static", "-fno-pic", "-fno-stack-protector", "-ocalls", "calls.c")
    *errors, of_socketcall = on_new_terminal(host, "./calls")
    assert errors == [0, errno.EPERM, 0, errno.EPERM]
    assert of_socketcall == errno.EPERM or not HAS_VSOCK
