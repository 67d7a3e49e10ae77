"""Reads and writes DNS messages, with functions on their octets. Read `queries.py` first.

There is no message object. Reading a query this way takes about one microsecond, a library's objects take
sixteen or more, and the octets are forwarded as they are anyway. So every function takes the whole message.
Many also take `end`, the offset behind the question, which `read_query` returns. The question always starts
at octet 12, so a response that repeats it has the same `end`.

Callers take the names in `__all__` from this package, as in `message.read_query`. The others are helpers.
"""

from dnsproxy.wire.message.answers import (
    MAX_CHAIN,
    MAX_TARGETS,
    WITH_TARGETS,
    dnames,
    is_blank,
    is_from_cache,
    is_server_error,
    is_servfail,
    read_answer,
    repeats,
    resembles,
    scan_addresses,
    service_targets,
    target_addresses,
)
from dnsproxy.wire.message.caching import (
    between_servers,
    canonical,
    keepable,
    orders,
    question_key,
    recalled,
    without_options,
)
from dnsproxy.wire.message.codes import (
    BADVERS,
    BLOCKED,
    CACHED_ERROR,
    FORMERR,
    HTTPS,
    MAX_MESSAGE,
    MAX_TTL,
    NETWORK_ERROR,
    NO_EDNS,
    NO_REACHABLE_AUTHORITY,
    NOERROR,
    NOT_READY,
    NOT_SUPPORTED,
    NOTIMP,
    NXDOMAIN,
    OTHER,
    PROHIBITED,
    RECURSION_DESIRED,
    REFUSED,
    SERVER_ERRORS,
    SERVFAIL,
    SIZE,
    SMALLEST,
    SOA,
    STALE,
    STALE_NXDOMAIN,
    TRANSFERS,
    TRUNCATED,
    ZONE_TYPES,
)
from dnsproxy.wire.message.queries import (
    can_rebuild,
    dnssec_ok,
    edns,
    has_tsig,
    is_from_resolver,
    is_ordinary,
    is_signed,
    qtype,
    read_query,
    rebuilt,
    refusal,
    with_our_size,
    without_opt,
    without_trailer,
)
from dnsproxy.wire.message.replies import bare_servfail, fitted, reply, truncated, with_addresses
from dnsproxy.wire.message.rewriting import (
    all_addresses,
    answer_section,
    for_sender,
    older_by,
    readdressed,
    shortened,
    strip,
    without_ech,
)

__all__ = [
    "BADVERS", "BLOCKED", "CACHED_ERROR", "FORMERR", "HTTPS", "MAX_CHAIN", "MAX_MESSAGE", "MAX_TARGETS",
    "MAX_TTL", "NETWORK_ERROR", "NOERROR", "NOTIMP", "NOT_READY", "NOT_SUPPORTED", "NO_EDNS",
    "NO_REACHABLE_AUTHORITY", "NXDOMAIN", "OTHER", "PROHIBITED", "RECURSION_DESIRED", "REFUSED",
    "SERVER_ERRORS", "SERVFAIL", "SIZE", "SMALLEST", "SOA", "STALE", "STALE_NXDOMAIN", "TRANSFERS",
    "TRUNCATED", "WITH_TARGETS", "ZONE_TYPES", "all_addresses", "answer_section", "bare_servfail",
    "between_servers", "can_rebuild", "canonical", "dnames", "dnssec_ok", "edns", "fitted", "for_sender",
    "has_tsig", "is_blank", "is_from_cache", "is_from_resolver", "is_ordinary", "is_server_error",
    "is_servfail", "is_signed", "keepable", "older_by", "orders", "qtype", "question_key", "read_answer",
    "read_query", "readdressed", "rebuilt", "recalled", "refusal", "repeats", "reply", "resembles",
    "scan_addresses", "service_targets", "shortened", "strip", "target_addresses", "truncated",
    "with_addresses", "with_our_size", "without_ech", "without_opt", "without_options", "without_trailer",
]  # fmt: skip
