"""Reads and edits YAML and JSON with the line and column of each value. Read `yamldoc.py` first."""
