"""The quick tests under every supported Python of this machine: ``python -m tests.harness.pythons``.

Each Python also completes a run that the one before it has left waiting, and the first one that of the
last. One line a Python; the exit code is 1 if anything failed. Arguments are for pytest.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.harness.bench.processes import free_port

ROOT = Path(__file__).parents[3]
QUICK = (
    *("test_codec.py", "test_kv.py"),
    *("values", "raft", "replay", "lang", "lint", "registry", "machines", "golden"),
    *("testing/test_guide.py", "testing/test_patterns.py", "repl"),
)


def supported() -> list[str]:
    """Return the versions that the package declares."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return re.findall(r"Python :: (3\.\d+)", "\n".join(project["classifiers"]))


def interpreter(version: str) -> Path | None:
    """Return a Python of that version, on the path or made by pyenv, that can make environments."""
    if version == f"{sys.version_info.major}.{sys.version_info.minor}":
        return Path(sys.executable)
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    found = [Path(folder, f"python{version}") for folder in os.get_exec_path()]
    found += sorted(pyenv.glob(f"versions/{version}.*/bin/python"))
    ask = "import ensurepip, sys; print('%d.%d' % sys.version_info[:2])"
    for path in found:
        if path.is_file():
            told = subprocess.run([path, "-c", ask], capture_output=True, text=True, check=False)
            if told.stdout.strip() == version:
                return path
    return None


def environment(version: str) -> Path | None:
    """Return the Python of an environment with the library and its tests' needs; None without one."""
    python = interpreter(version)
    if python is None or python == Path(sys.executable):
        return python
    folder = Path("build", f"python-{version}")
    subprocess.run(
        ["make", "--silent", "install", f"VENV={folder}", f"PYTHON={python}"], cwd=ROOT, check=True
    )
    return ROOT / folder / "bin" / "python"


def run(python: Path, *arguments: str) -> tuple[bool, str]:
    """Run a module; return whether that went well, and what it printed."""
    done = subprocess.run(
        [python, "-m", *arguments], cwd=ROOT, text=True, check=False,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip
    return done.returncode == 0, done.stdout.strip()


def report(name: str, *results: tuple[bool, str]) -> bool:
    """Print the last lines of some results on one, and everything that a failure said."""
    print(f"{name}: {'; '.join(said.rpartition(chr(10))[2] for _, said in results)}", flush=True)
    for fine, said in results:
        if not fine:
            print(said, flush=True)
    return all(fine for fine, _ in results)


def main(arguments: list[str]) -> int:
    """Print a line for each Python; return the exit code."""
    quick = ["pytest", "-q", "-m", "not processes and not long", *arguments]
    quick += [f"tests/{name}" for name in QUICK]
    fine, before, first = True, "-", Path(sys.executable)
    with TemporaryDirectory() as folder:
        node = ("tests.harness.pythons.greeting", folder, f"127.0.0.1:{free_port()}")
        for version in supported():
            python = environment(version)
            if python is None:
                print(f"{version}: not on this machine", flush=True)
                continue
            fine &= report(version, run(python, *quick), run(python, *node, before, version))
            first, before = (python if before == "-" else first), version
        fine &= report("back to the first", run(first, *node, before, "last"))
    return 0 if fine else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
