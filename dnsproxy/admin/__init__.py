"""The HTTP API, the metrics and the page of the running proxy. Read `api.py` first."""
