"""Ends the connections of withdrawn names under the user's own rules. Read ender.py first."""
