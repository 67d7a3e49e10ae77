"""Where endpoints, policies and grants come from, and how they are combined. Read `source.py` first."""
