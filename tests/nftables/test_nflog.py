from __future__ import annotations

import asyncio
import socket

import pytest

from dnsproxy.linux import netlink
from dnsproxy.linux.netlink import DONE, Request, attribute
from dnsproxy.nftables import nflog
from dnsproxy.wire import addresses
from dnsproxy.wire.refused import Refused

# That the kernel sends such messages is tested in tests/kernel/test_firewall_kernel.py.

MAC = bytes.fromhex("020000000010")


def message(packet, *, mac=MAC):
    hardware = attribute(8, len(mac).to_bytes(2, "big") + bytes(2) + mac.ljust(8, b"\0")) if mac else b""
    return bytes(4) + hardware + attribute(9, packet) + attribute(10, b"default.tv\0")


@pytest.mark.parametrize(("options", "protocol", "port"), [(0, 6, 443), (4, 17, 443), (0, 1, 0)])
def test_a_packet_of_ipv4_is_read_also_behind_options(options, protocol, port):
    one, other = addresses.from_text("10.0.0.1"), addresses.from_text("192.0.2.1")
    head = (
        bytes((0x45 + options // 4,))
        + bytes(8)
        + bytes((protocol,))
        + bytes(2)
        + one
        + other
        + bytes(options)
    )
    found = nflog.read(message(head + b"\x12\x34\x01\xbb"))
    assert found == Refused("default.tv", MAC, one, other, protocol, port, icmp_type=18 * (protocol == 1))


def test_a_packet_of_ipv6_from_an_interface_without_mac_addresses_is_read():
    one, other = addresses.from_text("fd00::1"), addresses.from_text("2001:db8::1")
    packet = b"\x60" + bytes(5) + b"\x11" + bytes(1) + one + other + b"\x12\x34\x00\x35"
    assert nflog.read(message(packet, mac=b"")) == Refused("default.tv", b"", one, other, 17, 53)


async def test_several_packets_that_come_together_are_all_told():
    """Until the group is told to report at once, the kernel gathers packets, and ends them with a message."""
    packet = message(b"\x45" + bytes(8) + b"\x01" + bytes(10))
    kinds = ((0x0400, packet), (0x0400, packet), (DONE, bytes(4)))
    datagram = b"".join(netlink.message(Request(kind, 0, 0, body[4:]), 1) for kind, body in kinds)
    ours, kernel = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    ours.setblocking(False)
    told = asyncio.Queue()
    with kernel:
        following = asyncio.ensure_future(nflog.follow(lambda found, _: told.put_nowait(found), ours))
        for _ in range(2):
            kernel.send(datagram)
        assert {(await told.get()).sender for _ in range(4)} == {"default.tv"}
        following.cancel()


@pytest.mark.parametrize(
    "foreign",
    [
        pytest.param(bytes(4), id="no packet"),
        pytest.param(message(b"\x45\0"), id="short IPv4"),
        pytest.param(message(b"\x60" + bytes(27)), id="short IPv6"),
        pytest.param(message(b"\0\1\x08\0" + bytes(42)), id="ARP"),
        pytest.param(bytes(4) + attribute(9, b"\x45" + bytes(19)), id="no prefix"),
    ],
)
async def test_what_another_table_logs_to_our_group_does_not_end_the_reports(foreign):
    ours, kernel = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    ours.setblocking(False)
    told = asyncio.Queue()
    with kernel:
        for body in (foreign, message(b"\x45" + bytes(8) + b"\x01" + bytes(10))):
            kernel.send(netlink.message(Request(0x0400, 0, 0, body[4:]), 1))
        async with asyncio.TaskGroup() as tasks:
            following = tasks.create_task(nflog.follow(lambda found, _: told.put_nowait(found), ours))
            assert (await told.get()).protocol == 1
            following.cancel()
