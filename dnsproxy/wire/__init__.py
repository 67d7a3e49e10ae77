"""DNS names, addresses and messages as bytes. Read `message.py` first."""
