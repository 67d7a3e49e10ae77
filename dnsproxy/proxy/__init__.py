"""The life of a query: judge it, forward it, hold its answer, and reply. Read `exchange.py` first.

Only `transport/` has sockets. The other code is told the time, and returns what is to be sent.
"""
