"""Sets, chains and the ruleset as plain values, without a kernel. Read `ruleset.py` first."""
