"""Which elements the sets need, when they are written, the answers that wait. Read `manager.py` first."""
