"""What is shipped beside the code: the image, the units, the gate, the samples."""

from __future__ import annotations

import os
import platform
import re
import shlex
import shutil
import stat
import subprocess
import sys
import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from helpers import needs
from helpers.patience import PATIENCE
from helpers.users import as_ordinary_user
from packaging.requirements import Requirement

from dnsproxy import __version__, config

TREE = Path(__file__).parent.parent
PROJECT = tomllib.loads((TREE / "pyproject.toml").read_text())["project"]
UNITS = TREE / "config" / "systemd"
EXPOSURE = 2.0  # of systemd-analyze security; 1.8 with version 252


# -- the launcher of the image; the image itself is run by system/test_image.py -------------------------


def test_the_launcher_gives_an_ordinary_user_two_rights_and_starts_nothing_else():
    python = shutil.which("python3", path="/usr/local/bin:/usr/bin:/bin") or "/usr/bin/python3"
    needs.programs("gcc", "setcap", "setpriv", python)
    user = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "env"]  # env has no rights left
    with TemporaryDirectory(dir="/tmp") as name:
        folder = Path(name)
        folder.chmod(0o755)
        launcher, program = folder / "dnsproxy", folder / "program.py"
        program.write_text(
            "import sys; print(open('/proc/self/status').read(), sys.argv[1:], sys.flags.isolated)"
        )
        places = [f'-DPYTHON="{python}"', f'-DPROGRAM="{program}"']
        source = TREE / "tools" / "launcher.c"
        subprocess.run(["gcc", "-Wall", "-Wextra", "-Werror", *places, "-o", launcher, source], check=True)
        capabilities = "cap_net_admin,cap_net_bind_service+p"
        probe = shutil.copy(shutil.which("grep"), folder)
        needs.command("set file capabilities", "setcap", capabilities, launcher, capabilities, probe)
        # A container's bounding set, no_new_privs or a nosuid mount withholds them from any program.
        needs.command("gain CAP_NET_ADMIN from a file", *user, probe, "CapPrm:.*1400$", "/proc/self/status")

        def started(*prefix: str) -> str:
            command = [*user, *prefix, launcher, "-c", "x"]
            return subprocess.run(command, capture_output=True, text=True, check=True, cwd="/").stdout

        for told, rights in ((started(), 1 << 10 | 1 << 12), (started("setpriv", "--no-new-privs"), 0)):
            assert int(re.search(r"CapEff:\s*(\w+)", told)[1], 16) == rights
            assert told.endswith("['-c', 'x'] 1\n")


# -- systemd --------------------------------------------------------------------------------------------


def unit(name: str) -> dict[str, list[str]]:
    """Return the values of every key of a unit."""
    found: dict[str, list[str]] = {}
    for line in (UNITS / name).read_text().splitlines():
        if "=" in line and not line.startswith("#"):
            key, _, value = line.partition("=")
            found.setdefault(key, []).append(value)
    return found


@pytest.fixture
def runnable_units(public_path):
    """The units with a program that exists: systemd-analyze looks for it."""
    for name in ("dnsproxy.service", "dnsproxy-dyndns.service", "dnsproxy.socket"):
        text = (UNITS / name).read_text()
        (public_path / name).write_text(text.replace("/opt/dnsproxy/bin/dnsproxy", shutil.which("true")))
        (public_path / name).chmod(0o644)
    return public_path


def systemd_analyze(*arguments):
    """Run it without root, as which it would leave a file in /run/systemd."""
    needs.programs("systemd-analyze")
    needs.command("run systemd-analyze without /run/systemd", "ls", "/run/systemd")
    command = ["env", "--chdir=/", "TMPDIR=/tmp", "systemd-analyze", *arguments]
    return as_ordinary_user(lambda: subprocess.run(command, capture_output=True, text=True, check=False))


def test_systemd_takes_the_units_without_a_word(runnable_units):
    done = systemd_analyze("verify", "--man=no", *sorted(runnable_units.iterdir()))
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("name", ["dnsproxy.service", "dnsproxy-dyndns.service"])
def test_the_service_is_exposed_little(runnable_units, name):
    threshold = f"--threshold={int(EXPOSURE * 10)}"
    done = systemd_analyze("security", "--offline=yes", threshold, runnable_units / name)
    assert done.returncode == 0, done.stdout[-300:]


@pytest.mark.parametrize("name", ["dnsproxy.service", "dnsproxy-dyndns.service"])
def test_the_service_may_use_neither_io_uring_nor_ptrace(name):
    service = unit(name)
    allowed, refused = service["SystemCallFilter"]
    assert allowed == "@system-service"
    assert {"@debug", "io_uring_setup", "io_uring_enter", "io_uring_register"} <= set(refused[1:].split())
    assert service["SystemCallErrorNumber"] == ["EPERM"]


@pytest.mark.skipif(platform.machine() != "x86_64", reason="needs Linux on x86-64: numbers of system calls")
def test_uvloop_does_without_io_uring():
    """The filter of the unit: io_uring_setup and its siblings (425 to 427) are refused with EPERM."""
    script = """
import asyncio, ctypes, struct
refuse, allow = (0x06, 0, 0, 0x50001), (0x06, 0, 0, 0x7FFF0000)
steps = ((0x20, 0, 0, 0), (0x35, 0, 2, 425), (0x25, 1, 0, 427), refuse, allow)
program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
libc = ctypes.CDLL(None, use_errno=True)
filter = ctypes.create_string_buffer(struct.pack("HP", len(steps), ctypes.addressof(program)))
assert libc.prctl(38, 1, 0, 0, 0) == 0
assert libc.prctl(22, 2, filter, 0, 0) == 0, ctypes.get_errno()
assert libc.syscall(425, 1, None) == -1 and ctypes.get_errno() == 1
import uvloop
async def main():
    server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    assert await reader.read() == b""
    writer.close()
    server.close()
uvloop.run(main())
"""
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False, timeout=PATIENCE
    )
    assert done.returncode == 0, done.stderr


def test_dyndns_alone_has_no_rights():
    service = unit("dnsproxy-dyndns.service")
    assert service["CapabilityBoundingSet"] == [""]
    assert "AmbientCapabilities" not in service


def test_the_service_has_two_rights_and_leaves_the_sets_alone():
    service = unit("dnsproxy.service")
    rights = ["CAP_NET_ADMIN CAP_NET_BIND_SERVICE"]
    assert service["AmbientCapabilities"] == service["CapabilityBoundingSet"] == rights
    assert "ExecStop" not in service
    assert not re.search(r"nft|bin/dnsproxy", str(service["ExecStopPost"]))
    assert "AF_NETLINK" in service["RestrictAddressFamilies"][0].split()


def test_the_service_calls_commands_that_exist():
    for line in unit("dnsproxy.service")["ExecStart"] + unit("dnsproxy.service")["ExecReload"]:
        program, *arguments = shlex.split(line)
        assert Path(program).name == "dnsproxy"
        command = [sys.executable, "-m", "dnsproxy", arguments[0], "--help"]
        environment = {**os.environ, "PYTHONPATH": str(TREE)}
        shown = subprocess.run(command, capture_output=True, text=True, check=True, env=environment).stdout
        assert arguments[1] in shown


def test_the_socket_has_the_addresses_that_the_settings_listen_on():
    passed = unit("dnsproxy.socket")
    default = [str(place) for place in config.read("{}", "dnsproxy.yaml").listen]
    assert passed["ListenDatagram"] == passed["ListenStream"] == default


def test_the_service_alone_serves_the_addresses_of_the_settings():
    """With the socket unit, those of its file count from the next boot on: `enable` must not include it."""
    assert "dnsproxy.socket" not in " ".join(unit("dnsproxy.service")["Also"])


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="prctl is Linux")
def test_the_program_loads_where_memory_cannot_be_written_and_executed():
    """MemoryDenyWriteExecute in the unit; ctypes and compiled parts are what could mind it."""
    script = """
import ctypes, errno, sys
libc = ctypes.CDLL(None, use_errno=True)
if libc.prctl(65, 1, 0, 0, 0):   # PR_SET_MDWE, PR_MDWE_REFUSE_EXEC_GAIN; Linux 6.3
    sys.exit(77 if ctypes.get_errno() == errno.EINVAL else 1)
import dnsproxy.daemon.app
"""
    environment = {**os.environ, "PYTHONPATH": str(TREE)}
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False, env=environment
    )
    if done.returncode == 77:
        pytest.skip("needs Linux 6.3: PR_SET_MDWE")
    assert done.returncode == 0, done.stderr


# -- the gate, the version ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "path", [".ci/run", "tools/python", "tools/system-packages", "tools/parts", "tools/release/publish"]
)
def test_scripts_are_executable_and_parse(path):
    assert (TREE / path).stat().st_mode & stat.S_IXUSR
    shell = "bash" if "bash" in (TREE / path).read_text().splitlines()[0] else "sh"
    assert subprocess.run([shell, "-n", TREE / path], check=False).returncode == 0


def test_the_gate_runs_the_suite_and_every_linter():
    shown = subprocess.run(
        ["make", "--dry-run", "--always-make", "test"], cwd=TREE, capture_output=True, text=True, check=True
    ).stdout
    for step in ("ruff format --check", "ruff check", "bin/mypy", "lint-imports", "tools/parts",
                 "-m pytest", "--group dev"):  # fmt: skip
        assert step in shown


def test_a_named_python_is_used_or_refused_but_never_replaced():
    def choose(python):
        command = ["env", f"PYTHON={python}", TREE / "tools/python"]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    assert choose("true").stdout == "true\n"
    refused = choose("false")
    assert (refused.returncode, refused.stdout) == (1, "")
    assert "PYTHON=false" in refused.stderr


def test_one_version_everywhere():
    assert PROJECT["version"] == __version__
    assert f"## {__version__}" in (TREE / "CHANGELOG.md").read_text()


def test_every_dependency_has_its_reason():
    reasons = (TREE / "docs" / "design" / "dependencies.md").read_text()
    groups = tomllib.loads((TREE / "pyproject.toml").read_text())["dependency-groups"]["dev"]
    for requirement in PROJECT["dependencies"] + groups:
        name = re.match(r"[\w.-]+", requirement)[0]
        assert re.search(rf"\b{re.escape(name)}\b", reasons), name


def test_the_lock_files_fit_the_dependencies_and_name_no_index():
    runtime, dev = ((TREE / "requirements" / name).read_text() for name in ("runtime.txt", "dev.txt"))
    assert set(runtime.splitlines()) <= set(dev.splitlines())
    assert "://" not in dev
    tools = tomllib.loads((TREE / "pyproject.toml").read_text())["dependency-groups"]["dev"]
    for lock, wanted in ((runtime, PROJECT["dependencies"]), (dev, tools)):
        pins = dict(re.findall(r"^(\S+)==(\S+)", lock, re.MULTILINE))
        for requirement in map(Requirement, wanted):
            assert pins.get(requirement.name.lower(), "0") in requirement.specifier, "run `make lock`"
