"""Writes sets and rules to the kernel, and reads them back. Read `sets.py` first."""
