"""What the Debian package does to the files of an installation, below a folder."""

import subprocess
from pathlib import Path

import pytest
from helpers import needs

from dnsproxy.install import packaged, setups, switching, takeover
from dnsproxy.install.setups import PROXY_UNIT, SETTINGS
from dnsproxy.util import schemas

POSTRM = Path(__file__).parents[2] / "tools/release/debian/postrm"
OF_PACKAGE = "/usr/lib/dnsproxy-egress/bin/dnsproxy"
OF_PIP = setups.proxy_units([setups.PROGRAM])


def write(root, files):
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)


def purge(root, wrapper=()):
    script = POSTRM.read_text().replace("@@name", "dnsproxy-egress")
    environment = {"DPKG_ROOT": str(root), "PATH": "/usr/bin:/bin"}
    # The script works below DPKG_ROOT. If it ever stops doing so, it must not run on this machine.
    assert 'cd "${DPKG_ROOT:-/}"' in script
    assert not any(f"{before}/{top}/" in script for before in ' ="' for top in ("etc", "var"))
    subprocess.run([*wrapper, "sh", "-c", script, "postrm", "purge"], env=environment, check=True)


@pytest.mark.parametrize(
    ("changes", "is_deleted"),
    [
        ({}, True),
        ({f"{PROXY_UNIT}.d/mine.conf": "[Service]\nNice=5\n"}, True),
        ({f"{PROXY_UNIT}.d/mine.conf": f"[Service]\nExecStart=\nExecStart={setups.PROGRAM} run\n"}, False),
        ({PROXY_UNIT: OF_PIP[PROXY_UNIT]}, False),
        ({**OF_PIP, f"{PROXY_UNIT}.bak": f"ExecStart={OF_PACKAGE} run\n"}, False),
    ],
    ids=["as written", "with a drop-in", "a drop-in runs pip's", "the unit runs pip's", "a backup is left"],
)
def test_a_purge_spares_the_settings_that_another_installation_uses(tmp_path, changes, is_deleted):
    write(tmp_path, {SETTINGS: "", **setups.proxy_units([OF_PACKAGE]), **changes})
    purge(tmp_path)
    assert (tmp_path / SETTINGS).exists() == (tmp_path / PROXY_UNIT).exists() == (not is_deleted)


def test_a_purge_empties_a_mount_point(tmp_path):
    needs.command("make a mount namespace", "unshare", "--mount", "true")
    write(tmp_path, {"var/lib/dnsproxy/state.db": "", **setups.proxy_units([OF_PACKAGE])})
    state = tmp_path / "var/lib/dnsproxy"
    purge(tmp_path, ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" "$0" && exec "$@"', state])
    assert list(state.iterdir()) == []


def test_a_takeover_changes_only_the_program(tmp_path, monkeypatch):
    former = "/usr/local/bin/dnsproxy"
    mine = f"[Service]\nExecStartPost={former}-notify\nExecStartPre=/srv{former} check\n"
    gate = {setups.GATE_UNIT: setups.gate_unit([former])}
    write(tmp_path, {**setups.proxy_units([former]), **gate, f"{PROXY_UNIT}.d/mine.conf": mine})
    monkeypatch.setattr(packaged, "ROOT", tmp_path)
    monkeypatch.setattr(switching, "systemctl", lambda *_: None)
    monkeypatch.setattr(takeover, "LINK", tmp_path / "link")
    monkeypatch.setattr(takeover, "_newer_version", lambda _: None)
    monkeypatch.setattr(setups, "installed_program", lambda: [OF_PACKAGE])
    write(tmp_path, {SETTINGS: ""})
    (tmp_path / schemas.LINK).symlink_to(tmp_path / "former/site-packages/dnsproxy/schemas")

    (said,) = takeover.from_pip()

    assert (tmp_path / schemas.LINK / "settings.json").is_file()
    assert f"instead of {former}" in said
    assert (tmp_path / f"{PROXY_UNIT}.d/mine.conf").read_text() == mine
    expected = {**setups.proxy_units([OF_PACKAGE]), setups.GATE_UNIT: setups.gate_unit([OF_PACKAGE])}
    assert {path: (tmp_path / path).read_text() for path in expected} == expected
