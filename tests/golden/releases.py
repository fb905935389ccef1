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
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

from raftoral.formats import release_order

ROOT = Path(__file__).parents[2]
GIT = ["git", "-C", ROOT]
FOLDER = Path(__file__).with_name("released")
RELEASES = sorted(
    (path for path in FOLDER.glob("*") if path.is_dir()),
    key=lambda path: (release_order(path.name), path.name),
)
SUMS = "SHA256SUMS"
STORIES = "stories"


def read(release: Path, name: str):
    """Return a JSON file of a record."""
    return json.loads((release / name).read_text())


def sums(release: Path) -> str:
    """Return the checksums of the files of a record, as `sha256sum` prints them."""
    files = sorted(path for path in release.iterdir() if path.name not in (SUMS, STORIES))
    return "".join(f"{sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in files)


def has_stories(version: str) -> bool:
    """Return whether a release has the checker of runs."""
    return release_order(version) >= [0, 5]


@contextmanager
def _written_by(commit: str, *arguments, own_tests: bool):
    """Run Python in a checkout of a commit, and yield the folder that it has filled."""
    with TemporaryDirectory() as temporary:
        tree, made = Path(temporary, "tree"), Path(temporary, "record")
        archive = subprocess.check_output([*GIT, "archive", "--prefix=tree/", commit])
        subprocess.run(["tar", "-x", "-C", temporary], input=archive, check=True)
        if not own_tests:
            shutil.rmtree(tree / "tests")
            (tree / "tests").symlink_to(ROOT / "tests")
        made.mkdir()
        subprocess.run(
            [sys.executable, *arguments, made],
            cwd=tree,
            env={**os.environ, "PYTHONPATH": f"{tree}{os.pathsep}{tree / 'repl'}"},
            check=True,
        )
        (made / SUMS).write_text(sums(made))
        yield made


def record(commit: str) -> Path:
    """Have the code of a commit write the parts of its record that are missing."""
    short = subprocess.check_output([*GIT, "rev-parse", "--short=7", commit], text=True).strip()
    release = next((each for each in RELEASES if each.name.endswith(short)), None)
    if release is None:
        with _written_by(short, "-m", "tests.golden.record", own_tests=False) as made:
            release = Path(shutil.move(made, FOLDER / f"{read(made, 'version.json')}-{short}"))
    if has_stories(read(release, "version.json")) and not (release / STORIES).exists():
        with _written_by(short, "-P", FOLDER.with_name("stories.py"), own_tests=True) as made:
            shutil.move(made, release / STORIES)
    elif release in RELEASES:
        raise SystemExit(f"{short} has a record, and a record is never written again")
    return release


if __name__ == "__main__":
    if len(sys.argv) != 2:
        raise SystemExit("name the released commit: make record-release COMMIT=0123abc")
    print(f"wrote {record(sys.argv[1]).relative_to(ROOT)}; commit it")
