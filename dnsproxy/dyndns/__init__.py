"""Keeps STRATO DynDNS records equal to the public address, without getting blocked. Read `sync.py` first."""
