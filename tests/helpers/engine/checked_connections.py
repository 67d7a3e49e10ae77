"""The table of the name checks, and TCP connections that send their packets through it without a kernel."""

import struct
from collections import Counter

from dnsproxy.firewall.name_checks.segment import ACK, SYN
from dnsproxy.firewall.name_checks.table import Limits, Packet, Table
from dnsproxy.rules.checks import Outcome
from dnsproxy.rules.ports import Check
from helpers.engine.tls_hello import hello

SERVER = bytes([198, 51, 100, 1])
GOOD = hello("good")
GET = b"GET / HTTP/1.1\r\nHost: good\r\n\r\n"
START = 2**32 - 100  # the sequence numbers wrap around within the first message
PUT = (
    b"PUT / HTTP/1.1\r\nHost: good\r\nTransfer-Encoding: chunked\r\n\r\n40\r\n" + bytes(64) + b"\r\n0\r\n\r\n"
)


class Rules:
    """Each client is an endpoint, and may show the name `good`."""

    checks = (Check.TLS, Check.HTTP)

    def __init__(self):
        self.reasons = []

    def interrupted(self, owner, connection, reason):
        self.reasons.append(reason)

    def judge_for(self, owner, connection, *, is_translated):
        return self

    def judge(self, check, name, problem=""):
        return Outcome.ALLOWED if name == b"\4good\0" else Outcome.REFUSED

    def passed(self):
        pass


def table(rules=None, **limits):
    return Table(rules or Rules(), Counter(), Counter(), Limits(**limits))


def packet(source, target, number, acknowledged, flags, data=b""):
    tcp = struct.pack("!HHIIBB6x", source[1], target[1], number % 2**32, acknowledged % 2**32, 80, flags)
    return struct.pack("!BxH5xB2x", 0x45, 40 + len(data), 6) + source[0] + target[0] + tcp + data


class Connection:
    def __init__(self, known, client=1, port=1000, *, now=0.0, audited=False):
        self.known, self.now, self.audited = known, now, audited
        self.owner = str(client)
        self.ends = (bytes([10, 0, 0, client]), port), (SERVER, 443)
        self.opened = self.answer(b"", 0, offset=-1, flags=SYN | ACK)

    def send(self, data, offset=0, flags=ACK, received=0):
        octets = packet(*self.ends, START + offset, 1 + received, flags, data)
        return self.known.judge(Packet(octets, True, self.audited, self.owner), self.now).action

    def answer(self, data, acknowledged, offset=0, flags=ACK):
        octets = packet(*reversed(self.ends), 1 + offset, START + acknowledged, flags, data)
        return self.known.judge(Packet(octets, False, self.audited, self.owner), self.now).action
