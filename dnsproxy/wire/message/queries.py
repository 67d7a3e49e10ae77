"""Reads the queries of clients, and prepares them for an upstream server.

Queries are read strictly, because a part that we do not understand would leave the host unexamined. A query
has one question, no answer or authority records, no compression in the question, and additional records that
fit to the octet. It has at most one OPT record. (Unbound demands the same; so do RFC 9619 and RFC 6891
section 6.1.1.) Other additional records, such as TSIG and SIG(0), only have to fit. Some old devices send a
whole buffer; `without_trailer` cuts such a query to its records.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING

from dnsproxy.errors import FormError
from dnsproxy.wire import offsets
from dnsproxy.wire.message import codes, records
from dnsproxy.wire.message.codes import FORMERR, NOTIMP, ONE, SIZE, SMALLEST, ZERO
from dnsproxy.wire.message.records import CLASS_BITS
from dnsproxy.wire.offsets import FLAGS_BYTE, HEADER_SIZE, RCODE_BYTE, TYPE_AND_CLASS_SIZE

if TYPE_CHECKING:
    from collections.abc import Container

_TYPE_AND_LENGTH = struct.Struct(">H6xH")  # of a record, without the class and the TTL between them
_SIZE_AND_FLAGS = struct.Struct(">H2xH")  # of an OPT record, without the response code and the version
_OUR_SIZE = SIZE.to_bytes(2)
_ONE_QUESTION_NO_ANSWERS = struct.pack(">3H", 1, 0, 0)


def read_query(wire: bytes, known: Container[bytes] = ()) -> tuple[bytes, int]:
    """Return the lower-cased name that a query asks for, and the offset behind its question.

    Raise FormError for anything but one whole question, followed at most by whole additional records.
    `refusal` then gives the response code. `known` are names that were read before. Their labels are not
    checked again, because no other name begins with the octets of a whole name.
    """
    end = wire.find(0, HEADER_SIZE) + offsets.ROOT_TO_END
    name = wire[HEADER_SIZE : end - TYPE_AND_CLASS_SIZE].lower()
    # A label may contain a zero octet, so the first zero need not be the end of an unknown name.
    if name not in known:
        end = records.after_question(wire)
        name = wire[HEADER_SIZE : end - TYPE_AND_CLASS_SIZE].lower()
    if wire[FLAGS_BYTE] & codes.NOT_A_QUERY:
        raise FormError("not a standard query")
    if end != len(wire) or wire[offsets.COUNTS] != codes.ONLY_QUESTION:
        if wire[offsets.COUNTS_BEFORE_ADDITIONAL] != _ONE_QUESTION_NO_ANSWERS:
            raise FormError("a query must have one question and no answer or authority records")
        # The usual additional section is one OPT record without options, which needs no further check.
        has_only_empty_opt = (
            len(wire) == end + offsets.OPT_OPTIONS
            and wire[offsets.ADDITIONAL_COUNT] == ONE
            and wire.startswith(records.OPT_START, end)
            and wire.endswith(ZERO)
        )
        if not has_only_empty_opt:
            _find_opt(wire, end)  # This raises FormError unless the records fit.
    return name, end


def without_trailer(wire: bytes) -> bytes | None:
    """Return a query without the octets behind its last record. None if it has none, or is broken anyway."""
    try:
        at = records.after_question(wire)
        for _ in range(int.from_bytes(wire[offsets.ADDITIONAL_COUNT])):
            at = records.after_name(wire, at)
            _, length = _TYPE_AND_LENGTH.unpack_from(wire, at)
            at += records.FIELDS_SIZE + length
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
    if len(wire) < HEADER_SIZE or wire[FLAGS_BYTE] & codes.RESPONSE:
        return None
    return NOTIMP if wire[FLAGS_BYTE] & codes.NOT_A_QUERY else FORMERR


def is_ordinary(wire: bytes) -> bool:
    """Tell whether a message is a query that one response answers: no UPDATE, NOTIFY or zone transfer."""
    try:
        return qtype(wire, read_query(wire)[1]) not in codes.TRANSFERS
    except FormError:
        trimmed = without_trailer(wire)
        return trimmed is not None and is_ordinary(trimmed)


def is_signed(query: bytes, end: int) -> bool:
    """Tell whether a query has another additional record than OPT: TSIG or SIG(0)."""
    if end >= len(query):
        return False
    return query[offsets.ADDITIONAL_COUNT] != ONE or not query.startswith(records.OPT_START, end)


def has_tsig(wire: bytes) -> bool:
    """Tell whether a message of any kind, such as an UPDATE, has a TSIG record."""
    try:
        end = records.after_question(wire)
    except FormError:
        return False
    types = (kind >> CLASS_BITS for _, _, kind, _ in records.walk(wire, end))
    return wire[offsets.QUESTION_COUNT] == ONE and codes.TSIG in types


def qtype(wire: bytes, end: int) -> int:
    """Return the type that the question asks for."""
    return wire[end - TYPE_AND_CLASS_SIZE] << 8 | wire[end - offsets.TYPE_LOW_BYTE_FROM_END]


def edns(query: bytes, end: int) -> tuple[int, bool] | None:
    """Return the EDNS of a query that `read_query` accepted, or None (RFC 6891 section 6.1).

    The first value is the size that the client takes over UDP, 512 or more. The second is DO.
    """
    if end == len(query):
        return None
    at = opt_start(query, end)
    if not at:
        return None
    size, flags = _SIZE_AND_FLAGS.unpack_from(query, at + offsets.OPT_UDP_SIZE)
    return max(size, SMALLEST), flags >= codes.DNSSEC_OK


def dnssec_ok(query: bytes, end: int) -> bool:
    """Tell whether a query asks for DNSSEC records (the bit DO)."""
    return (edns(query, end) or codes.NO_EDNS)[1]


def is_from_resolver(query: bytes, end: int) -> bool:
    """Tell whether a query looks like one of a full resolver. Those of libc want recursion, and no DNSSEC."""
    return not query[FLAGS_BYTE] & codes.RECURSION_DESIRED or dnssec_ok(query, end)


def with_our_size(query: bytes, end: int) -> bytes:
    """Return the part of an unsigned query behind its name, with the UDP size in its EDNS cut to ours."""
    size_start, size_end = end + offsets.OPT_UDP_SIZE, end + offsets.OPT_RCODE
    if query[size_start:size_end] > _OUR_SIZE:  # Without an OPT record, the slice is empty.
        return query[end - TYPE_AND_CLASS_SIZE : size_start] + _OUR_SIZE + query[size_end:]
    return query[end - TYPE_AND_CLASS_SIZE :]


def can_rebuild(query: bytes, end: int) -> bool:
    """Tell whether a query is of class IN, and has no record but an OPT record of version 0."""
    if int.from_bytes(query[end - offsets.CLASS_SIZE : end]) != records.IN or is_signed(query, end):
        return False
    return end == len(query) or query[end + offsets.OPT_VERSION] == 0


def rebuilt(query: bytes, end: int) -> bytes:
    """Return a query that keeps only the name, the type and the flags RD, CD and DO of the original.

    It always has AD and an OPT record, so that its answer serves every client. `for_sender` removes them.
    """
    recursion = query[FLAGS_BYTE] & codes.RECURSION_DESIRED
    validation = query[RCODE_BYTE] & codes.CHECKING_DISABLED | codes.AUTHENTIC
    header = ZERO + bytes((recursion, validation)) + codes.QUESTION_AND_OPT
    name = query[HEADER_SIZE : end - TYPE_AND_CLASS_SIZE].lower()
    question = name + query[end - TYPE_AND_CLASS_SIZE : end - offsets.CLASS_SIZE] + records.IN.to_bytes(2)
    return header + question + records.opt_record(b"", dnssec_ok=dnssec_ok(query, end))


def without_opt(query: bytes, end: int) -> bytes:
    """Return a query that ends with its question."""
    return query[: offsets.ADDITIONAL_COUNT.start] + ZERO + query[HEADER_SIZE:end]


def opt_start(query: bytes, end: int) -> int:
    """Return where the OPT record of a valid query starts, or 0 if it has none."""
    return end if query.startswith(records.OPT_START, end) else _find_opt(query, end)


def _find_opt(query: bytes, at: int) -> int:
    """Return where the OPT record starts, 0 if there is none; the records from `at` must fit exactly."""
    found = 0
    try:
        count = query[offsets.ADDITIONAL_COUNT_HIGH_BYTE] << 8 | query[offsets.ADDITIONAL_COUNT_LOW_BYTE]
        for _ in range(count):
            start, at = at, records.after_name(query, at)
            record_type, length = _TYPE_AND_LENGTH.unpack_from(query, at)
            at += records.FIELDS_SIZE + length
            if record_type == codes.OPT:
                if found or query[start]:
                    raise FormError(f"byte {start}: a second OPT record, or one not at the root")
                found = start
                _check_options(query, at - length, at)
    except (IndexError, struct.error):
        raise FormError("the additional records run past the end of the message") from None
    if at != len(query):
        raise FormError(f"the message ends at byte {len(query)}, its records at byte {at}")
    return found


def _check_options(query: bytes, at: int, end: int) -> None:
    while at < end:
        at += records.PAIR_SIZE + records.PAIR.unpack_from(query, at)[1]
    if at != end:
        raise FormError("the options of the OPT record do not fit into it")
