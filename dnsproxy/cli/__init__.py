"""The command line: arguments -> one call. Read `root.py` first."""

from dnsproxy.cli.root import main

__all__ = ["main"]
