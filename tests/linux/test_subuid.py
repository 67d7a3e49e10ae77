"""Reading /etc/subuid."""

import pwd

import pytest

from dnsproxy.linux import subuid


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("nobody:1000:10\nother:2000:10\n4242:3000:1", (range(1000, 1010), range(3000, 3001))),
        ("nobody:0:100", (range(1, 50), range(51, 100))),
        ("nobody:0x100:010", (range(256, 264),)),
        ("nobody:4294967290:99", (range(4294967290, 4294967295),)),
        ("nobody\nnobody:a:b\nnobody:-5:9\nnobody:7:0\n#nobody:1:2", ()),
    ],
)
def test_the_ranges_of_users(tmp_path, monkeypatch, text, expected):
    monkeypatch.setattr(subuid, "FILE", tmp_path / "subuid")
    uids = pwd.getpwnam("nobody").pw_uid, 4242
    assert subuid.ranges_of(uids) == ()
    subuid.FILE.write_text(text)
    assert subuid.ranges_of(uids, without=[50]) == expected
