"""The modules of a running program, with the validators that it makes when it starts.

The helper process of program.py imports this, so that each program of a test has all of it from the start.
"""

from __future__ import annotations

import gc
from pathlib import Path

import uvloop

from dnsproxy import config
from dnsproxy.admin import connections
from dnsproxy.daemon import app
from dnsproxy.daemon.firewall import firewall
from dnsproxy.dyndns import detect, strato, sync
from dnsproxy.sources.files import load_documents
from dnsproxy.util import hook

SAMPLE = Path(__file__).parents[3] / "config" / "dnsproxy.yaml"

load_documents(config.read(SAMPLE.read_text(), str(SAMPLE)))
gc.freeze()  # Otherwise each program's collector would touch, and so copy, all of these pages.

__all__ = ["app", "connections", "detect", "firewall", "hook", "strato", "sync", "uvloop"]
