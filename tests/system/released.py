"""The chart and the image of earlier releases, from the archives that tests/releases keeps."""

import hashlib
import io
import json
import tarfile
from pathlib import Path

from releases.scenario import LAST_RELEASE, RELEASE_0_13
from system.box import run
from system.cache import cached
from system.image import project_image

from dnsproxy import __version__

# A chart chooses its image and updates its CRDs by the version, so an upgrade needs two different ones.
# The working tree has that of the last release until the next is prepared.
OLDER_RELEASE = RELEASE_0_13 if LAST_RELEASE.version == __version__ else LAST_RELEASE


def released_chart(release, folder):
    """Unpack the chart into a folder, and return its path."""
    run("tar", "-xf", release.chart, "-C", folder)
    return folder / "config/helm/dnsproxy"


def released_image(release):
    """Return the archive of dnsproxy:VERSION: today's image, with a layer that replaces the package."""
    image = project_image()
    name = f"image-{release.version}"
    return cached(name, (image, release.commit), lambda folder: _write(image, release, folder)) / "image.tar"


def _write(image, release, folder):
    with tarfile.open(image) as source, tarfile.open(folder / "image.tar", "w") as target:
        (manifest,) = json.load(source.extractfile("manifest.json"))
        config = json.load(source.extractfile(manifest["Config"]))
        for name in manifest["Layers"]:
            _add(target, name, source.extractfile(name).read())
        with tarfile.open(fileobj=source.extractfile(manifest["Layers"][-1])) as last:
            (package,) = (name for name in last.getnames() if name.endswith("site-packages/dnsproxy"))
        layer = _layer(release, Path(package).parent)
        config["rootfs"]["diff_ids"].append(f"sha256:{hashlib.sha256(layer).hexdigest()}")
        config["history"].append({"created_by": "the released package"})
        layers = [*manifest["Layers"], "released.tar"]
        manifests = [{"Config": "config.json", "RepoTags": [f"dnsproxy:{release.version}"], "Layers": layers}]
        _add(target, "released.tar", layer)
        _add(target, "config.json", json.dumps(config).encode())
        _add(target, "manifest.json", json.dumps(manifests).encode())


def _layer(release, site_packages):
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as layer, tarfile.open(release.source) as package:
        _add(layer, f"{site_packages}/dnsproxy/.wh..wh..opq", b"")  # hides the folder of the layers below
        for member in package:
            if member.isfile():
                _add(layer, f"{site_packages}/{member.name}", package.extractfile(member).read())
    return content.getvalue()


def _add(archive, name, content):
    member = tarfile.TarInfo(name)
    member.size = len(content)
    archive.addfile(member, io.BytesIO(content))
