"""Generates the JSON Schemas and the reference parts of the manual. Start at `__main__.py`."""
