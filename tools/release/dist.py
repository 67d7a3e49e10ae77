"""Builds all files of a release into a folder: `make dist`. `make deb` builds only one package."""

from __future__ import annotations

import argparse
import hashlib
import re
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import deb

TREE = Path(__file__).resolve().parents[2]
SOURCES = (
    "dnsproxy", "config", "docs", "requirements", "pyproject.toml", "README.md", "CHANGELOG.md",
    "CONTRIBUTING.md", "SECURITY.md", "LICENSE",
)  # fmt: skip
CHECKSUMS = "SHA256SUMS"
RESULTS = f"{deb.NAME}_*.deb", "dnsproxy_egress-*", "dnsproxy-*.tgz", CHECKSUMS


def main() -> None:
    """Build in a temporary folder, so that a failure leaves the files of the last run as they are."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--image", default="", help="the chart's default for image.repository")
    parser.add_argument("--only-deb", action="store_true", help="build only this machine's Debian package")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        source, built = Path(name, "source"), Path(name, "built")
        built.mkdir()
        _copy_sources(source)
        try:
            if arguments.only_deb:
                _build_own_package(source, built)
            else:
                _build_release(source, built, arguments.image)
        except subprocess.CalledProcessError as error:
            sys.exit(f"{error.cmd[0]} failed with exit code {error.returncode}; nothing was written")
        _move(built, arguments.folder)


def _copy_sources(source: Path) -> None:
    source.mkdir()
    for name in SOURCES:
        if (TREE / name).is_dir():
            shutil.copytree(
                TREE / name, source / name, ignore=shutil.ignore_patterns("__pycache__", "*.sock")
            )
        else:
            shutil.copy(TREE / name, source)


def _require(*programs: str, advice: str) -> None:
    if missing := [program for program in programs if not shutil.which(program)]:
        sys.exit(f"cannot find {', '.join(missing)}: {advice}")


def _build_wheel(source: Path) -> Path:
    """Build the wheel, with the sdist beside it, and return its path."""
    # The checkout keeps its name, since requirements such as `dnsproxy @ URL` depend on it.
    _replace_line(source / "pyproject.toml", 'name = "dnsproxy"', f'name = "{deb.NAME}"')
    subprocess.run(["uv", "build", "--quiet", "--python", sys.executable, source], check=True)
    (wheel,) = source.glob("dist/*.whl")
    return wheel


def _build_own_package(source: Path, built: Path) -> None:
    with_pip = "install dnsproxy with pip instead, as docs/install.md describes"
    _require("dpkg", "dpkg-deb", advice=with_pip)
    architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    if architecture not in deb.MACHINES:
        sys.exit(f"cannot build a package for {architecture}: {with_pip}")
    deb.build(source, _build_wheel(source), architecture, built)


def _build_release(source: Path, built: Path, image: str) -> None:
    programs = "helm", "dpkg-deb", *map(deb.strip_program, deb.MACHINES)
    _require(*programs, advice="install what is missing, or run `make deb` for this machine's package alone")
    wheel = _build_wheel(source)
    for file in wheel.parent.glob("dnsproxy*"):
        shutil.copy(file, built)

    chart = source / "config/helm/dnsproxy"
    if image:
        _replace_line(chart / "values.yaml", "  repository: .*", f'  repository: "{image}"')
    subprocess.run(["helm", "package", chart, "--destination", built], check=True, stdout=subprocess.DEVNULL)

    with ThreadPoolExecutor() as pool:
        packages = [pool.submit(deb.build, source, wheel, name, built) for name in deb.MACHINES]
    for package in packages:
        package.result()
    _write_checksums(built)


def _replace_line(file: Path, pattern: str, line: str) -> None:
    text, count = re.subn(f"(?m)^{pattern}$", lambda _: line, file.read_text(encoding="utf-8"))
    if count != 1:
        sys.exit(f"{file.name} has {count} lines that match {pattern!r}, but needs exactly one")
    file.write_text(text, encoding="utf-8")


def _write_checksums(folder: Path) -> None:
    files = sorted(folder.iterdir())
    lines = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files]
    (folder / CHECKSUMS).write_text("".join(lines))


def _move(built: Path, folder: Path) -> None:
    """Put the new files in the place of those of an earlier run, which may have another version."""
    folder.mkdir(parents=True, exist_ok=True)
    for pattern in RESULTS:
        for former in folder.glob(pattern):
            former.unlink()
    for file in sorted(built.iterdir()):
        print(shutil.move(file, folder))


if __name__ == "__main__":
    main()
