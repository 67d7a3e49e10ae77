"""Reads the names that TLS and HTTP connections show. Start at reader.py, and for packets at table.py."""
