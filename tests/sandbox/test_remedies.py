"""Systems that the tests cannot boot, by what their /proc says."""

import errno

import pytest

from dnsproxy.sandbox.remedies import remedy

UBUNTU = {
    "sys/kernel/apparmor_restrict_unprivileged_userns": "1\n",
    "self/mountinfo": "30 25 0:28 / /proc/sys/fs/binfmt_misc rw - autofs systemd-1 rw\n",
}


@pytest.mark.parametrize(
    ("files", "advice"),
    [
        (UBUNTU, 'profile dnsproxy "/opt/tools/bin/dnsproxy" flags=(unconfined) { userns, }'),
        (UBUNTU | {"self/mountinfo": "9 8 0:5 /sys /proc/sys ro - proc proc rw\n"}, "In Docker"),
        ({"sys/kernel/unprivileged_userns_clone": "0\n"}, "unprivileged_userns_clone=1"),
        ({}, "chroot"),
    ],
)
def test_the_remedy_fits_the_system(tmp_path, monkeypatch, files, advice):
    monkeypatch.setattr("sys.argv", ["/opt/tools/bin/dnsproxy"])
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert advice in remedy(errno.EPERM, tmp_path)
