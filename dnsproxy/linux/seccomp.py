"""A filter for the system calls that lead out of all namespaces.

With TIOCSTI or TIOCLINUX, a process types into its terminal, where the user's shell later reads the keys.
A vsock leads to the hypervisor of a virtual machine, or to the guests of a host.
"""

from __future__ import annotations

import ctypes
import errno
import struct
import termios
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.linux import libc

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


class _Abi(NamedTuple):
    """The numbers of some system calls. A process can use every ABI that its kernel has."""

    architecture: int  # AUDIT_ARCH_*, linux/audit.h
    ioctl: int
    socket: int
    io_uring_setup: int = 425
    socketcall: int | None = None


_X32: Final = 0x40000000  # __X32_SYSCALL_BIT
_ABIS: Final = (
    _Abi(0xC000003E, ioctl=16, socket=41),  # x86-64
    _Abi(0xC000003E, ioctl=_X32 + 514, socket=_X32 + 41, io_uring_setup=_X32 + 425),  # x32
    _Abi(0x40000003, ioctl=54, socket=359, socketcall=102),  # i386
    _Abi(0xC00000B7, ioctl=29, socket=198),  # arm64
    _Abi(0x40000028, ioctl=54, socket=281),  # arm
)
_AF_VSOCK, _SYS_SOCKET = 40, 1  # linux/socket.h, linux/net.h

# Offsets in `struct seccomp_data`. Those of the arguments lead to their lower half, and the kernel ignores
# the upper half of the arguments that we compare.
_NUMBER, _ARCHITECTURE, _FIRST_ARGUMENT, _SECOND_ARGUMENT = 0, 4, 16, 24
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06  # linux/bpf_common.h
_ALLOW, _REFUSE = 0x7FFF0000, 0x00050000 | errno.EPERM  # SECCOMP_RET_*
_PR_SET_SECCOMP, _MODE_FILTER = 22, 2
_INSTRUCTION: Final = struct.Struct("HBBI")  # code, jump if true, jump if false, operand


def refuse_ways_out() -> None:
    """Install the filter for this process and its children. It needs CAP_SYS_ADMIN in its user namespace."""
    # VMware's vsock is loaded at its first use, so its device `vmci` counts too.
    has_vsock = not {"vsock", "vmci"}.isdisjoint(Path("/proc/misc").read_text().split())
    instructions = program(has_vsock=has_vsock)
    buffer = ctypes.create_string_buffer(instructions)
    description = struct.pack("HP", len(instructions) // _INSTRUCTION.size, ctypes.addressof(buffer))
    libc.call("prctl", _PR_SET_SECCOMP, _MODE_FILTER, description, 0, 0)


def program(*, has_vsock: bool) -> bytes:
    """Return the filter in classic BPF."""
    rules = []
    for abi in _ABIS:
        for call in _refused_calls(abi, has_vsock=has_vsock):
            rules.append(_refusal({_ARCHITECTURE: abi.architecture, **call}))  # noqa: PERF401
    return b"".join(rules) + _INSTRUCTION.pack(_RETURN, 0, 0, _ALLOW)


def _refused_calls(abi: _Abi, *, has_vsock: bool) -> Iterator[dict[int, int]]:
    """Yield each call that is refused, as the values of its fields."""
    yield {_NUMBER: abi.ioctl, _SECOND_ARGUMENT: termios.TIOCSTI}
    yield {_NUMBER: abi.ioctl, _SECOND_ARGUMENT: termios.TIOCLINUX}
    yield {_NUMBER: abi.socket, _FIRST_ARGUMENT: _AF_VSOCK}
    if has_vsock:
        # These two create sockets too, but pass the family in memory, which a filter cannot read. So they
        # are refused for all families, and only on a machine where that is needed.
        yield {_NUMBER: abi.io_uring_setup}
        if abi.socketcall is not None:
            yield {_NUMBER: abi.socketcall, _FIRST_ARGUMENT: _SYS_SOCKET}


def _refusal(fields: Mapping[int, int]) -> bytes:
    """Return instructions that refuse a call if all these fields match, and otherwise go on behind them."""
    instructions = [_INSTRUCTION.pack(_RETURN, 0, 0, _REFUSE)]
    # We build them from the end, so that each comparison knows how many instructions it has to skip.
    for offset, value in reversed(list(fields.items())):
        comparison = _INSTRUCTION.pack(_JUMP_IF_EQUAL, 0, len(instructions), value)
        instructions = [_INSTRUCTION.pack(_LOAD, 0, 0, offset), comparison, *instructions]
    return b"".join(instructions)
