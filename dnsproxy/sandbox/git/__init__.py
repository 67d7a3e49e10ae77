"""Keeps a command under `--write` from making git run a program outside the sandbox.

Read `guard.py` first.
"""
