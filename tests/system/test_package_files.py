"""The files of `make dist` as their tools read them, and the steps that publish them."""

import gzip
import json
import re
import shutil
import sys

import pytest
from system import packages
from system.box import require, run, wait_for
from system.docker import Docker
from system.packages import IMAGE, NAME, REGISTRY, REGISTRY_ADDRESS, RELEASE_SETTINGS
from system.systemd import TREE

from dnsproxy import __version__
from dnsproxy.cli.root import cli

pytestmark = pytest.mark.packaging

WHEEL = f"dnsproxy_egress-{__version__}-py3-none-any.whl"
SDIST = f"dnsproxy_egress-{__version__}.tar.gz"
CHART = f"dnsproxy-{__version__}.tgz"


@pytest.fixture(scope="module")
def release():
    return packages.release()


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory):
    root = tmp_path_factory.mktemp("unpacked")
    run("dpkg-deb", "--extract", packages.deb(), root)
    yield root
    shutil.rmtree(root)


def test_each_file_has_its_checksum(release):
    checked = run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=release).stdout
    debs = [f"{NAME}_{__version__}_{architecture}.deb" for architecture in ("amd64", "arm64")]
    assert checked.splitlines() == [f"{name}: OK" for name in (CHART, *debs, WHEEL, SDIST)]


def test_lintian_has_no_error_and_no_warning():
    require("lintian")
    assert run("lintian", "--allow-root", "--fail-on=error,warning", packages.deb(), timeout=600).stdout == ""


def test_the_copyright_file_has_the_licence_of_each_dependency(unpacked):
    text = (unpacked / f"usr/share/doc/{NAME}/copyright").read_text()
    sections = {section.split()[0].lower().replace("_", "-"): section for section in text.split("=" * 79)[1:]}
    pins = dict(re.findall(r"(?m)^(\S+)==(\S+)$", (TREE / "requirements/runtime.txt").read_text()))
    assert {name: section.split()[1].rstrip(":") for name, section in sections.items()} == pins
    assert "Permission is hereby granted" in sections["pydantic"]
    assert "/usr/share/common-licenses/Apache-2.0" in sections["yarl"]
    assert "Andrew Svetlov" in sections["yarl"], "the notices stay"


def test_the_manual_page_has_the_commands_and_their_options(unpacked):
    require("man")
    page = unpacked / "usr/share/man/man1/dnsproxy.1.gz"
    shown = run("env", "MANWIDTH=200", "LC_ALL=C.UTF-8", "man", "--warnings", "--local-file", page)
    assert shown.stderr == ""
    headings = set(re.findall(r"(?m)^   dnsproxy (.+)$", shown.stdout))
    assert {name for name in headings if " " not in name} == {
        name for name, command in cli.commands.items() if not command.hidden
    }
    assert "init router" in headings
    assert "--inside INTERFACE" in shown.stdout
    assert "dnsproxy allow '**.example.com'" in shown.stdout, "an example can be pasted"


def test_the_manual_is_where_its_page_says_and_has_no_dead_link(unpacked):
    page = gzip.decompress((unpacked / "usr/share/man/man1/dnsproxy.1.gz").read_bytes()).decode()
    manual = unpacked / re.search(r"/(usr/share/doc/\S+/docs)", page.replace("\\-", "-"))[1]
    assert {file.name for file in manual.rglob("*.md")} == {file.name for file in TREE.glob("docs/*.md")}
    assert (manual / "tour.md").read_text() == (TREE / "docs/tour.md").read_text()
    assert "design (`docs/design/README.md` in the source code)" in (manual / "README.md").read_text()
    for file in manual.parent.rglob("*.md"):
        for target in re.findall(r"\]\(([^)#:]+)[)#]", file.read_text()):
            assert (file.parent / target).exists(), f"{file.name} links to {target}"


def test_the_schemas_are_where_the_manual_says(unpacked):
    for name in "settings.json", "documents.json":
        shipped = unpacked / f"usr/lib/{NAME}/site/dnsproxy/schemas" / name
        assert shipped.read_text() == (TREE / "dnsproxy/schemas" / name).read_text()


def test_bash_completes_a_command(unpacked):
    script = f"""
        source {unpacked}/usr/share/bash-completion/completions/dnsproxy
        COMP_WORDS=(dnsproxy init ro) COMP_CWORD=2
        $(complete -p dnsproxy | grep -oP -- '-F \\K\\S+') dnsproxy
        echo "${{COMPREPLY[@]}}"
    """
    assert run("bash", "-c", script).stdout == "router\n"


def test_the_package_for_arm64_answers_a_query_under_qemu(box, tmp_path):
    require("qemu-aarch64-static", "dig")
    root = tmp_path / "arm64"
    run("cp", "-a", packages.arm64_root(), root)
    run("dpkg-deb", "--extract", packages.deb("arm64"), root)
    shutil.copy(shutil.which("qemu-aarch64-static"), root / "qemu")
    shutil.copytree(TREE / "config", root / "config", ignore=shutil.ignore_patterns("*.sock"))
    box.sh(f"cd {root}; mkdir -p proc dev; mount --bind /proc proc; mount --rbind /dev dev")
    program = f"/usr/lib/{NAME}/bin/python", "-I", "/usr/bin/dnsproxy"
    daemon = box.start("arm64", "chroot", root, "/qemu", *program, "run", "--config=config/demo.yaml")
    wait_for(lambda: daemon.poll() is not None or "ready" in box.log("arm64"), "the daemon", 300)
    assert daemon.poll() is None, box.log("arm64")
    assert "loop.cpython-311-aarch64" in box.sh("cat /proc/$(cat /run/box-arm64.pid)/maps")
    dig = "dig -p 5300 @127.0.0.1 +time=20"
    assert box.sh(f"{dig} +short www.demo.test") == "198.51.100.10\n"
    assert "NXDOMAIN" in box.sh(f"{dig} secret.demo.test")


@pytest.mark.parametrize("installer", ["pipx", "uvx"])
def test_the_renamed_wheel_runs_exec_and_demo(release, installer, tmp_path, monkeypatch):
    require(installer)
    if installer == "pipx":
        monkeypatch.setenv("PIPX_HOME", str(tmp_path / "pipx"))
        monkeypatch.setenv("PIPX_BIN_DIR", str(tmp_path / "bin"))
        run("pipx", "install", "--pip-args=--no-compile", release / WHEEL, timeout=600)
        assert run("pipx", "list", "--short").stdout == f"{NAME} {__version__}\n"
        command = [tmp_path / "bin/dnsproxy"]
    else:
        monkeypatch.setenv("UV_CACHE_DIR", str(tmp_path / "uv"))
        monkeypatch.setenv("UV_TOOL_DIR", str(tmp_path / "tools"))
        options = f"--python={sys.executable}", f"--from={release / WHEEL}", "dnsproxy"
        run("uvx", *options, "version", timeout=600)
        command = ["uvx", "--offline", *options]

    def dnsproxy(*arguments, **options):
        # No box: it covers parts of /proc, which `exec` has to mount.
        offline = "unshare", "--net", "env", "--unset=PYTHONPATH", "--unset=PYTHONDONTWRITEBYTECODE"
        return run(*offline, *command, *arguments, cwd=tmp_path, **options)

    assert "nft flush ruleset" in dnsproxy("demo").stdout
    script = "getent hosts bad.test || exit 7"
    done = dnsproxy("exec", "--allow=good.test", "--", "sh", "-c", script, check=False)
    assert (done.returncode, "bad.test" in done.stderr) == (7, True), done.stderr


# The password is "secret".
ACCOUNT = "publisher:$2b$04$AGEWUynRCRAe6LUn.nWdmutq61uEHZC4vwLsRTj4qvvjyUHebJ2DW"
REGISTRY_SETTINGS = f"""
version: 0.1
storage: {{filesystem: {{rootdirectory: /var/lib/registry}}}}
auth: {{htpasswd: {{realm: test, path: /run/accounts}}}}
http:
  addr: {REGISTRY}
  tls: {{certificate: /etc/ssl/certs/registry.pem, key: /run/registry.key}}
"""


def test_publishing_gives_a_chart_whose_image_has_both_architectures(box, release):
    """The Dockerfile is a stand-in, since the real one needs a machine of each architecture."""
    require("docker-registry", "openssl", "busybox")
    box.write("/run/accounts", ACCOUNT + "\n")
    box.write("/run/registry.yaml", REGISTRY_SETTINGS)
    box.sh(f"""
        ip address add {REGISTRY_ADDRESS} dev lo
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test \
            -addext subjectAltName=IP:{REGISTRY_ADDRESS} \
            -keyout /run/registry.key -out /etc/ssl/certs/registry.pem
        mkdir /run/tree; cd {TREE}; cp -r pyproject.toml tools /run/tree
    """)
    box.start("registry", "docker-registry", "serve", "/run/registry.yaml")
    docker = Docker(box, bridge="none", iptables=False)
    wait_for(lambda: box.sh("ss -Hltn sport 5000"), "the registry")

    def publish(step, *changes, **options):
        account = "REGISTRY_USER=publisher", "REGISTRY_PASSWORD=secret", f"TAG=v{__version__}"
        settings = *account, *RELEASE_SETTINGS, f"DIST={release}", *changes
        return box.run("env", "-C", "/run/tree", *settings, "tools/release/publish", step, **options)

    for architecture in "amd64", "arm64":
        image = f"ARCHITECTURE={architecture} {TREE}/tests/system/busybox-image.sh base:{architecture}"
        box.sh(f"{image} | docker load")
        box.write("/run/tree/Dockerfile", f"FROM base:{architecture}\n")
        publish("image")
    assert "make dist" in publish("join", "REPOSITORY=another", check=False).stderr
    done = publish("join")
    assert "secret" not in done.stdout + done.stderr

    manifests = box.sh(f"helm template oci://{IMAGE}/charts/dnsproxy --version {__version__}")
    (image,) = set(re.findall(r'image: "(.*)"', manifests))
    assert image == f"{IMAGE}:{__version__}"
    images = json.loads(docker("manifest", "inspect", image))["manifests"]
    assert sorted(each["platform"]["architecture"] for each in images) == ["amd64", "arm64"]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (["REGISTRY="], "REGISTRY is not set"),
        ([*RELEASE_SETTINGS, "TAG=0.0.1"], "the tag 0.0.1 does not name"),
    ],
)
def test_a_release_stops_without_a_registry_or_with_another_version(settings, message):
    done = run("env", *settings, "tools/release/publish", "check", cwd=TREE, check=False)
    assert (done.returncode, message in done.stderr) == (1, True)
