"""Why something is refused, and which rule would allow it. Read `why/causes.py` first."""
