"""Reading and writing DNS messages: functions on their octets, and nothing else.

There is no message object. Reading a query this way takes about one microsecond, a library's objects take
sixteen or more, and the octets are forwarded as they are anyway. So every function takes the whole message.
Many also take `end`, the offset behind the question, which `read_query` returns. The question always starts
at octet 12, so a response that repeats it has the same `end`.

*Queries* are read strictly, because a part that we do not understand would leave the host unexamined. A query
has one question, no answer or authority records, no compression in the question, and additional records that
fit to the octet. It has at most one OPT record. (Unbound demands the same; so do RFC 9619 and RFC 6891
section 6.1.1.) Other additional records, such as TSIG and SIG(0), only have to fit. Some old devices send a
whole buffer; `without_trailer` cuts such a query to its records.

*Answers* are passed on leniently and learned strictly. Only the answer section is read. An address counts if
a chain of CNAME and DNAME records leads from the question to its owner. Some servers put the addresses before
the chain, so all records are read before the chain is followed. A record with useless data (an A record of
five octets, broken SVCB parameters, an unknown type) is passed over. A section that does not hold together (a
record past the end, a pointer that does not point back) is a FormError.

Names are read with a memo from offset to name, so that each label is read once, however many records point at
it. In nearly every answer the owners are `C0 0C`, and the memo has that name from the start.

*Hostile input.* A pointer must point before the labels that led to it, and the name there must end before
them too (RFC 1035 section 4.1.4: a *prior* occurrence). So following pointers ends, and the memo makes chains
of pointers linear. A name has at most 255 octets. The chain of a question has at most MAX_CHAIN names,
because a DNAME can make new names without end. Nothing is recursive. Reading past the end raises IndexError
or struct.error, and one place in each function turns them into FormError.

Removing addresses from an answer (`strip`) is rare, and yet no job for dnslib. It reads the one label `a.b`
as two, refuses octets over 127, and needs seconds for a message full of chained pointers.

A name with several CNAMEs breaks RFC 2181 section 10.1, and exists nevertheless. All of them are followed,
because the client may follow any. Of several DNAMEs at one owner the least counts, so that the order of
records does not matter.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from dnsproxy.errors import FormError
from dnsproxy.wire.addresses import unmapped
from dnsproxy.wire.names import MAX_NAME, ROOT

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator

# Response codes, RFC 1035 section 4.1.1 and RFC 6891 section 9.
NOERROR: Final = 0
FORMERR: Final = 1
SERVFAIL: Final = 2
NXDOMAIN: Final = 3
NOTIMP: Final = 4
REFUSED: Final = 5
BADVERS: Final = 16
SERVER_ERRORS: Final = frozenset((FORMERR, SERVFAIL, NOTIMP, REFUSED))  # of the server more than of the name

# Extended DNS Errors, RFC 8914 section 4. A name that policy does not allow is BLOCKED, the code for a rule
# of whoever runs this proxy: FILTERED is for a rule that the client asked for, CENSORED for one that a third
# party forced on both. PROHIBITED is about the client, not the name: one that may not ask here at all.
OTHER: Final = 0
STALE: Final = 3
CACHED_ERROR: Final = 13
NOT_READY: Final = 14
BLOCKED: Final = 15
PROHIBITED: Final = 18
STALE_NXDOMAIN: Final = 19
NOT_SUPPORTED: Final = 21
NO_REACHABLE_AUTHORITY: Final = 22
NETWORK_ERROR: Final = 23

SOA: Final = 6
HTTPS: Final = 65
ZONE_TYPES: Final = (6, 43, 48)  # SOA, DS and DNSKEY, with which a client validates all names below
TRANSFERS: Final = (251, 252)  # IXFR and AXFR, the types of a question for a whole zone

MAX_CHAIN: Final = 64  # names; resolvers give up at 8 to 16 CNAMEs
_LONG_RUN = 64  # octets of labels; walking fewer is cheap, and remembering their parts is not
MAX_MESSAGE: Final = 65_535
MAX_TTL: Final = 2**31 - 1  # seconds, 68 years: RFC 2181 section 8
SIZE: Final = 1232  # our limit over UDP: fits one IPv6 packet of the least MTU (DNS flag day 2020)
SMALLEST: Final = 512  # the limit without EDNS, RFC 1035 section 2.3.4
NO_EDNS: Final = (SMALLEST, False)  # what `edns` would return for a query without it

TRUNCATED: Final = 0x02  # the bit TC in the third octet of a message
RECURSION_DESIRED: Final = 0x01  # the bit RD there
MAX_TARGETS: Final = 16  # of one answer, whose addresses in the additional section are read

_HEADER = 12
_POINTER = 0xC0  # the two bits that make a label length the start of a pointer
_REACH = 0x4000  # pointers have fourteen bits
_IN = 1
_A, _CNAME, _AAAA, _DNAME = (kind << 16 | _IN for kind in (1, 5, 28, 39))  # type and class as one number
_SIZES = {_A: 4, _AAAA: 16}
_LINKS = (_CNAME, _DNAME)
_MAX_DNAMES = 8  # of one answer that `dnames` looks at
_SERVICES = (64 << 16 | _IN, 65 << 16 | _IN)  # SVCB and HTTPS
WITH_TARGETS: Final = {15: 2, 33: 6, 64: 2, 65: 2}  # MX, SRV, SVCB, HTTPS: octets before the target
_SERVICE_TYPES: Final = (33, 64, 65)  # A mail server is addressed by its own name, so MX is not among them.
_MANDATORY = 0  # the SvcParamKey that lists others
_ECH = 5  # the SvcParamKey of the keys for Encrypted Client Hello
_HINTS = {4: 4, 6: 16}  # SvcParamKey ipv4hint, ipv6hint: octets of one address
_FIXED = struct.Struct(">IiH")  # type and class, TTL, RDLENGTH. The TTL as signed: RFC 2181 section 8
_POINTED = struct.Struct(">HIiH")  # the same behind an owner that is a pointer
_PLAIN = 32  # address records that are read in one go; answers with more have their own cost
_ADDRESSES = {  # start of an A or AAAA record at the question's own name -> octets of its address
    struct.pack(">HI", _POINTER << 8 | _HEADER, kind): size for kind, size in _SIZES.items()
}
_RECORDS = {  # octets of an address -> how many such records -> start, TTL, RDLENGTH and address of each
    size: [struct.Struct(">" + f"6siH{size}s" * count) for count in range(_PLAIN + 1)] for size in (4, 16)
}
_EXTRA = struct.Struct(">H6xH")  # type, RDLENGTH
_PAIR = struct.Struct(">HH")
_OPT_FIELDS = struct.Struct(">H2xH")  # size, flags; between them are response code and version
_OPT_RECORD = struct.Struct(">BHHBxHH")
_OPT_TYPE = 41
_OPT_START = b"\x00\x00\x29"  # the root as owner, the type
_OUR_SIZE = SIZE.to_bytes(2)
_DNSSEC_OK = 0x8000
_EDE_OPTION = 15
_HOP_OPTIONS = (10, 11, 12)  # COOKIE, TCP keepalive, PADDING: between two hosts, no part of the question
_CLIENT_COOKIE = struct.pack(">3H", 12, 10, 8)  # RDLENGTH, code and length where it is the only option
_TSIG, _ANY = 250, 255
_AUTHORITATIVE = 0x04  # the bit AA in the third octet
_RECURSION_AVAILABLE = 0x80  # the bit RA in the fourth octet
_AUTHENTIC, _CHECKING_DISABLED = 0x20, 0x10  # the bits AD and CD in the fourth octet
_LARGEST_KEPT = 2_048  # octets; a cache would need 9 ms for each query for the largest answer
_ORDERS = 4  # orders of the addresses of one answer that a cache gives

_NOT_A_QUERY: Final = 0xF8  # the bits of QR and of the operation code in the third octet
_ONE = b"\x00\x01"
_EMPTY = b"\x00\x00"
_ONE_QUESTION = b"\x00\x01\x00\x00\x00\x00\x00\x00"
_SERVFAIL_HEADERS = (b"\x80\x82" + _ONE_QUESTION, b"\x81\x82" + _ONE_QUESTION)  # behind the ID, by the bit RD
_COUNTS: Final = tuple(tuple(struct.pack(">4H", 1, 0, soa, opt) for opt in (0, 1)) for soa in (0, 1))

# Where names stand in RDATA that may be compressed: octets before them, how many (RFC 3597 section 4).
_NAMES_IN_RDATA: Final = {
    2: (0, 1), 3: (0, 1), 4: (0, 1), 5: (0, 1), 6: (0, 2), 7: (0, 1), 8: (0, 1), 9: (0, 1), 12: (0, 1),
    14: (0, 2), 15: (2, 1), 17: (0, 2), 18: (2, 1), 21: (2, 1), 24: (18, 1), 26: (2, 2), 30: (0, 1),
    33: (6, 1), 36: (2, 1), 39: (0, 1),
}  # fmt: skip

_Names: TypeAlias = dict[int, bytes]  # offset -> the name that starts there
_Target: TypeAlias = tuple[bytes, int]  # name, TTL
_Link: TypeAlias = tuple[int, bytes, bytes, int]  # _CNAME or _DNAME, owner, target, TTL
_Leaf: TypeAlias = tuple[bytes, bytes, int]  # owner, address, TTL


# -- queries ----------------------------------------------------------------------------------------------


def read_query(wire: bytes, known: Container[bytes] = ()) -> tuple[bytes, int]:
    """Return the lower-cased name that a query asks for and the offset behind its question.

    FormError for anything but one whole question, followed at most by whole additional records. Then
    `refusal` returns the response code. `known` are names that were read before. Their labels are not checked
    again, because no other name begins with the octets of a whole name.
    """
    end = wire.find(0, _HEADER) + 5
    name = wire[_HEADER : end - 4].lower()
    if name not in known:
        end = _after_question(wire)
        name = wire[_HEADER : end - 4].lower()
    if wire[2] & _NOT_A_QUERY:
        raise FormError("not a standard query")
    if end != len(wire) or wire[4:12] != _ONE_QUESTION:
        if wire[4:10] != _ONE_QUESTION[:6]:
            raise FormError("a query must have one question and no answer or authority records")
        if not (
            len(wire) == end + 11
            and wire[10:12] == _ONE
            and wire.startswith(_OPT_START, end)
            and wire.endswith(_EMPTY)
        ):
            _find_opt(wire, end)
    return name, end


def _after_question(wire: bytes) -> int:
    """Return the offset behind the question of a query; FormError if it has none."""
    at = _HEADER
    try:
        while 0 < (length := wire[at]) < 64:
            at += 1 + length
    except IndexError:
        raise FormError("the question runs past the end of the message") from None
    if length:
        raise FormError(f"byte {at}: a label of the question is compressed or longer than 63 bytes")
    if at >= _HEADER + MAX_NAME:
        raise FormError(f"the question name is longer than {MAX_NAME} bytes")
    return at + 5


def without_trailer(wire: bytes) -> bytes | None:
    """Return a query without the octets behind its last record. None if it has none, or is broken anyway."""
    try:
        at = _after_question(wire)
        for _ in range(int.from_bytes(wire[10:12])):
            at = _after_name(wire, at)
            _, length = _EXTRA.unpack_from(wire, at)
            at += 10 + length
        if at >= len(wire):
            return None
        read_query(wire[:at])
    except (FormError, IndexError, struct.error):
        return None
    return wire[:at]


def refusal(wire: bytes) -> int | None:
    """Return the response code for a message that is no query, or None for silence.

    A response is never answered, since that makes loops. Fewer than twelve octets leave no ID to answer to.
    """
    if len(wire) < _HEADER or wire[2] & 0x80:
        return None
    return NOTIMP if wire[2] & _NOT_A_QUERY else FORMERR


def is_ordinary(wire: bytes) -> bool:
    """Tell whether a message is a query that one response answers: no UPDATE, NOTIFY or zone transfer."""
    try:
        return qtype(wire, read_query(wire)[1]) not in TRANSFERS
    except FormError:
        trimmed = without_trailer(wire)
        return trimmed is not None and is_ordinary(trimmed)


def is_signed(query: bytes, end: int) -> bool:
    """Tell whether a query has another additional record than OPT: TSIG or SIG(0)."""
    return end < len(query) and (query[10:12] != _ONE or not query.startswith(_OPT_START, end))


def has_tsig(wire: bytes) -> bool:
    """Tell whether a message of any kind, such as an UPDATE, has a TSIG record."""
    try:
        end = _after_question(wire)
    except FormError:
        return False
    return wire[4:6] == _ONE and any(kind >> 16 == _TSIG for _, _, kind, _ in _records(wire, end))


def qtype(wire: bytes, end: int) -> int:
    """Return the type that the question asks for."""
    return wire[end - 4] << 8 | wire[end - 3]


def edns(query: bytes, end: int) -> tuple[int, bool] | None:
    """Return the EDNS of a query that `read_query` accepted, or None (RFC 6891 section 6.1).

    The first value is the size that the client takes over UDP, 512 or more. The second is DO.
    """
    if end == len(query):
        return None
    at = _opt_start(query, end)
    if not at:
        return None
    size, flags = _OPT_FIELDS.unpack_from(query, at + 3)
    return max(size, SMALLEST), flags >= _DNSSEC_OK


def dnssec_ok(query: bytes, end: int) -> bool:
    """Tell whether a query asks for DNSSEC records (the bit DO)."""
    return (edns(query, end) or NO_EDNS)[1]


def is_from_resolver(query: bytes, end: int) -> bool:
    """Tell whether a query looks like one of a full resolver. Those of libc want recursion, and no DNSSEC."""
    return not query[2] & RECURSION_DESIRED or dnssec_ok(query, end)


def with_our_size(query: bytes, end: int) -> bytes:
    """Return the rest of an unsigned query behind its name. It asks for no larger datagram than ours."""
    if query[end + 3 : end + 5] > _OUR_SIZE:
        return query[end - 4 : end + 3] + _OUR_SIZE + query[end + 5 :]
    return query[end - 4 :]


def can_rebuild(query: bytes, end: int) -> bool:
    """Tell whether a query is of class IN, and has no record but an OPT record of version 0."""
    if int.from_bytes(query[end - 2 : end]) != _IN or is_signed(query, end):
        return False
    return end == len(query) or query[end + 6] == 0


def rebuilt(query: bytes, end: int) -> bytes:
    """Return a query with nothing of its sender's but name, type and the flags RD, CD and DO.

    It always has AD and an OPT record, so that its answer serves every client. `for_sender` takes them back.
    """
    flags = bytes((query[2] & RECURSION_DESIRED, query[3] & _CHECKING_DISABLED | _AUTHENTIC))
    question = query[_HEADER : end - 4].lower() + query[end - 4 : end - 2] + _IN.to_bytes(2)
    return _EMPTY + flags + _COUNTS[0][1] + question + _opt(b"", dnssec_ok=dnssec_ok(query, end))


def without_opt(query: bytes, end: int) -> bytes:
    """Return a query that ends with its question."""
    return query[:10] + _EMPTY + query[_HEADER:end]


def for_sender(answer: bytes, query: bytes, end: int) -> bytes:
    """Return the answer to a rebuilt query, without the AD and the OPT record that `query` did not ask for.

    See RFC 6840 section 5.8 and RFC 6891 section 7.
    """
    adapted = bytearray(answer)
    if not (query[3] & _AUTHENTIC or dnssec_ok(query, end)):
        adapted[3] &= ~_AUTHENTIC
    if end == len(query):
        before_additional = sum(_PAIR.unpack_from(answer, 6))
        for number, (start, _, kind, _) in enumerate(_records(answer, end)):
            if kind >> 16 == _OPT_TYPE and number >= before_additional:
                # The rare records behind it go too, because pointers to them would be wrong after a move.
                adapted[10:12] = (number - before_additional).to_bytes(2)
                return bytes(adapted[:start])
    return bytes(adapted)


def answer_section(answer: bytes, end: int) -> bytes:
    """Return an answer without the other sections, which are optional if it has data (RFC 2181 section 9)."""
    count = int.from_bytes(answer[6:8])
    for number, (start, _, _, _) in enumerate(_records(answer, end)):
        if count and number == count:
            return answer[:8] + bytes(4) + answer[_HEADER:start]
    return answer


def _opt_start(query: bytes, end: int) -> int:
    return end if query.startswith(_OPT_START, end) else _find_opt(query, end)


def _find_opt(query: bytes, at: int) -> int:
    """Return where the OPT record starts, 0 if there is none; the records from `at` must fit exactly."""
    found = 0
    try:
        for _ in range(query[10] << 8 | query[11]):
            start, at = at, _after_name(query, at)
            kind, length = _EXTRA.unpack_from(query, at)
            at += 10 + length
            if kind == _OPT_TYPE:
                if found or query[start]:
                    raise FormError(f"byte {start}: a second OPT record, or one not at the root")
                found = start
                _check_options(query, at - length, at)
    except (IndexError, struct.error):
        raise FormError("the additional records run past the end of the message") from None
    if at != len(query):
        raise FormError(f"the message ends at byte {len(query)}, its records at byte {at}")
    return found


def _after_name(wire: bytes, at: int) -> int:
    """Return the offset behind a name that is of no interest itself."""
    start = at
    while 0 < (length := wire[at]) < 64:
        at += 1 + length
    if not length:
        return at + 1
    if length < _POINTER or (length & 0x3F) << 8 | wire[at + 1] >= start:
        raise FormError(f"byte {at}: neither a label nor a pointer to an earlier name")
    return at + 2


def _check_options(query: bytes, at: int, end: int) -> None:
    while at < end:
        at += 4 + _PAIR.unpack_from(query, at)[1]
    if at != end:
        raise FormError("the options of the OPT record do not fit into it")


# -- answers ----------------------------------------------------------------------------------------------


def repeats(wire: bytes, query: bytes, end: int) -> bool:
    """Tell whether a message is a response that repeats a question to the letter (RFC 5452 section 9.1)."""
    return wire.startswith(query[_HEADER:end], _HEADER) and wire[2] & 0x80 > 0 and wire[4:6] == _ONE


def resembles(wire: bytes, query: bytes, end: int) -> bool:
    """Tell whether a message is a response to a query of which only the letter case may differ.

    An error may lack the question: a server answers so if it could not read ours.
    """
    if len(wire) < _HEADER or not wire[2] & 0x80:
        return False
    if wire[4:6] == _ONE and len(wire) >= end:
        asked, answered = query[_HEADER:end], wire[_HEADER:end]
        return asked.lower() == answered.lower() and asked[-4:] == answered[-4:]
    return wire[3] & 15 in SERVER_ERRORS and (len(wire) == _HEADER or wire[4:6] == b"\x00\x00")


def read_answer(
    wire: bytes, end: int, name: bytes, most: int = MAX_TTL
) -> tuple[tuple[bytes, ...], int | None, tuple[bytes, ...], int]:
    """Return addresses, TTL, CNAME targets and longest TTL in a response to the question for `name`.

    The addresses come from A and AAAA records and from the hints of SVCB and HTTPS records (RFC 9460 section
    7.3), if the owner is on the chain of the question. Each address is returned once. The TTL is the smallest
    of the records with an address or on the chain, None without such records. If one of them is above `most`,
    the largest is returned instead, and `shortened` gives the answer for the client. The targets are in the
    order of the chain. The longest TTL is 0 without a CNAME. The caller has checked that the response repeats
    the question. FormError as the module says.
    """
    start = wire[end : end + 6]
    size = _ADDRESSES.get(start)
    if size and 0 < (count := wire[6] << 8 | wire[7]) <= _PLAIN and len(wire) >= end + count * (12 + size):
        fields = _RECORDS[size][count].unpack_from(wire, end)
        if fields[::4].count(start) == fields[2::4].count(size) == count:
            addresses = fields[3::4] if size == 4 else tuple(map(unmapped, fields[3::4]))
            ttl = fields[1]
            if 0 <= ttl <= most and fields[1::4].count(ttl) == len(set(addresses)) == count:
                return addresses, ttl, (), 0
    return _read_chain(wire, end, name, most)


def _read_chain(
    wire: bytes, end: int, name: bytes, most: int
) -> tuple[tuple[bytes, ...], int | None, tuple[bytes, ...], int]:
    """Read any answer. For nearly all, `read_answer` does without this, in a fifth of the time."""
    leaves, links = _read_records(wire, end, {_HEADER: name})
    chain, ttls = _follow(name, links) if links else ({name: None}, [])
    addresses: dict[bytes, None] = {}
    for owner, address, ttl in leaves:
        if owner in chain:
            addresses[address if len(address) == 4 else unmapped(address)] = None
            ttls.append(ttl)
    if not ttls:
        return (), None, (), 0
    ttl = max(min(ttls), 0) if (longest := max(ttls)) <= most else longest
    return tuple(addresses), ttl, tuple(chain)[1:], longest if links else 0


def dnames(wire: bytes, end: int, name: bytes) -> list[tuple[bytes, bytes, int]]:
    """Return owner, target and TTL of each DNAME that has made a name on the chain of the question."""
    if _DNAME.to_bytes(4) not in wire:  # nearly always
        return []
    try:
        _, links = _read_records(wire, end, {_HEADER: name})
    except FormError:
        return []
    chain, _ = _follow(name, links)
    records = [link[1:] for link in links if link[0] == _DNAME]
    used = []
    for owner, target, ttl in records[:_MAX_DNAMES]:
        results = (_substitute(old_name, {owner: (target, ttl)}) for old_name in chain)
        if any(result is not None and result[0] in chain for result in results):
            used.append((owner, target, ttl))
    return used


def _read_records(wire: bytes, at: int, names: _Names) -> tuple[list[_Leaf], list[_Link]]:
    """Return the addresses, and the CNAMEs and DNAMEs, of the answer section, which starts at `at`."""
    leaves: list[_Leaf] = []
    links: list[_Link] = []
    try:
        for _ in range(wire[6] << 8 | wire[7]):
            if wire[at] < _POINTER:
                owner, at = _read_name(wire, at, names)
                kind, ttl, length = _FIXED.unpack_from(wire, at)
                at += 10
            else:
                pointer, kind, ttl, length = _POINTED.unpack_from(wire, at)
                owner = names.get(pointer & 0x3FFF) or _read_name(wire, at, names)[0]
                at += 12
            if kind in _SIZES:
                if length == _SIZES[kind]:
                    leaves.append((owner, wire[at : at + length], ttl))
            elif kind in _LINKS:
                links.append((kind, owner, _target(wire, at, length, names), ttl))
            elif kind in _SERVICES:
                leaves += [(owner, hint, ttl) for hint in _hints(wire[at : at + length])]
            at += length
    except (IndexError, struct.error):
        raise FormError("the answer records run past the end of the message") from None
    if at > len(wire):
        raise FormError("the answer records run past the end of the message")
    return leaves, links


def _records(wire: bytes, at: int) -> Iterator[tuple[int, int, int, int]]:
    """Yield for each record where it and its data start, type and class, and TTL; stop at a broken one."""
    try:
        for _ in range(sum(struct.unpack_from(">3H", wire, 6))):
            data = _after_name(wire, at) + 10
            kind, ttl, length = _FIXED.unpack_from(wire, data - 10)
            if data + length > len(wire):
                return
            yield at, data, kind, ttl
            at = data + length
    except (FormError, IndexError, struct.error):
        return


def is_servfail(wire: bytes) -> bool:
    """Tell whether a message has the response code SERVFAIL."""
    return len(wire) >= _HEADER and wire[3] & 15 == SERVFAIL


def is_server_error(wire: bytes) -> bool:
    """Tell whether a message has one of the response codes SERVER_ERRORS."""
    return len(wire) >= _HEADER and wire[3] & 15 in SERVER_ERRORS


def is_from_cache(answer: bytes) -> bool:
    """Tell whether an answer is that of a resolver, and not of the zone's own server."""
    return bool(answer[3] & _RECURSION_AVAILABLE) and not answer[2] & _AUTHORITATIVE


def is_blank(answer: bytes, end: int) -> bool:
    """Tell whether an answer says nothing about its name: NOERROR with neither data nor an SOA record."""
    if answer[3] & 15 != NOERROR or answer[6:8] != _EMPTY:
        return False
    return all(kind >> 16 != SOA for _, _, kind, _ in _records(answer, end))


def target_addresses(wire: bytes, end: int) -> dict[bytes, dict[bytes, int]]:
    """Return the additional addresses, with TTLs, of the targets of MX, SRV, SVCB and HTTPS records.

    Clients use them without another query (RFC 2782, RFC 9460 section 5).
    """
    found: dict[bytes, dict[bytes, int]] = {}
    names: _Names = {}
    with suppress(FormError, IndexError):
        for number, (start, at, kind, ttl) in enumerate(_records(wire, end)):
            owner = _read_name(wire, start, names)[0]
            if number < int.from_bytes(wire[6:8]):
                if kind >> 16 in WITH_TARGETS and len(found) < MAX_TARGETS:
                    target = _read_name(wire, at + WITH_TARGETS[kind >> 16], names)[0]
                    found[owner if target == ROOT else target] = {}  # RFC 9460 section 2.5.2
            elif owner in found and (size := int.from_bytes(wire[at - 2 : at])) == _SIZES.get(kind):
                found[owner][unmapped(wire[at : at + size])] = max(ttl, 0)
    return {target: addresses for target, addresses in found.items() if addresses}


def service_targets(wire: bytes, end: int) -> dict[bytes, int]:
    """Return the other hosts to which the SRV, SVCB and HTTPS records of an answer lead, with their TTLs."""
    found: dict[bytes, int] = {}
    asked, names = qtype(wire, end), dict[int, bytes]()
    if wire[3] & 15 != NOERROR or asked not in _SERVICE_TYPES:
        return found
    with suppress(FormError, IndexError):
        for _, at, kind, ttl in islice(_records(wire, end), int.from_bytes(wire[6:8])):
            if kind == asked << 16 | _IN and len(found) < MAX_TARGETS:
                target = _read_name(wire, at + WITH_TARGETS[asked], names)[0]
                if target != ROOT:
                    found[target] = max(ttl, 0)
    return found


def _target(wire: bytes, at: int, length: int, names: _Names) -> bytes:
    target, after = _read_name(wire, at, names)
    if after != at + length:
        raise FormError(f"byte {at}: the target of a CNAME or DNAME does not fill its record")
    return target


def _read_name(wire: bytes, at: int, names: _Names) -> tuple[bytes, int]:
    """Return the lower-cased name at `at` and the offset behind it, remembering where its parts start.

    Names are read once each and in ascending order, so `names` never holds `at` itself.
    """
    runs = []  # labels without a pointer between them: where they start, their octets
    limit = len(wire)
    after = 0
    while (name := names.get(at)) is None:
        start = at
        while 0 < (length := wire[at]) < 64 and (at == start or at not in names):
            at += 1 + length
        runs.append((start, wire[start:at]))
        if at in names:
            continue
        behind = at + 2 if length else at + 1
        if behind > limit or 0 < length < _POINTER:
            raise FormError(f"byte {at}: neither a label nor a pointer to an earlier name")
        after = after or behind
        if not length:
            name = ROOT
            break
        at = (length & 0x3F) << 8 | wire[at + 1]
        if at >= start:
            raise FormError(f"byte {behind - 2}: a pointer that does not point to an earlier name")
        limit = start
    for start, run in reversed(runs):
        name = run.lower() + name
        if len(name) > MAX_NAME:
            raise FormError(f"byte {start}: a name of more than {MAX_NAME} bytes")
        names[start] = name
        if len(run) > _LONG_RUN:
            _remember_suffixes(start, len(run), name, names)
    return name, after


def _remember_suffixes(start: int, length: int, name: bytes, names: _Names) -> None:
    """Note the names that start inside a run of labels, lest pointers into it walk it again and again."""
    at = 0
    while at < length:
        names[start + at] = name[at:]
        at += 1 + name[at]


def _follow(name: bytes, links: list[_Link]) -> tuple[dict[bytes, None], list[int]]:
    """Return the names on the chain from `name`, in order, and the TTLs of the records that lead there."""
    cnames: dict[bytes, list[_Target]] = {}
    dnames: dict[bytes, _Target] = {}
    for kind, owner, target, ttl in links:
        if kind == _CNAME:
            cnames.setdefault(owner, []).append((target, ttl))
        else:
            dnames[owner] = min(dnames.get(owner, (target, ttl)), (target, ttl))
    chain: dict[bytes, None] = {name: None}
    ttls = []
    waiting = [name]
    for current in waiting:
        targets = sorted(cnames.get(current, ()))
        if dnames and (substitute := _substitute(current, dnames)):
            ttls.append(substitute[1])
            targets = targets or [substitute]  # the synthesised CNAME may be missing, RFC 6672 section 3.1
        for target, ttl in targets:
            if target not in chain:
                if len(chain) == MAX_CHAIN:
                    return chain, ttls
                chain[target] = None
                waiting.append(target)
            ttls.append(ttl)
    return chain, ttls


def _substitute(name: bytes, dnames: dict[bytes, _Target]) -> _Target | None:
    """Return the name that the closest DNAME above `name` makes of it (RFC 6672 section 2.2), or None."""
    at = 0
    while name[at]:
        at += 1 + name[at]
        if found := dnames.get(name[at:]):
            target, ttl = found
            return (name[:at] + target, ttl) if at + len(target) <= MAX_NAME else None
    return None


def _hints(rdata: bytes) -> list[bytes]:
    """Return the addresses in the hints of an SVCB or HTTPS record, none if the record is broken."""
    try:
        _, parameters = _read_service(rdata)
    except (FormError, IndexError, struct.error):
        return []
    if rdata.startswith(b"\x00\x00"):  # AliasMode, where parameters mean nothing (RFC 9460 section 2.4.2)
        return []
    return [hint for key, size in _HINTS.items() for hint in _split(parameters.get(key, b""), size)]


def _read_service(rdata: bytes) -> tuple[bytes, dict[int, bytes]]:
    """Return priority and target of an SVCB or HTTPS record as they stand, and its parameters by key.

    FormError, IndexError or struct.error if it is malformed (RFC 9460 section 2.2); parameters other than
    the hints are not looked into.
    """
    at = 2
    while 0 < (length := rdata[at]) < 64:
        at += 1 + length
    at += 1
    if length or at > 2 + MAX_NAME:
        raise FormError("the target of an SVCB record is compressed or too long")
    head, last, parameters = rdata[:at], -1, {}
    while at < len(rdata):
        key, length = _PAIR.unpack_from(rdata, at)
        at += 4 + length
        size = _HINTS.get(key, 1)
        if key <= last or at > len(rdata) or (size > 1 and (not length or length % size)):
            raise FormError("the parameters of an SVCB record are out of order or do not fit")
        last = key
        parameters[key] = rdata[at - length : at]
    return head, parameters


def _split(value: bytes, size: int) -> list[bytes]:
    return [value[at : at + size] for at in range(0, len(value), size)]


# -- answers in a cache -----------------------------------------------------------------------------------


def question_key(query: bytes, end: int, name: bytes) -> bytes:
    """Return everything in a query that can change its answer, or b"" if no cache may answer it.

    This is the name, type and class, the flags of the header, and the flags and options of an OPT record. An
    OPT record without any of these counts like none. A query with other additional records is signed.
    """
    key = name + query[end - 4 : end] + query[2:4]
    if end == len(query):
        return key
    if is_signed(query, end):
        return b""
    edns_part = query[end + 5 : end + 9] + _lasting_options(query, end + 11, len(query))
    return key if edns_part == b"\0\0\0\0" else key + edns_part


def canonical(wire: bytes) -> tuple[bytes, int]:
    """Return a query without its ID, in lower case and without EDNS options, and the end of its question.

    (b"", 0) if an option is about the question. Little is checked: octets with the canonical form of a valid
    query are valid too. The end is too early for a name with a zero octet in a label.
    """
    root = wire.find(0, _HEADER)
    if root < 0:
        return b"", 0
    end = root + 5
    options = len(wire) - end - 11
    if options <= 0:
        return wire[2:_HEADER] + wire[_HEADER:root].lower() + wire[root:], end
    if (options == 12 and wire[end + 9 : end + 15] == _CLIENT_COOKIE) or _only_hop_options(wire, end + 11):
        return b"".join((wire[2:_HEADER], wire[_HEADER:root].lower(), wire[root : end + 9], _EMPTY)), end
    return b"", 0


def _only_hop_options(wire: bytes, at: int) -> bool:
    """Tell whether options about the connection fill the data of a record from `at` to the message's end."""
    if int.from_bytes(wire[at - 2 : at]) != len(wire) - at:
        return False
    while at + 4 <= len(wire):
        code, length = _PAIR.unpack_from(wire, at)
        if code not in _HOP_OPTIONS:
            return False
        at += 4 + length
    return at == len(wire)


def between_servers(query: bytes, end: int) -> bytes:
    """Return a query without the EDNS options that are about the connection to its client."""
    options = _lasting_options(query, end + 11, len(query))
    return query[: end + 9] + len(options).to_bytes(2, "big") + options


def _lasting_options(wire: bytes, at: int, end: int) -> bytes:
    """Return the options of an OPT record that are about the question, and not about the connection."""
    kept = []
    while at < end:
        code, length = _PAIR.unpack_from(wire, at)
        if code not in _HOP_OPTIONS:
            kept.append(wire[at : at + 4 + length])
        at += 4 + length
    return b"".join(kept)


def keepable(answer: bytes, end: int, *, plain: bool = False) -> tuple[int, bytes]:
    """Return for how many seconds a cache may keep an answer, and the octets that it needs to keep.

    The seconds are the least TTL in it. They are 0 if it must not be kept: it is truncated, an error, has a
    TTL of 0, is too large, or is a negative answer without an SOA record, which has its TTL (RFC 2308 section
    5).

    The octets are the answer without ID, question and OPT record, and in front of it the options of that.
    Clients that ask for addresses without DNSSEC (`plain`) read the answer section only, so a positive answer
    for them has no other.
    """
    code = answer[3] & 15
    if answer[2] & TRUNCATED or code not in (NOERROR, NXDOMAIN) or answer[6]:  # 256 records are too large
        return 0, b""
    size, fields = _plain_records(answer, end) if plain else (0, ())
    if fields and (least := min(fields[1::4])) > 0:  # nearly always
        head = bytes((0, 0, answer[2] & ~_AUTHORITATIVE, answer[3], 0, 1, 0, answer[7], 0, 0, 0, 0))
        return least, head + answer[end : end + answer[7] * (12 + size)]
    records = [int.from_bytes(answer[at : at + 2]) for at in (6, 8, 10)]
    asked, least, negative_ttl, found = qtype(answer, end), MAX_TTL, 0, False
    options, at, last = b"", end, sum(records)
    plain = plain and asked << 16 | _IN in _SIZES
    try:
        for number in range(1, last + 1):
            if plain and found and number > records[0]:
                records = [records[0], 0, 0]
                break
            start, at = at, _after_name(answer, at)
            kind, ttl, length = _FIXED.unpack_from(answer, at)
            at += 10 + length
            if kind >> 16 == _OPT_TYPE:
                if number < last or ttl >> 24:  # pointers may reach behind it; an extended response code
                    return 0, b""
                options = _lasting_options(answer, at - length, at)
                records[2] -= 1
                at = start
                break
            least = min(least, ttl)
            if number <= records[0]:
                found = found or asked in (kind >> 16, _ANY)
            elif kind >> 16 == SOA:
                negative_ttl = int.from_bytes(answer[at - 4 : at])
    except (FormError, IndexError, struct.error):
        return 0, b""
    if code == NXDOMAIN or not found:
        least = min(least, negative_ttl)
    if least <= 0 or not at <= len(answer) <= _LARGEST_KEPT:
        return 0, b""
    head = bytes((answer[2] & ~_AUTHORITATIVE, answer[3], 0, 1)) + struct.pack(">3H", *records)
    return least, len(options).to_bytes(2, "big") + options + head + answer[end:at]


def recalled(kept: bytes, query: bytes, end: int, *, stale: bool = False) -> bytes:
    """Return the answer to a query from the octets that `keepable` has returned."""
    head = 2 + int.from_bytes(kept[:2])
    counts, records = kept[head : head + 10], kept[head + 10 :]
    if end == len(query):  # without EDNS
        return query[:2] + counts + query[_HEADER:end] + records
    asked = edns(query, end)
    further = int.from_bytes(counts[8:]) + 1
    code = STALE if counts[1] & 15 == NOERROR else STALE_NXDOMAIN
    opt = _opt(
        kept[2:head] + (_ede((code, ""), SMALLEST) if stale else b""),
        dnssec_ok=asked is not None and asked[1],
    )
    return query[:2] + counts[:8] + further.to_bytes(2, "big") + query[_HEADER:end] + records + opt


def orders(answer: bytes, end: int, ttl: int) -> tuple[bytes, ...]:
    """Return an answer with one TTL in all records, and with its addresses in several orders.

    Clients mostly use the first address, so different orders spread them over all addresses.
    """
    lives = ttl.to_bytes(4, "big")
    size, fields = _plain_records(answer, end)
    rest = answer[end + answer[7] * (12 + size) :]
    if fields and answer[8:12] == bytes((0, 0, 0, rest != b"")) and rest[:3] in (b"", _OPT_START):
        head, record, addresses = answer[:end], fields[0] + lives + bytes((0, size)), fields[3::4]
        if answer[7] == 1:
            return (head + record + addresses[0] + rest,)
        return tuple([
            head + record + record.join(addresses[turn:] + addresses[:turn]) + rest
            for turn in range(min(answer[7], _ORDERS))
        ])  # fmt: skip
    return _turned(_aged(answer, end, lives), end)


def _plain_records(answer: bytes, end: int) -> tuple[int, tuple[Any, ...]]:
    """Return the fields of the answer section if it has nothing but some addresses of the question's name.

    The fields of a record are its start, TTL, RDLENGTH and address. The first value is the address size.
    """
    start, count = answer[end : end + 6], answer[7]
    size = _ADDRESSES.get(start, 0)
    if size and not answer[6] and 0 < count <= _PLAIN and len(answer) >= end + count * (12 + size):
        fields = _RECORDS[size][count].unpack_from(answer, end)
        if fields[::4].count(start) == fields[2::4].count(size) == count:
            return size, fields
    return 0, ()


def _aged(answer: bytes, at: int, ttl: bytes) -> bytes:
    """Return an answer with one TTL in all records."""
    out = bytearray(answer)
    for _ in range(sum(int.from_bytes(answer[field : field + 2]) for field in (6, 8, 10))):
        at = _after_name(answer, at)
        kind, _, length = _FIXED.unpack_from(answer, at)
        if kind >> 16 != _OPT_TYPE:
            out[at + 4 : at + 8] = ttl
        at += 10 + length
    return bytes(out)


def _turned(answer: bytes, at: int) -> tuple[bytes, ...]:
    """Return an answer with its addresses in several orders, where they stand together with one owner."""
    for records in range(answer[6] << 8 | answer[7], 1, -1):
        start, at = at, _after_name(answer, at)
        kind, _, length = _FIXED.unpack_from(answer, at)
        at += 10 + length
        if kind in _SIZES:
            same, size, count = answer[start : at - length], at - start, 1
            while count < records and answer.startswith(same, start + count * size):
                count += 1
            run, rest = answer[start : start + count * size], answer[start + count * size :]
            turns = range(0, min(count, _ORDERS) * size, size)
            return tuple(answer[:start] + run[turn:] + run[:turn] + rest for turn in turns)
    return (answer,)


# -- replies and changed answers --------------------------------------------------------------------------


def reply(
    query: bytes,
    end: int | None,
    rcode: int,
    *,
    soa_ttl: int | None = None,
    ede: tuple[int, str] | None = None,
) -> bytes:
    """Return our own reply to a query: its ID, opcode, RD, CD and question, with QR and RA set.

    With `end` None, for a query that cannot be read, the reply is a header alone. `soa_ttl` adds an SOA
    record, so that clients cache a denial for so many seconds (RFC 2308). `ede` is a code and a text of RFC
    8914, for queries with an OPT record. The reply has 512 octets or fewer; a text that is too long is cut.
    A query of another EDNS version than 0 gets BADVERS instead (RFC 6891 section 6.1.3).
    """
    head = bytes((query[0], query[1], 0x80 | query[2] & 0x79, 0x80 | query[3] & 0x10 | rcode))
    if end is None:
        return head + bytes(8)
    body = query[_HEADER:end] + _soa(soa_ttl) if soa_ttl is not None else query[_HEADER:end]
    asked = edns(query, end)
    counts = _COUNTS[soa_ttl is not None][asked is not None]
    if asked is None:
        return head + counts + body
    if query[_opt_start(query, end) + 6]:  # the version
        opt = _opt(b"", dnssec_ok=asked[1], rcode=BADVERS)
        return head[:3] + bytes((head[3] & 0xF0,)) + _COUNTS[0][1] + query[_HEADER:end] + opt
    room = SMALLEST - _HEADER - len(body) - _OPT_RECORD.size
    return head + counts + body + _opt(_ede(ede, room) if ede else b"", dnssec_ok=asked[1])


def bare_servfail(query: bytes) -> bytes:
    """Return SERVFAIL for a query that nobody has read, as cheaply as possible; b"" if it is no query."""
    end = query.find(0, _HEADER) + 5
    if not _HEADER < end <= len(query) or query[2] & _NOT_A_QUERY:
        return b""
    return query[:2] + _SERVFAIL_HEADERS[query[2] & RECURSION_DESIRED] + query[_HEADER:end]


def with_addresses(query: bytes, end: int, addresses: Iterable[bytes]) -> bytes:
    """Return our own answer with those addresses that have the type of the query. No client keeps it."""
    empty, kind = reply(query, end, NOERROR), int.from_bytes(query[end - 4 : end])
    size = _SIZES.get(kind, 0)
    head = b"\xc0\x0c" + query[end - 4 : end] + bytes(4) + size.to_bytes(2)  # the question, with TTL 0
    room = (SMALLEST - len(empty)) // (len(head) + size)
    records = [head + address for address in addresses if len(address) == size][:room]
    return b"".join((empty[:6], len(records).to_bytes(2), empty[8:end], *records, empty[end:]))


def readdressed(answer: bytes, query: bytes, end: int) -> bytes:
    """Return an answer for another query with the same question: with its ID, and its letter case."""
    return query[:2] + answer[2:_HEADER] + query[_HEADER:end] + answer[end:]


def fitted(answer: bytes, end: int, query: bytes) -> bytes:
    """Return an answer, or its stub if it is larger than the client takes or we send (RFC 6891 6.2.3)."""
    asked = edns(query, end)
    limit = min(asked[0], SIZE) if asked else SMALLEST
    return answer if len(answer) <= limit else truncated(answer, end, query)


def truncated(answer: bytes, end: int, query: bytes) -> bytes:
    """Return the stub of an answer that is too large for its client: TC set, the question, and an OPT.

    ID, question and EDNS are the query's, flags and response code the answer's. No records rather than
    some: the client asks again over TCP, and half an answer is taken for a whole one by some.
    """
    asked = edns(query, end)
    flags = bytes((answer[2] | TRUNCATED, answer[3]))
    opt = _opt(b"", dnssec_ok=asked[1]) if asked else b""
    return query[:2] + flags + _COUNTS[0][asked is not None] + query[_HEADER:end] + opt


@lru_cache(maxsize=16)
def _soa(ttl: int) -> bytes:
    """Return the SOA record of a denial.

    Its owner is the denied name itself. Stub resolvers (glibc, musl, Go) do not look at it; caches want
    the name or one above it (systemd-resolved, Unbound, dnsmasq). A name above it would be a lie about a
    zone of which other names may be allowed, and would linger in the cache of a resolver that asks
    through us. The rest is as for locally served zones (RFC 6303 section 3).
    """
    rdata = b"\xc0\x0c\x06nobody\x07invalid\x00" + struct.pack(">5I", 1, 3600, 1200, 604_800, ttl)
    return b"\xc0\x0c" + struct.pack(">HHIH", 6, _IN, ttl, len(rdata)) + rdata


def _opt(options: bytes, *, dnssec_ok: bool, rcode: int = NOERROR) -> bytes:
    flags = _DNSSEC_OK if dnssec_ok else 0
    return _OPT_RECORD.pack(0, _OPT_TYPE, SIZE, rcode >> 4, flags, len(options)) + options


def _ede(ede: tuple[int, str], room: int) -> bytes:
    code, text = ede
    extra = text.encode()
    if len(extra) > room - 6:
        extra = extra[: room - 6].decode(errors="ignore").encode()
    return struct.pack(">3H", _EDE_OPTION, 2 + len(extra), code) + extra


def shortened(answer: bytes, end: int, most: int) -> bytes:
    """Return an answer with no TTL above `most`, and 0 for a TTL with the top bit.

    Some clients take the top bit for 136 years. All other octets stay as they are.
    """
    out = bytearray(answer)
    for _, at, kind, ttl in _records(answer, end):
        if kind >> 16 != _OPT_TYPE and not 0 <= ttl <= most:
            out[at - 6 : at - 2] = min(max(ttl, 0), most).to_bytes(4, "big")
    return bytes(out)


def older_by(answer: bytes, seconds: int) -> bytes:
    """Return an answer with `seconds` taken off each TTL. A signed or broken answer stays as it is."""
    if not seconds or answer[4:6] != _ONE or has_tsig(answer):
        return answer
    try:
        end = _after_question(answer)
    except FormError:
        return answer
    out = bytearray(answer)
    for _, at, kind, ttl in _records(answer, end):
        if kind >> 16 != _OPT_TYPE:
            out[at - 6 : at - 2] = max(ttl - seconds, 0).to_bytes(4, "big")
    return bytes(out)


def strip(answer: bytes, end: int, keep: Callable[[bytes], bool], *, keep_ech: bool = True) -> bytes:
    """Return an answer without the addresses that `keep` refuses, in records of any section and in hints.

    `keep` is asked about packed addresses, mapped ones unmapped. An SVCB record that cannot be read is
    removed too, because it may hold any address. The question stays to the octet and the records in their
    order; compression and the case of other names may change. AD is cleared, since the authentic answer is no
    longer whole. FormError for an answer that does not hold together.
    """
    name = answer[_HEADER : end - 4].lower()
    names, places = {_HEADER: name}, {name: _HEADER}
    out = bytearray(answer[:end])
    at = end
    try:
        out[3] &= 0xDF
        for field in (6, 8, 10):
            kept = 0
            for _ in range(answer[field] << 8 | answer[field + 1]):
                owner, at = _read_name(answer, at, names)
                kind, ttl, length = _FIXED.unpack_from(answer, at)
                at += 10 + length
                if kind in _SERVICES:
                    rdata = _kept_service(answer[at - length : at], keep, keep_ech=keep_ech)
                else:
                    rdata = _kept(answer, at - length, at, kind, names, keep)
                if rdata is not None:
                    kept += 1
                    out += _written(owner, len(out), places) + _FIXED.pack(kind, ttl, len(rdata)) + rdata
            out[field : field + 2] = kept.to_bytes(2, "big")
    except (IndexError, struct.error):
        raise FormError("the records run past the end of the message") from None
    if at > len(answer) or len(out) > MAX_MESSAGE:
        raise FormError("the records run past the end of the message, or grow past its largest size")
    return bytes(out)


def without_ech(answer: bytes, end: int) -> bytes:
    """Return an answer without the keys by which a TLS client would encrypt the server's name.

    An answer that has none stays as it is, and so does one that no client could read.
    """
    try:
        stripped = strip(answer, end, lambda _: True, keep_ech=False)
        had_keys = stripped != strip(answer, end, lambda _: True)
    except FormError:
        return answer
    return stripped if had_keys else answer


def all_addresses(answer: bytes, end: int) -> tuple[bytes, tuple[bytes, ...]]:
    """Return an answer and each address in it, in all sections. It loses SVCB records that cannot be read."""
    found = []

    def note(address: bytes) -> bool:
        found.append(address)
        return True

    readable = strip(answer, end, note)
    return answer if answer[6:12] == readable[6:12] else readable, tuple(found)


def _written(name: bytes, at: int, places: dict[bytes, int]) -> bytes:
    """Return a name as it is written at `at`: a pointer to where it stands already, if one reaches there."""
    place = places.setdefault(name, at)
    return (_POINTER << 8 | place).to_bytes(2, "big") if place < min(at, _REACH) else name


def _kept(
    wire: bytes, at: int, end: int, kind: int, names: _Names, keep: Callable[[bytes], bool]
) -> bytes | None:
    """Return the RDATA at wire[at:end] as it may stay, its names in full, or None."""
    rdata = wire[at:end]
    if len(rdata) == _SIZES.get(kind):
        return rdata if keep(unmapped(rdata)) else None
    before, count = _NAMES_IN_RDATA.get(kind >> 16, (0, 0))
    parts = [wire[at : at + before]]
    at += before
    for _ in range(count):
        name, at = _read_name(wire, at, names)
        parts.append(name)
    if at > end:
        raise FormError(f"byte {end}: the names in a record do not fit into it")
    return b"".join(parts) + wire[at:end]


def _kept_service(rdata: bytes, keep: Callable[[bytes], bool], *, keep_ech: bool) -> bytes | None:
    try:
        head, parameters = _read_service(rdata)
    except (FormError, IndexError, struct.error):
        return None
    if not keep_ech:
        parameters.pop(_ECH, None)
    for key, size in _HINTS.items():
        if key in parameters:
            parameters[key] = b"".join(hint for hint in _split(parameters[key], size) if keep(unmapped(hint)))
            if not parameters[key]:
                del parameters[key]
    # Clients refuse a record whose mandatory keys are missing, or none at all (RFC 9460 section 8).
    mandatory = [
        key for key in _split(parameters.pop(_MANDATORY, b""), 2) if int.from_bytes(key) in parameters
    ]
    if mandatory:
        parameters = {_MANDATORY: b"".join(mandatory), **parameters}
    return head + b"".join(_PAIR.pack(key, len(value)) + value for key, value in parameters.items())
