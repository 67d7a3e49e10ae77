"""The file for the values that a full disk keeps out of state.db."""

from contextlib import closing

from dnsproxy.state import reserve
from dnsproxy.state.reserve import Reserve
from dnsproxy.state.store import Store


def test_the_file_of_0_13_opens_and_is_emptied_by_the_next_write(tmp_path):
    with closing(Store(tmp_path)) as store:
        store.remember("grants", b"revoked")
        store.remember("endpoint/default/removed", b"{}")
    content = rb'{"grants": "[\u00ff]", "endpoint/default/removed": null}' + b'\0"the rest of a longer text"}'
    (tmp_path / "reserve").write_bytes(content.ljust(256 * 1024, b"\0"))

    with closing(Store(tmp_path)) as store:
        assert store.load().memo == {"grants": b"[\xff]"}
        store.remember("audits", b"[]")
    assert (tmp_path / "reserve").read_bytes().startswith(b"{}\0")
    assert Store(tmp_path).load().memo == {"grants": b"[\xff]", "audits": b"[]"}


def test_a_snapshot_that_does_not_fit_displaces_no_revocation(tmp_path):
    written, read = Reserve(tmp_path), Reserve(tmp_path)
    written.allocate()
    written.replace({"source/kubernetes": b"x" * reserve.SIZE, "grants": b"[]"})
    read.read()
    assert (read.values, written.is_behind) == ({"grants": b"[]"}, True)
    assert (tmp_path / reserve.FILE).stat().st_size == reserve.SIZE
