"""Writes the JSON Schemas, the reference of the settings, and the sample rules: `make generate`."""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

from tools.reference import documents, host_rules, settings

TREE = Path(__file__).resolve().parents[2]


def main() -> None:
    """Write the files that are out of date, or only name them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a file is stale")
    arguments = parser.parse_args()
    files = {
        "dnsproxy/schemas/settings.json": json.dumps(settings.schema(), indent=2) + "\n",
        "dnsproxy/schemas/documents.json": json.dumps(documents.schema(), indent=2) + "\n",
        "docs/configuration.md": settings.with_tables(_read("docs/configuration.md")),
        **host_rules.files(),
        "config/sidecar.yaml": host_rules.sidecar(_read("config/sidecar.yaml")),
        "config/devcontainer/dnsproxy/rules.nft": host_rules.devcontainer(),
    }
    stale = [name for name, text in files.items() if _read(name) != text]
    if arguments.check and stale:
        sys.exit(
            f"These files are out of date: {', '.join(stale)}. Run `make generate`. It takes the texts from "
            "tools/reference/*.yaml and dnsproxy/install/files, so make your changes there."
        )
    for name in stale:
        (TREE / name).write_text(files[name], encoding="utf-8")
        print(f"wrote {name}")


def _read(name: str) -> str:
    path = TREE / name
    return path.read_text(encoding="utf-8") if path.exists() else ""


if __name__ == "__main__":
    main()
