"""The record of a container outlives it, within limits of number and age."""

import json

from dnsproxy.proxy.records import workloads
from dnsproxy.proxy.records.retention import KEPT
from dnsproxy.proxy.records.seen import LOOK, Seen
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.rules.policy import Grants, Verdict
from dnsproxy.rules.snapshot import InForce
from dnsproxy.sources.documents.loading import load
from dnsproxy.wire.names import from_text

AUDITED = Verdict(False, None, "no rule allows this name", Grants(), cnames=False, audited=True)
A, WEB = from_text("a.test"), "docker/shop/web"
TABLE, POLICY = load([])


def container(name, service=None):
    labels = {"com.docker.compose.project": "shop", "com.docker.compose.service": service} if service else {}
    return Endpoint("docker", name, labels, (), source="docker", managed=True)


def follow(seen, *containers):
    seen.follow(InForce(POLICY, TABLE.beside(containers)))


def come_and_go(seen, endpoint):
    follow(seen, endpoint)
    seen.query(endpoint.key, A, AUDITED, 0.0)
    follow(seen)


def rows(seen, now=0.0, *, whole=False):
    found = {}
    for _ in seen.take(found, now, 0.0, whole=whole):
        pass
    return found


def test_jobs_with_random_names_drive_out_only_each_other():
    seen = Seen()
    come_and_go(seen, container("web-1", "web"))
    for number in range(workloads.ABSENT_JOBS + 5):
        come_and_go(seen, container(f"job{number}"))
    assert [bool(seen.names(key)) for key in (WEB, "docker/job4", "docker/job5")] == [True, False, True]
    assert len(list(filter(None, rows(seen, whole=True).values()))) == 2 * (1 + workloads.ABSENT_JOBS)


def test_an_audit_outlasts_its_week_and_then_leaves_the_disk():
    seen = Seen()
    come_and_go(seen, container("web-1", "web"))
    stored = rows(seen)
    seen = Seen()
    seen.restore(stored, 0.0, 2 * KEPT)
    assert all(rows(seen, 2 * KEPT).values())
    assert [each.name for each in seen.names(WEB)] == [A]
    assert rows(seen, workloads.AUDIT_KEPT + LOOK) == dict.fromkeys(stored)
    assert (seen.names(WEB), seen.workloads.known) == ([], {})


def test_a_container_without_a_policy_or_a_refusal_is_never_stored():
    seen = Seen()
    follow(seen, container("web-1", "web"))
    assert rows(seen) == {}
    follow(seen)
    assert (rows(seen), seen.workloads.known) == ({}, {})


def test_a_row_that_was_not_written_comes_again():
    seen = Seen()
    come_and_go(seen, container("web-1", "web"))
    stored = rows(seen)
    assert rows(seen) == {}
    seen.give_back(stored)
    assert rows(seen) == stored


def test_the_rows_of_an_earlier_release_become_that_of_their_service():
    def row(first, times):
        name = [A.decode(), first, first + 1, times, True, "no rule allows this name", None]
        connection = ["c0000201", 6, 443, first, first + 1, times, True, [f"\x01{times}\x00"]]
        return json.dumps([[name], [connection]]).encode()

    memo = {"seen/docker/web-1": row(10.0, 2), "seen/docker/web-2": row(20.0, 3)}
    seen = Seen()
    follow(seen, container("web-1", "web"))
    seen.restore(memo, 0.0, 30.0)
    seen.restore(memo, 0.0, 30.0)  # as in a take-over
    follow(seen, container("web-1", "web"), container("web-2", "web"))
    (name,), (connection,) = seen.names(WEB), seen.connections(WEB)
    assert (name.first, name.last, name.times) == (10.0, 21.0, 5)
    assert (connection.times, connection.names) == (5, (from_text("3"), from_text("2")))
    assert {key for key, value in rows(seen, 30.0).items() if value is None} == memo.keys()
    assert rows(seen, 30.0, whole=True).keys() == {f"seen/{WEB}", f"workload/{WEB}"}
