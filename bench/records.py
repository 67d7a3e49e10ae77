"""The memory of the records of a home's machines after a week: `python bench/records.py`.

The devices are those of aged_model.py, and share one file. No name is shared with a cache, as the first one
is in a daemon, so the figures are upper bounds.
"""

from __future__ import annotations

import tracemalloc
from ipaddress import ip_address

from aged_model import REGULAR, VISITED, name_of

from dnsproxy.proxy.records.seen import Seen
from dnsproxy.sources.documents.loading import load

DEVICES = 30


def main() -> None:
    """Fill the records, store them, and read them again."""
    endpoints, _ = load([("lan.yaml", "clients: [10.1.0.0/24]\nallow: ['**.test']\n")])
    tracemalloc.start()
    seen, common = Seen(), REGULAR + VISITED // 2
    for device in range(1, DEVICES + 1):
        address = ip_address(f"10.1.0.{device}").packed
        endpoint = endpoints.find(address)
        record = endpoint and seen.machines.meet(address, endpoint)
        assert record
        for number in (*range(common), *range(device * VISITED, device * VISITED + VISITED // 2)):
            record.note_lookup(name_of(number), float(number))
    names = sum(len(record.asked) for record in seen.machines)
    print(f"{names:,} names take {tracemalloc.get_traced_memory()[0] / 1e6:.1f} MB")

    rows: dict[str, bytes | None] = {}
    list(seen.take(rows, 0.0, 0.0, whole=True))
    stored = {key: row for key, row in rows.items() if row}
    print(f"on disk: {sum(map(len, stored.values())) / 1e6:.1f} MB")
    tracemalloc.clear_traces()
    restarted = Seen()
    restarted.restore(stored, 0.0, 1e6)
    print(f"after a restart: {tracemalloc.get_traced_memory()[0] / 1e6:.1f} MB")


if __name__ == "__main__":
    main()
