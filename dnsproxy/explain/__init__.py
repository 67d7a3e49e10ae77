"""What `why`, `status`, `learn`, `diff` and `check` tell people, with a folder for each command.

Read `daemon.py` first: it is their view of the running daemon.
"""
