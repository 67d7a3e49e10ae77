"""Containers of Docker and Podman as endpoints, and their labels as policies. Read `source.py` first."""
