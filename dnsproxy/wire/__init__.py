"""DNS names, addresses and messages as bytes. Read `message/queries.py` first."""
