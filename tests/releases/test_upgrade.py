"""The state that a release wrote opens whole."""

import json
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.variants import exhaustive_after
from releases.scenario import HERE, RELEASES, Daemon, unpack

from dnsproxy.state.store import FILE, SCHEMA, Store

VERSION_1 = "6870a67"

# Ten minutes and a reboot after the recording.
LATER = """
import time
real, shift = time.time, time.time() - {time} - 600
time.time = lambda: real() - shift
from dnsproxy.util import times
times.boot = lambda: "another"
"""

# Writes one value, and is killed before the first SQL statement with a text in it.
KILLED = """
import os, pathlib, sqlite3, sys
from dnsproxy.state.store import Store
connect = sqlite3.connect
def traced(*arguments, **options):
    connection = connect(*arguments, **options)
    connection.execute("PRAGMA cache_size = 1")  # so that unfinished work reaches the disk
    connection.set_trace_callback(lambda sql: sys.argv[2] in sql and os.kill(os.getpid(), 9))
    return connection
sqlite3.connect = traced
Store(pathlib.Path(sys.argv[1])).remember("new", b"value")
"""


def recorded_at(release):
    return json.loads((HERE / release / "state.json").read_text())["time"]


@pytest.mark.network
@pytest.mark.parametrize("release", exhaustive_after(1, sorted(RELEASES, key=recorded_at, reverse=True)))
def test_the_daemon_knows_all_that_the_release_knew(release, tmp_path):
    recorded = unpack(release, tmp_path / "state")
    daemon = Daemon(tmp_path, provider_port=recorded["provider"])
    for converted in (False, True):
        with daemon.running(prelude=LATER.format_map(recorded)):
            known = daemon.knowledge()
            assert {target: known[target] for target in recorded["knowledge"]} == recorded["knowledge"]
            wait_for(daemon.is_halted, "the halt")
            if converted:
                assert daemon.ask("edge").answer, "the target of a CNAME"
                assert daemon.updates == []
                domain = tmp_path / "policies" / "domain.yaml"
                domain.write_text(domain.read_text().replace("wrong", "another"))
                daemon.request("POST", "/v1/reload")
                wait_for(lambda: "Resumed" in str(daemon.get("/v1/domains/home")), "the end of the halt")
            else:
                assert "Resumed" not in str(daemon.get("/v1/domains/home"))


@pytest.mark.parametrize(
    "statement",
    exhaustive_after(
        1, ["INSERT INTO changes", "DROP TABLE aliases", "user_version =", "COMMIT", "INTO memo"]
    ),
)
def test_a_kill_during_the_migration_loses_nothing(statement, tmp_path):
    unpack(VERSION_1, tmp_path)
    before = Store(tmp_path).load()
    assert all(before.tables[table] for table in ("lookups", "zombies", "aliases", "sets"))
    killed = subprocess.run(
        [sys.executable, "-c", KILLED, tmp_path, statement], timeout=PATIENCE, check=False
    )
    assert killed.returncode == -signal.SIGKILL
    with closing(Store(tmp_path)) as store:
        assert store.load() == before
        store.remember("new", None)
        assert store.load() == before
    with closing(sqlite3.connect(tmp_path / FILE)) as connection:
        assert connection.execute("PRAGMA user_version").fetchone() == (SCHEMA,)


def test_a_changed_row_of_version_1_opens_no_address(tmp_path):
    unpack(VERSION_1, tmp_path)
    with closing(sqlite3.connect(tmp_path / FILE, isolation_level=None)) as connection:
        connection.execute("UPDATE lookups SET addresses = x'04c6336401'")
    stored = Store(tmp_path).load()
    assert stored.tables == {}
    assert "checksum mismatch in the table lookups" in stored.notes[0]
