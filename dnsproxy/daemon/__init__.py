"""Builds and connects the objects: start, reload, handover, stop. Read `app.py` first."""
