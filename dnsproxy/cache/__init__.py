"""Which name gave which address and until when, and the cached answers. Read `lookups.py` first."""
