"""The first data of a real TLS client."""

import ssl
from contextlib import suppress
from hashlib import sha256

RETRY = sha256(b"HelloRetryRequest").digest()  # the random value of that message (RFC 8446 section 4.1.3)


def hello(name):
    context, sent = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO()
    context.check_hostname = False
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname=name).do_handshake()
    return sent.read()


def server_hello(random=bytes(32)):
    body = b"\3\3" + random + b"\0\x13\1\0\0\0"
    message = b"\2" + len(body).to_bytes(3) + body
    return b"\x16\3\3" + len(message).to_bytes(2) + message
