"""TCP segments as bytes: read from an IP packet, and written again without their data or an option."""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple

FIN, SYN, RST, ACK, URG = 0x01, 0x02, 0x04, 0x10, 0x20
_TCP: Final = 6
_HEADER: Final = Struct("!HHIIBB")
_SHORTEST_HEADER: Final = 20  # of IPv4, and of TCP
_IPV6_HEADER: Final = 40
_END_OF_OPTIONS, _NO_OPERATION, _MULTIPATH = 0, 1, 30


class Segment(NamedTuple):
    """One segment. Addresses are packed."""

    source: bytes
    source_port: int
    target: bytes
    port: int
    number: int
    acknowledged: int
    flags: int
    data: bytes
    ip_header: bytes
    tcp_header: bytes


def read(packet: bytes) -> Segment | None:
    """Return the segment in an IP packet; None if it has none, is cut short, or has IPv6 extensions."""
    if len(packet) < 2 * _SHORTEST_HEADER:
        return None
    if packet[0] >> 4 == 4:
        protocol, start, source, target = packet[9], packet[0] % 16 * 4, packet[12:16], packet[16:20]
        length = int.from_bytes(packet[2:4])
    else:
        protocol, start, source, target = packet[6], _IPV6_HEADER, packet[8:24], packet[24:40]
        length = _IPV6_HEADER + int.from_bytes(packet[4:6])
    if (
        protocol != _TCP
        or length != len(packet)
        or not _SHORTEST_HEADER <= start <= length - _SHORTEST_HEADER
    ):
        return None
    source_port, port, number, acknowledged, words, flags = _HEADER.unpack_from(packet, start)
    end = start + words // 16 * 4
    if not start + _SHORTEST_HEADER <= end <= length:
        return None
    data, ip_header, tcp_header = packet[end:], packet[:start], packet[start:end]
    return Segment(
        source, source_port, target, port, number, acknowledged, flags, data, ip_header, tcp_header
    )


def client_address(packet: bytes, *, from_client: bool) -> bytes:
    """Return the packed address of the client in an IP packet, without reading the rest."""
    if packet and packet[0] >> 4 == 4:
        return packet[12:16] if from_client else packet[16:20]
    return packet[8:24] if from_client else packet[24:40]


def distance(number: int, start: int) -> int:
    """Return how far a sequence number is behind another one; they wrap around."""
    return (number - start + 2**31) % 2**32 - 2**31


def without_data(segment: Segment) -> bytes:
    """Return the packet of a segment with its headers alone."""
    header = bytearray(segment.tcp_header)
    header[13] &= ~FIN  # it belongs behind the data
    return _packet(segment, header, b"")


def without_multipath(segment: Segment) -> bytes | None:
    """Return the packet of a segment without its options of Multipath TCP; None if it has none."""
    if _MULTIPATH not in segment.tcp_header[_SHORTEST_HEADER:]:  # spares nearly all segments the loop
        return None
    header, position = bytearray(segment.tcp_header), _SHORTEST_HEADER
    while position + 1 < len(header) and header[position] != _END_OF_OPTIONS:
        kind = header[position]
        size = 1 if kind == _NO_OPERATION else min(max(header[position + 1], 2), len(header) - position)
        if kind == _MULTIPATH:
            header[position : position + size] = bytes((_NO_OPERATION,)) * size
        position += size
    return None if header == segment.tcp_header else _packet(segment, header, segment.data)


def _packet(segment: Segment, tcp_header: bytearray, data: bytes) -> bytes:
    ip_header, length = bytearray(segment.ip_header), len(tcp_header) + len(data)
    pseudo_header = segment.source + segment.target + _TCP.to_bytes(2) + length.to_bytes(2)
    tcp_header[16:18] = _checksum(pseudo_header + tcp_header[:16] + tcp_header[18:] + data)
    if len(segment.source) == 4:
        ip_header[2:4] = (len(ip_header) + length).to_bytes(2)
        ip_header[10:12] = _checksum(bytes(ip_header[:10] + ip_header[12:]))
    else:
        ip_header[4:6] = length.to_bytes(2)
    return bytes(ip_header + tcp_header + data)


def _checksum(data: bytes) -> bytes:
    # The one's complement sum of 16-bit words is the whole number modulo 0xFFFF (RFC 1071).
    return (-int.from_bytes(data + bytes(len(data) % 2)) % 0xFFFF).to_bytes(2)
