"""UDP, TCP and TLS sockets, to clients and to upstream servers. Read `listeners.py` first."""
