"""Why a client cannot reach a target. Read `why.py` first."""
