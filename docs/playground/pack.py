"""Packs Python's library and the wheels for the page. It runs under Pyodide, whose bytecode it writes.

Compiling takes most of a cold start, so the modules that a typical session imports are shipped as bytecode. The
others keep their source, which is smaller. All that Python does not need for its own start is compressed as one block.
"""

from __future__ import annotations

import json
import py_compile
import sys
from compression import zstd
from io import BytesIO
from pathlib import Path
from typing import Any, Final
from zipfile import ZIP_DEFLATED, ZIP_STORED, ZipFile

PACKAGES: Final = Path("/packages")
OUTPUT: Final = Path("/output")
FIRST_EXAMPLE: Final = "patterns/16_saga.rwf"
ONLY_IF_IMPORTED: Final = (
    *("pygments/", "raftoral/agents/", "raftoral/api/", "raftoral/cli/", "raftoral/console/"),
    *("raftoral/django/", "raftoral/transactions/", "_pyrepl/", "unittest/"),
    *("encodings/cp", "encodings/iso", "encodings/mac", "multiprocessing/"),
)
"""Large packages of which the page needs little or nothing."""


def main() -> None:
    """Write the archives and the examples to `OUTPUT`."""
    at_start = {name.partition(".")[0] for name in sys.modules}
    (OUTPUT / "examples.json").write_text(json.dumps(_try_first_example()))

    library = Path(json.__file__).parents[1]
    early, late = {}, {}
    with ZipFile(library) as archive:
        for name in archive.namelist():
            is_early = name.partition("/")[0].removesuffix(".py") in at_start
            (early if is_early else late)[name] = archive.read(name)
    (OUTPUT / "python_stdlib.zip").write_bytes(_archive(library, early, ZIP_DEFLATED))

    paths = sorted(filter(Path.is_file, PACKAGES.rglob("*")))
    files = {str(path.relative_to(PACKAGES)): path.read_bytes() for path in paths}
    files["stdlib.zip"] = _archive(library, late, ZIP_STORED)
    block = zstd.compress(_archive(PACKAGES, files, ZIP_STORED), level=19)
    (OUTPUT / "packages.zip.zst").write_bytes(block)


def _try_first_example() -> dict[str, Any]:
    """Import what a session needs. Return the examples for the page."""
    import bridge

    playground, sources = bridge.start(), bridge.examples()

    def request(*fields: str) -> Any:
        return json.loads(playground.handle(json.dumps(fields)))

    request("check", "workflow {")
    request("command", sources[FIRST_EXAMPLE], "step")
    preview = request("check", sources[FIRST_EXAMPLE])
    return {"sources": sources, "first": FIRST_EXAMPLE, "preview": preview}


def _archive(root: Path, files: dict[str, bytes], method: int) -> bytes:
    imported = {getattr(module, "__file__", None) for module in [*sys.modules.values()]}
    with ZipFile(buffer := BytesIO(), "w", method) as archive:
        for name, data in files.items():
            if name.endswith(".py") and str(root / name) in imported:
                archive.writestr(f"{name}c", _bytecode(root / name, data))
            elif not name.startswith(ONLY_IF_IMPORTED):
                archive.writestr(name, data)
    return buffer.getvalue()


def _bytecode(path: Path, source: bytes) -> bytes:
    Path("scratch.py").write_bytes(source)
    # Only the standard library loses its docstrings and assertions: the debugger's help is made of docstrings.
    level = 0 if path.is_relative_to(PACKAGES) else 2
    py_compile.compile("scratch.py", "scratch.pyc", str(path), doraise=True, optimize=level)
    return Path("scratch.pyc").read_bytes()


main()
