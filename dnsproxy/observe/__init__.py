"""What happened, and why: query log, refused connections, `why`, `learn`. Read `causes.py` first."""
