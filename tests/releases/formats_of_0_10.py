"""The formats that 0.10.0 has added, each with a writer and a reader, as in formats.py.

tests/e2e/test_moves.py starts on what a killed daemon of that release leaves in the kernel.
"""

import re
import subprocess
import sys
from textwrap import dedent

from releases import formats
from releases.later_files import _folder, _settings

from dnsproxy.sources.files import load_documents
from dnsproxy.wire.names import from_text


def write_help_of_run():
    text = subprocess.check_output([sys.executable, "-m", "dnsproxy", "run", "--help"], text=True)
    *_, smallest, without_root, policy = map(dedent, re.findall(r"(?m):\n((?:    .*\n)+)", text))
    return {"dnsproxy.yaml": smallest + without_root, "policies.d/host.yaml": policy}


def read_help_of_run(stored):
    with _folder(stored) as root:
        settings = _settings(root, stored["dnsproxy.yaml"])
        loaded = load_documents(settings)
    yield from (f"listens on {address}" for address in settings.listen)
    yield from (f"asks {server}" for server in settings.upstream.servers)
    yield f"backend {settings.sets.backend}"
    yield f"state in {settings.state.directory.relative_to(root)}"
    yield f"admin API on {settings.admin.socket.relative_to(root)}"
    host = loaded.policy.view(loaded.endpoints.host)
    for name in "example.com", "example.org":
        yield f"allows {name}: {host.verdict(from_text(name)).allowed}"


FORMATS = {"the files in the help of run": (write_help_of_run, read_help_of_run)}

if __name__ == "__main__":
    formats.print_samples(FORMATS)
