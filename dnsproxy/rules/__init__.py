"""Documents, endpoints and patterns, and the verdict for each name. Read `policy.py` first."""
