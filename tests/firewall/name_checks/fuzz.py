"""A longer search than the tests make: `pip install atheris`, then run this file with a number of seconds."""

import sys
import tempfile
from pathlib import Path

import atheris

sys.path.insert(0, str(Path(__file__).parents[2]))

with atheris.instrument_imports(include=["dnsproxy.firewall.name_checks", "dnsproxy.wire", "h11"]):
    from helpers.engine import checked_connections as packets
    from helpers.engine import checked_streams as readers

    from dnsproxy.firewall.name_checks.http import HttpReader
    from dnsproxy.firewall.name_checks.table import IDLE_SECONDS, Packet
    from dnsproxy.firewall.name_checks.tls import TlsReader


def examine(data):
    """The first two octets choose where the stream is cut."""
    cuts, stream = sorted(data[:2]), data[2:]
    for reader in TlsReader, HttpReader:
        found = readers.shown(reader(), stream)
        assert readers.shown(reader(), stream, cuts) == found
    served = readers.served(stream)[: len(found) - 1 if None in found else None]
    remaining = iter(found)  # it also has the hosts of whole URLs
    assert all(host in remaining for host in served)

    connection = packets.Connection(known := packets.table())
    for offset in 0, *cuts:
        connection.send(stream[offset:], offset)
        connection.answer(stream, offset)
    for from_client in True, False:
        known.judge(Packet(stream, from_client), 0)
    known.expire(IDLE_SECONDS)
    assert (len(known), known.memory) == (0, 0)


if __name__ == "__main__":
    syn_ack = packets.packet((packets.SERVER, 1), (packets.SERVER, 2), 0, 0, 0x12, b"\x1e\4\0\0")
    seeds = (
        readers.ONE + readers.EARLY_DATA + readers.TWO,
        packets.PUT + packets.GET,
        readers.UPGRADE,
        syn_ack,
    )
    with tempfile.TemporaryDirectory() as corpus:
        for number, seed in enumerate(seeds):
            Path(corpus, str(number)).write_bytes(b"\x10\x40" + seed)
        atheris.Setup([sys.argv[0], f"-max_total_time={sys.argv[1]}", "-max_len=2000", corpus], examine)
        atheris.Fuzz()
