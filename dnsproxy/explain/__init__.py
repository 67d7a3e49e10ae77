"""Why something is refused, and which rule would allow it. Read `diagnosis/causes.py` first."""
