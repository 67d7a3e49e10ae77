"""Finds out why the proxy does not work on this machine. Read `checks.py` first."""
