"""The records of the releases, one folder each, and the command that adds one.

    make record-release COMMIT=0123abc

A record is written by the code of that commit, and never changes.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parents[2]
FOLDER = Path(__file__).with_name("released")
RELEASES = sorted(path for path in FOLDER.glob("*") if path.is_dir())
SUMS = "SHA256SUMS"


def read(release: Path, name: str):
    """Return a JSON file of a record."""
    return json.loads((release / name).read_text())


def sums(release: Path) -> str:
    """Return the checksums of the files of a record, as `sha256sum` prints them."""
    files = sorted(path for path in release.iterdir() if path.name != SUMS)
    return "".join(f"{sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in files)


def record(commit: str) -> Path:
    """Check a commit out, and have its code write its record."""
    git = ["git", "-C", ROOT]
    short = subprocess.check_output([*git, "rev-parse", "--short=7", commit], text=True).strip()
    if any(release.name.endswith(short) for release in RELEASES):
        raise SystemExit(f"{short} has a record, and a record is never written again")
    with TemporaryDirectory() as temporary:
        tree, made = Path(temporary, "tree"), Path(temporary, "record")
        archive = subprocess.check_output([*git, "archive", "--prefix=tree/", short])
        subprocess.run(["tar", "-x", "-C", temporary], input=archive, check=True)
        # The library is that of the commit; the tests that describe it are today's.
        shutil.rmtree(tree / "tests")
        (tree / "tests").symlink_to(ROOT / "tests")
        made.mkdir()
        subprocess.run(
            [sys.executable, "-m", "tests.golden.record", made],
            cwd=tree,
            env={**os.environ, "PYTHONPATH": f"{tree}{os.pathsep}{tree / 'repl'}"},
            check=True,
        )
        (made / SUMS).write_text(sums(made))
        return Path(shutil.move(made, FOLDER / f"{read(made, 'version.json')}-{short}"))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        raise SystemExit("name the released commit: make record-release COMMIT=0123abc")
    print(f"wrote {record(sys.argv[1]).relative_to(ROOT)}; commit it")
