"""The life of a query: judge, forward, hold, reply. No sockets. Read `exchange.py` first."""
