"""Builds the playground into build/playground, from this project's wheel and packages of PyPI and npm."""

from __future__ import annotations

import gzip
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

HERE: Final = Path(__file__).resolve().parent
ROOT: Final = HERE.parents[1]
WORK: Final = ROOT / "build" / "playground-work"
OUTPUT: Final = ROOT / "build" / "playground"
# These two belong to the release of Pyodide in package.json.
PYTHON: Final = "3.14"
PLATFORM: Final = "pyemscripten_2026_0_wasm32"


def requirements() -> list[str]:
    """Return the dependencies under Pyodide. pip would evaluate their markers for this machine."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    environment = {"sys_platform": "emscripten", "python_version": PYTHON}
    own = [
        f"{each.name}{each.specifier}"
        for each in map(Requirement, project["dependencies"])
        if each.marker is None or each.marker.evaluate(environment)
    ]
    return [*own, "httpx2-jsfetch"]  # httpx2 imports it there.


def _run(*command: str | Path, folder: Path = WORK) -> None:
    if code := subprocess.call(command, cwd=folder):
        sys.exit(code)


def main() -> None:
    """Build the page, and print its size."""
    if shutil.which("npm") is None:
        sys.exit("the playground needs npm, which comes with Node.js")
    for folder in (WORK, OUTPUT):
        shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(HERE, WORK, ignore=shutil.ignore_patterns("node_modules"))
    _run("npm", "ci", "--loglevel=error", "--ignore-scripts", "--no-audit", "--no-fund")
    _run(
        sys.executable,
        "-m",
        "hatchling",
        "build",
        "-t",
        "wheel",
        "-d",
        WORK / "wheels",
        folder=ROOT,
    )
    _run(
        *(sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check"),
        *("--dest", "wheels", "--constraint", ROOT / "constraints.txt", "--only-binary", ":all:"),
        *("--python-version", PYTHON, "--platform", PLATFORM, *requirements()),
    )
    _run("node", "pack.js")
    _run("node", "bundle.js", OUTPUT)
    shutil.copy(ROOT / "raftoral/console/static/icon.svg", OUTPUT)
    # The byte order mark gives the encoding, which a static server may not. The site links to its own page instead.
    reference = (ROOT / "grammar/README.md").read_text(encoding="utf-8")
    (OUTPUT / "reference.txt").write_text(reference, encoding="utf-8-sig")
    files = [path.read_bytes() for path in OUTPUT.rglob("*") if path.is_file()]
    size, compressed = sum(map(len, files)), sum(len(gzip.compress(each, 6)) for each in files)
    print(f"the playground has {size / 1e6:.1f} MB, or {compressed / 1e6:.1f} MB with gzip")
    print("serve it with: python3 -m http.server --bind 127.0.0.1 --directory build/playground")


if __name__ == "__main__":
    main()
