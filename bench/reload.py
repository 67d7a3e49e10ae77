"""CPU time and peak memory of reading 100,000 rules: at the start, and again beside those in force."""

from __future__ import annotations

import gc
import resource
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from policies import documents

from dnsproxy import config
from dnsproxy.sources.files import load_documents


def main() -> None:
    """Print a line for the start and one for a reload."""
    gc.set_threshold(2_000, 5, 1_000_000)  # as in the daemon
    with TemporaryDirectory() as folder:
        Path(folder, "rules.yaml").write_text(documents(100_000))
        settings = config.read("policy: {directory: .}", f"{folder}/settings")
        loaded = []
        for step in "start", "reload":
            started = time.process_time()
            loaded.append(load_documents(settings))
            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
            print(f"{step}: {time.process_time() - started:.1f} s, {peak:.0f} MB")


if __name__ == "__main__":
    main()
