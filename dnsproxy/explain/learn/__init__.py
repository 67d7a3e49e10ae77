"""A policy from the record of an audit. Read `learned.py` first."""
