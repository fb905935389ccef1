"""`make drill`: routine operations on real processes under load, checked against a ledger."""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path

from tests.harness.drill.routine import FULL, SHORT, drill


def main() -> int:
    """Return 0 if the drill has cost no run. Otherwise its folder is kept."""
    parser = argparse.ArgumentParser(prog="python -m tests.harness.drill", description=__doc__)
    parser.add_argument("--short", action="store_true", help="the form of `make test-release`")
    size = SHORT if parser.parse_args().short else FULL
    folder = Path(tempfile.mkdtemp(prefix="drill-"))
    print(f"logs, data and the ledger are in {folder}", flush=True)
    verdict = asyncio.run(drill(size, folder, partial(print, flush=True)))
    for line in verdict.violations:
        print(f"FAILED: {line}")
    if not verdict.violations:
        shutil.rmtree(folder)
    print(verdict)
    return 1 if verdict.violations else 0


if __name__ == "__main__":
    sys.exit(main())
