"""What `status` says of a running daemon: whether it enforces, and why not. Read `enforcement.py` first."""
