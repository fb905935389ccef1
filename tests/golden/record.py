"""Writes the record of the release whose source tree is the working directory; see `releases`."""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

import raftoral
from raftoral.runtime.history.rhx import write_rhx
from tests.golden import folders, surface


def record(to: Path, scratch: Path) -> None:
    """Write the public surface, and the data that this release stores."""
    assert Path(raftoral.__file__).is_relative_to(Path.cwd()), "this is not the recorded release"
    openapi, metrics = surface.served(scratch)
    described = {
        "version": raftoral.__version__,
        "python": surface.python_names(),
        "commands": surface.commands(),
        "openapi": openapi,
        "metrics": metrics,
        "meanings": surface.meanings(Path("workflows")),
        "layouts": surface.layouts(),
        "shown": asyncio.run(folders.make(to, write_rhx)),
    }
    for name, content in described.items():
        (to / f"{name}.json").write_text(_lines(content) + "\n")
    with tarfile.open(to / "workflows.tar.xz", "x:xz") as archive:
        for name in described["meanings"]:
            archive.add(Path("workflows", name))
    if (proto := Path("docs/raftoral.proto")).exists():
        shutil.copy(proto, to)


def _lines(content, depth=3):
    """Return JSON with a line for each entry of the outer maps, so that `grep` finds a name."""
    if not (depth and content and isinstance(content, dict)):
        return json.dumps(content)
    entries = (f"{json.dumps(key)}: {_lines(each, depth - 1)}" for key, each in content.items())
    return "{\n" + ",\n".join(entries) + "\n}"


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        record(Path(sys.argv[1]), Path(temporary))
