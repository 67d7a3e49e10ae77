"""A small client of the Kubernetes API: requests, list and watch, Events. Read `watch.py` first."""
