"""The formats that 0.5.0 has added to `state.db`, each with a writer and a reader, as in formats.py."""

import asyncio
import gzip
from base64 import b64decode, b64encode
from contextlib import closing
from ipaddress import ip_address
from pathlib import Path
from tempfile import TemporaryDirectory

from releases import formats, records
from releases.records import ADDRESS, HOST, NAME, NOW, OFFSET, SENDER, SERVER, SERVICE
from structlog.testing import capture_logs

from dnsproxy.cache.caches import Caches
from dnsproxy.dyndns import plan
from dnsproxy.observe.use_record import UseRecord
from dnsproxy.proxy.records.audit import timed_key
from dnsproxy.proxy.records.seen import Seen
from dnsproxy.rules.allowing import entry_key, name_entries, policy_key
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.grants import AUDIT
from dnsproxy.state import journal
from dnsproxy.state.store import Store
from dnsproxy.wire.names import from_text, to_text

POOL = from_text("pool.test")
POLICY = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: all}
spec: {endpointSelector: {}, allow: ["WWW.Test.:443/TLS", "*.cdn.test"]}
"""


def _to_texts(rows):
    return {key: row.decode() for key, row in sorted(rows.items())}


def _to_rows(texts):
    return {key: text.encode() for key, text in texts.items()}


def write_audits():
    rows = {}
    with capture_logs():
        asyncio.run(records.grants(rows).add(HOST, AUDIT, None, 600, "root"))
    return _to_texts(rows)


def read_audits(stored):
    grants = records.grants({})
    grants.restore(_to_rows(stored))
    yield f"audited {list(grants.audits([]))}, granted {list(grants.for_policy())}"
    for grant in grants:
        yield f"number {grant.number} by {grant.by} has {grants.left(grant)} s until {grant.over}"


def write_refusals():
    table, policy = load([], enforcement="always")
    denied = policy.view(table.host).verdict(NAME)
    seen, rows = Seen(), {}
    seen.query(timed_key(seen, HOST), POOL, denied, NOW)
    # Updates are written only beside a snapshot of at least twice their size.
    for number in range(16):
        seen.query(HOST, from_text(f"host-{number}.test"), denied, NOW)
    list(seen.take(rows, NOW, OFFSET, whole=True))
    seen.query(HOST, from_text("host-0.test"), denied, NOW + 1, SENDER)
    seen.connection(HOST, (ADDRESS, 6, 443), [NAME], NOW + 2, audited=True)
    seen.answer(HOST, "stripped", ADDRESS, NAME, NOW + 3)
    list(seen.take(rows, NOW + 3, OFFSET, whole=False))
    assert any(key.startswith("seen-update/") for key in rows)
    return _to_texts(rows)


def read_refusals(stored):
    seen = Seen()
    seen.restore(_to_rows(stored), OFFSET, NOW + 600)
    for query in seen.names(timed_key(seen, HOST)):
        yield f"in a timed audit {to_text(query.name)}"
    latest, *others = seen.names(HOST)
    yield f"query {to_text(latest.name)} {latest.times} times from {latest.first} to {latest.last}"
    yield f"{len(others)} other queries"
    for sender in seen.senders(HOST, latest):
        yield f"sender {sender.unit} {sender.user}"
    for entry in seen.connections(HOST):
        yield f"connection {ip_address(entry.address)}:{entry.port} at {entry.last} audited={entry.audited}"
    for entry in seen.answers(HOST):
        yield f"answer {to_text(entry.name)} {entry.change} {ip_address(entry.address)} at {entry.last}"


def _caches():
    caches = Caches(
        minimum_ttl=0, addresses_per_name=0, names_per_endpoint=10, zombies_per_endpoint=10, renew=True
    )
    caches.of(HOST)
    return caches


def write_caches():
    caches = _caches()
    servers, zombies = caches.servers[HOST], caches.zombies[HOST]
    servers.note(POOL, b"", by_client=True)
    servers.note(NAME, SERVER, by_client=True)
    servers.note_role(SERVER, is_general=True)
    zombies.add(NAME, ADDRESS, NOW)
    zombies.end_renewal(NAME, ADDRESS)
    changes = journal.Journal(caches)
    with TemporaryDirectory() as folder:
        with closing(Store(Path(folder))) as store:
            # The second answer takes the name beyond 64 addresses, and the third one replaces the first.
            for second, network in enumerate((1, 2, 1)):
                addresses = tuple(bytes([10, 0, network, host]) for host in range(40))
                caches.of(HOST).learn(POOL, addresses, 3600, NOW + second)
                batch = journal.Batch(whole=second == 0)
                list(changes.take(batch, OFFSET))
                store.write(batch)
        return b64encode(gzip.compress(Path(folder, "state.db").read_bytes(), mtime=0)).decode()


def read_caches(stored):
    caches = _caches()
    with TemporaryDirectory() as folder, closing(Store(Path(folder))) as store:
        Path(folder, "state.db").write_bytes(gzip.decompress(b64decode(stored)))
        list(journal.restore(store.load(), caches, OFFSET, NOW + 600))
    for _, lookup, addresses in caches.of(HOST).records_of(POOL):
        first, last = ip_address(min(addresses)), ip_address(max(addresses))
        yield f"{len(addresses)} addresses from {first} to {last} until {lookup.expiry}"
    for name in NAME, POOL:
        for server in caches.servers[HOST].of(name):
            yield f"{to_text(name)} is renewed at {ip_address(server) if server else 'the proxy'}"
    for server in caches.servers[HOST].general:
        yield f"{ip_address(server)} was a default server"
    for address, names in caches.zombies[HOST].renewals.ends.items():
        yield f"{ip_address(address)} is not renewed for {list(map(to_text, names))}"


def _watched_entries():
    """Return the keys of the entries of a policy file and of a container's labels, by their texts."""
    table, policy = load([("policy.yaml", POLICY)])
    docker = formats.restore_docker(formats.write_docker())
    keys = {}
    for endpoint, statements in (table.host, policy.statements), (docker.endpoints[0], docker.policies):
        for statement in statements:
            for rule in name_entries(statement):
                keys[rule.text] = policy_key(rule, endpoint, lambda _: SERVICE), entry_key(rule)
    return keys


def write_uses():
    record = UseRecord()
    for text, (policy, entry) in _watched_entries().items():
        record.add(policy, entry, OFFSET)
        record.policies[policy].watched += 10_000
        if not text.startswith("*"):
            record.note_use(policy, entry, OFFSET + NOW, age=0)
    return _to_texts(dict(record.take_changes(everything=True)))


def read_uses(stored):
    record = UseRecord()
    record.restore(_to_rows(stored))
    for text, (policy, entry) in _watched_entries().items():
        use = record.policies[policy].entries[entry]
        idle = record.policies[policy].idle_seconds(use)
        yield f"{text} added={use.added_date} used={use.used_date} idle={idle}"


def write_dyndns():
    clock = plan.Clock(NOW, OFFSET, "boot", synchronised=True)
    return plan.to_row(plan.RecordState(attempt_at=NOW - 60), clock).decode()


def read_dyndns(stored):
    clock = plan.clock_of(stored.encode())
    yield f"boot={clock.boot} synchronised={clock.synchronised}"
    # Within one boot, a step of the wall clock moves no time.
    stepped = plan.Clock(NOW, OFFSET + 3600, "boot")
    yield f"attempt at {plan.from_row(stored.encode(), stepped).attempt_at}"


FORMATS = {
    "audits": (write_audits, read_audits),
    "seen-update and @audit": (write_refusals, read_refusals),
    "large lookups and renewal": (write_caches, read_caches),
    "use and watched": (write_uses, read_uses),
    "synchronised": (write_dyndns, read_dyndns),
}

if __name__ == "__main__":
    formats.print_samples(FORMATS)
