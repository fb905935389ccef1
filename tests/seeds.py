"""The command line of a check that takes a seed and a temporary folder."""

import argparse
import secrets
import time
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory


def main(check):
    """Run ``check`` on consecutive seeds, and print those that fail. It may return a `Counter` of what it covered."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9))
    options = parser.parse_args()
    end, count, failures = time.monotonic() + 60 * options.minutes, 0, 0
    covered = Counter()
    with TemporaryDirectory() as folder:
        while not count or (time.monotonic() < end and failures < 5):
            try:
                if isinstance(result := check(options.seed + count, Path(folder)), Counter):
                    covered += result
            except Exception as error:
                failures += 1
                print(f"seed {options.seed + count}: {type(error).__name__}: {error}", flush=True)
            count += 1
    print(
        f"{count:,} seeds from {options.seed}, {failures} failed, {time.process_time():.0f} s of CPU"
    )
    for name, number in covered.most_common():
        print(f"{number:>7,} with {name}")
    raise SystemExit(bool(failures))
