"""The filter for the ABIs that this machine cannot run. libseccomp knows the numbers of their calls."""

import ctypes
import struct
import termios

import pytest

from dnsproxy.linux import seccomp

ALLOW, AF_INET, AF_VSOCK = 0x7FFF0000, 2, 40


def is_allowed(abi, call, *arguments, has_vsock=True):
    """Run the filter as the kernel does."""
    try:
        library = ctypes.CDLL("libseccomp.so.2")
    except OSError:
        pytest.skip("this needs libseccomp")
    library.seccomp_arch_resolve_name.restype = ctypes.c_uint32
    token = library.seccomp_arch_resolve_name(abi.encode())
    number = library.seccomp_syscall_resolve_name_arch(ctypes.c_uint32(token), call.encode())
    assert number >= 0
    # The kernel reports the architecture of x32 as that of x86-64.
    architecture = library.seccomp_arch_resolve_name(b"x86_64") if abi == "x32" else token
    data = struct.pack(f"<IIQ{len(arguments)}Q", number, architecture, 0, *arguments)
    instructions = list(struct.iter_unpack("HBBI", seccomp.program(has_vsock=has_vsock)))
    loaded, at = 0, 0
    while True:
        code, if_true, if_false, operand = instructions[at]
        at += 1
        if code == 0x20:
            (loaded,) = struct.unpack_from("<I", data, operand)
        elif code == 0x15:
            at += if_true if loaded == operand else if_false
        else:
            return operand == ALLOW


@pytest.mark.parametrize("abi", ["x86_64", "x32", "aarch64", "arm"])
def test_only_typing_and_vsocks_are_refused(abi):
    assert not is_allowed(abi, "ioctl", 0, termios.TIOCSTI)
    assert not is_allowed(abi, "ioctl", 0, 1 << 32 | termios.TIOCSTI)  # The kernel ignores the upper half.
    assert not is_allowed(abi, "ioctl", 0, termios.TIOCLINUX)
    assert not is_allowed(abi, "socket", AF_VSOCK)
    assert not is_allowed(abi, "io_uring_setup")
    assert is_allowed(abi, "ioctl", 0, termios.TIOCSPGRP)
    assert is_allowed(abi, "socket", AF_INET)
    assert is_allowed(abi, "read", AF_VSOCK, termios.TIOCSTI)


def test_a_machine_without_vsock_keeps_io_uring_and_the_sockets_of_32_bit_programs():
    for call in "socketcall", "io_uring_setup":
        assert not is_allowed("x86", call, 1)
        assert is_allowed("x86", call, 1, has_vsock=False)
