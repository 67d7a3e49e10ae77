"""Builds a Debian package that has the pinned dependencies, and runs on the system's Python.

Debian's own libraries are too old. The name of an extension module has the version of Python in it, so the
modules for all versions lie in one directory, and one package serves several distributions.
"""

from __future__ import annotations

import gzip
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
import time
from email.utils import formatdate
from importlib.metadata import Distribution
from pathlib import Path
from string import Template

import manual_page
from click.shell_completion import BashComplete, FishComplete, ZshComplete

from dnsproxy import __version__
from dnsproxy.cli.root import cli

NAME = "dnsproxy-egress"  # Debian and PyPI have other programs with the name dnsproxy
HOME = f"usr/lib/{NAME}"
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}  # by Debian's names
PYTHON_MINORS = range(11, 16)
GLIBC_MINOR = 28
TEMPLATES = Path(__file__).with_name("debian")
COMPLETIONS = {
    BashComplete: "usr/share/bash-completion/completions/dnsproxy",
    ZshComplete: "usr/share/zsh/vendor-completions/_dnsproxy",
    FishComplete: "usr/share/fish/vendor_completions.d/dnsproxy.fish",
}
# The manual links to these folders, but only those who change the code need them.
DESIGN_NOTES = "docs/design"
ONLY_IN_THE_SOURCE = DESIGN_NOTES, "bench"
LINK = re.compile(r"\[(?P<text>[^][]+)\]\((?P<path>[^)#:]+)(#[^)]*)?\)")
LICENCE_FILE = re.compile("LICEN[CS]E|COPYING|NOTICE|AUTHORS")
COMMON_LICENCES = {
    "Apache-2.0": r"Apache License\s+Version 2.0, January 2004",
    "GPL-2": r"GNU GENERAL PUBLIC LICENSE\s+Version 2, June 1991",
}
# The scripts and tests of the dependencies, and what their extension modules were compiled from.
UNUSED = "bin", ".lock", "*.dist-info/direct_url.json", "*.dist-info/uv_cache.json", "multidict/_testcapi.*"
UNUSED_SUFFIXES = ".c", ".h", ".pxd", ".pxi", ".pyx"


def strip_program(architecture: str) -> str:
    """Return the name of the `strip` for an architecture."""
    return f"{MACHINES[architecture]}-linux-gnu-strip"


def build(source: Path, wheel: Path, architecture: str, folder: Path) -> None:
    """Write the package for one architecture into a folder."""
    maintainer, seconds = _last_commit()
    values = {
        "name": NAME, "version": __version__, "architecture": architecture, "maintainer": maintainer,
        "date": formatdate(seconds, localtime=False).replace("-0000", "+0000"), "glibc": f"2.{GLIBC_MINOR}",
        "first_python": f"3.{PYTHON_MINORS.start}", "too_new_python": f"3.{PYTHON_MINORS.stop}",
    }  # fmt: skip
    with tempfile.TemporaryDirectory() as name:
        root = Path(name, "root")
        _install_modules(source, wheel, architecture, root / HOME / "site")
        _write_environment(root)
        _write(root / "usr/share" / NAME / "apparmor-profile", _fill("apparmor-profile", values))
        _write_documentation(root, source, values, seconds)
        _write_control_files(root, values)
        _normalize_modes(root)
        command = "dpkg-deb", "--root-owner-group", "-Zxz", "-z2", "--build", root, folder
        environment = {**os.environ, "SOURCE_DATE_EPOCH": str(seconds)}
        subprocess.run(command, check=True, env=environment, stdout=subprocess.DEVNULL)


def _last_commit() -> tuple[str, int]:
    """Return its author and its time, which stand for those of the package."""
    command = "git", "-C", TEMPLATES, "log", "-1", "--format=%ct %an <%ae>"
    try:
        line = subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):  # an archive of the sources
        return "The dnsproxy project <dnsproxy@example.org>", int(time.time())
    seconds, _, author = line.strip().partition(" ")
    return author, int(seconds)


def _install_modules(source: Path, wheel: Path, architecture: str, site: Path) -> None:
    for minor in PYTHON_MINORS:
        with tempfile.TemporaryDirectory() as modules:
            command = (
                "uv", "pip", "install", "--quiet", "--no-deps", "--only-binary=:all:", "--link-mode=copy",
                f"--python={sys.executable}", f"--python-version=3.{minor}", f"--target={modules}",
                f"--python-platform={MACHINES[architecture]}-manylinux_2_{GLIBC_MINOR}",
                "--requirement", source / "requirements/runtime.txt", wheel,
            )  # fmt: skip
            subprocess.run(command, check=True)
            shutil.copytree(modules, site, dirs_exist_ok=True)
    unused = [path for pattern in UNUSED for path in site.glob(pattern)]
    unused += [path for path in site.rglob("*") if path.suffix in UNUSED_SUFFIXES]
    # Without its RECORD, pip refuses to remove or replace a module, which belongs to dpkg.
    for path in (*unused, *site.glob("*.dist-info/RECORD")):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    for path in sorted(site.rglob("*"), reverse=True):
        if path.is_dir() and not any(path.iterdir()):
            path.rmdir()
    if strip := shutil.which(strip_program(architecture)):
        options = "--strip-unneeded", "--remove-section=.comment"
        subprocess.run([strip, *options, *site.rglob("*.so")], check=True)
    else:
        print("The package keeps its debug symbols. Install binutils to get a smaller one.", file=sys.stderr)


def _write_environment(root: Path) -> None:
    """Make a virtual environment, since `init`, `doctor` and `demo` start sys.executable."""
    home = root / HOME
    _write(home / "pyvenv.cfg", "home = /usr/bin\ninclude-system-site-packages = false\n")
    _write(home / "bin/dnsproxy", _fill("launcher", {"name": NAME}))
    _link(home / "bin/python", "../../../bin/python3")
    for minor in PYTHON_MINORS:
        _link(home / f"lib/python3.{minor}/site-packages", "../../site")
    _link(root / "usr/bin/dnsproxy", f"../lib/{NAME}/bin/dnsproxy")


def _write_documentation(root: Path, source: Path, values: dict[str, str], seconds: int) -> None:
    documents = root / "usr/share/doc" / NAME
    _write(documents / "copyright", _fill("copyright", values) + _take_licences(root / HOME / "site"))
    _write(documents / "changelog.gz", _fill("changelog", values))
    _write(documents / "NEWS.gz", (source / "CHANGELOG.md").read_text(encoding="utf-8"))
    _copy_manual(source, documents)
    _write(root / "usr/share/man/man1/dnsproxy.1.gz", manual_page.render(cli, __version__, seconds))
    for shell, path in COMPLETIONS.items():
        _write(root / path, shell(cli, {}, "dnsproxy", "_DNSPROXY_COMPLETE").source() + "\n")
    _write(root / "usr/share/lintian/overrides" / NAME, _fill("lintian-overrides", values))


def _copy_manual(source: Path, documents: Path) -> None:
    """Copy the manual with the files that it links to, each under the path that it has in a clone."""
    for name in "docs", "config":
        shutil.copytree(source / name, documents / name, ignore=shutil.ignore_patterns(".git*"))
    shutil.rmtree(documents / DESIGN_NOTES)
    for page in source.glob("*.md"):
        shutil.copy(page, documents)
    for page in documents.rglob("*.md"):
        _replace_links_into_the_source(page, documents)
    _link(documents / "LICENSE", "copyright")
    _link(documents / "dnsproxy", f"../../../lib/{NAME}/site/dnsproxy")


def _replace_links_into_the_source(page: Path, documents: Path) -> None:
    """Where a page links to a file that the package leaves out, name that file instead."""

    def replacement(link: re.Match[str]) -> str:
        target = Path(os.path.relpath(page.parent / link["path"], documents))
        if any(target.is_relative_to(folder) for folder in ONLY_IN_THE_SOURCE):
            return f"{link['text']} (`{target}` in the source code)"
        return link[0]

    page.write_text(LINK.sub(replacement, page.read_text(encoding="utf-8")), encoding="utf-8")


def _take_licences(site: Path) -> str:
    """Return the licences of the dependencies as one text, and delete their files."""
    sections = []
    for folder in sorted(site.glob("*.dist-info")):
        metadata = Distribution.at(folder).metadata
        files = sorted(path for path in folder.rglob("*") if path.is_file() and LICENCE_FILE.match(path.name))
        if metadata["Name"] != NAME:
            if not files:
                sys.exit(f"the wheel of {metadata['Name']} has no licence file, so it cannot be bundled")
            licence = (
                metadata.get("License-Expression") or metadata.get("License", "see below").split("\n")[0]
            )
            sections.append(f"\n{'=' * 79}\n{metadata['Name']} {metadata['Version']}: {licence}\n")
            for file in files:
                text = textwrap.indent(_shorten(file.read_text(encoding="utf-8")).strip("\n"), "  ")
                sections.append(f"\n{file.relative_to(folder)}:\n\n{text}\n")
        for file in files:
            file.unlink()
        shutil.rmtree(folder / "licenses", ignore_errors=True)
    return "".join(sections)


def _shorten(licence: str) -> str:
    """Refer to the terms that each Debian system has, as its policy demands. Names and notices stay."""
    for name, title in COMMON_LICENCES.items():
        reference = f"[The terms in /usr/share/common-licenses/{name}]"
        licence = re.sub(f"(?s){title}.*?END OF TERMS AND CONDITIONS", reference, licence)
    return licence


def _write_control_files(root: Path, values: dict[str, str]) -> None:
    files = sorted(path for path in root.rglob("*") if path.is_file() and not path.is_symlink())
    sums = [f"{hashlib.md5(file.read_bytes()).hexdigest()}  {file.relative_to(root)}\n" for file in files]
    kibibytes = sum(file.stat().st_size // 1024 + 1 for file in files)
    _write(root / "DEBIAN/md5sums", "".join(sums))
    for name in "control", "triggers", "postinst", "prerm", "postrm":
        _write(root / "DEBIAN" / name, _fill(name, {**values, "size": str(kibibytes)}))


def _normalize_modes(root: Path) -> None:
    """Give each file the mode that Debian expects, whatever the umask and the wheels say."""
    scripts = {root / "DEBIAN" / name for name in ("postinst", "prerm", "postrm")}
    executables = {*scripts, root / HOME / "bin/dnsproxy"}
    for path in (root, *root.rglob("*")):
        if not path.is_symlink():
            path.chmod(0o755 if path.is_dir() or path in executables else 0o644)


class _Placeholders(Template):
    delimiter = "@@"  # The shell needs the dollar sign, and mail addresses a single @.


def _fill(name: str, values: dict[str, str]) -> str:
    return _Placeholders((TEMPLATES / name).read_text(encoding="utf-8")).substitute(values)


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(gzip.compress(text.encode(), mtime=0) if path.suffix == ".gz" else text.encode())


def _link(path: Path, target: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)
