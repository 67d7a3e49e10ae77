"""UDP, TCP and TLS sockets, to clients and to upstream servers. Read `listeners.py` first.

`zone.py` serves a zone file, for `upstream.zone` and the demo.
"""
