"""Helpers that know neither policies nor DNS messages. Each file stands alone; most use `files.py`."""
