"""The same ten steps on several systems; see `load`. This module runs the programs."""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

SECONDS_MAX = 120
"""How long a program may take to start, or for one figure."""

PYDANTIC = f"pydantic=={version('pydantic')}"
"""All environments get the same release."""

OFFLINE = (
    "unshare",
    "--map-root-user",
    "--net",
    "sh",
    "-c",
    'ip link set lo up && exec "$@"',
    "sh",
)
"""Runs a program with loopback as its only network: Restate calls GitHub at its start, also without telemetry."""


@dataclass(frozen=True)
class Program:
    """A running program of this folder."""

    name: str
    process: subprocess.Popen[str]
    log: IO[str]

    def write(self, line: str) -> None:
        """Send a line to its input."""
        print(line, file=self.process.stdin, flush=True)

    def read(self) -> Any:
        """Return the next line of its output as JSON, or exit with the end of its log."""
        output = self.process.stdout
        assert output is not None
        if select.select([output], [], [], SECONDS_MAX)[0] and (line := output.readline()):
            return json.loads(line)
        self.log.seek(0)
        sys.exit(f"{self.log.read()[-4000:]}\n{self.name} gave no figures")

    def ask(self, request: str) -> float:
        """Return the figure that a line of `load.serve` names."""
        self.write(request)
        return self.read()


@contextmanager
def running(python: Path | str, system: str, nodes: int, **env: str) -> Iterator[Program]:
    """Run one program in a new folder, and leave none of its processes running."""
    python = Path(python).absolute()
    program = Path(__file__).with_name(f"on_{system}.py")
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("RAFTORAL_", "RESTATE_", "DBOS_", "PYTHONPATH"))
    }
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        tempfile.TemporaryFile("w+", errors="replace") as log,
        subprocess.Popen(
            [*(OFFLINE if system == "restate" else ()), python, program, str(nodes)],
            cwd=folder,
            env=inherited | env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            start_new_session=True,
        ) as process,
    ):
        try:
            yield Program(f"{system} on {nodes} nodes", process, log)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def clusters(pythons: Sequence[Path | str], nodes: int) -> Iterator[list[Program]]:
    """Yield a cluster of Raftoral for each installation, ready for requests."""
    with ExitStack() as stack:
        programs = []
        for python in pythons:
            programs.append(stack.enter_context(running(python, "raftoral", nodes)))
            programs[-1].read()
        yield programs


def in_turn(programs: Sequence[Program], request: str, seconds: float) -> list[list[float]]:
    """Return each program's figures from slices in the order A B B A, for ``seconds`` per program or one turn."""
    seen: list[list[float]] = [[] for _ in programs]
    sides, until = [*zip(programs, seen, strict=True)], time.monotonic() + seconds * len(programs)
    while not seen[0] or time.monotonic() < until:
        for program, figures in sides:
            figures.append(program.ask(request))
        sides.reverse()
    return seen


def environment(folder: Path, *requirements: str, base: str = sys.executable) -> Path:
    """Return the Python of a virtual environment with these packages, which is made once."""
    python, stamp = folder.absolute() / "bin/python", folder / "requirements"
    if not stamp.exists() or stamp.read_text() != str(requirements):
        print(f"installing {' '.join(requirements)} into {folder} ...", flush=True)
        subprocess.run([base, "-m", "venv", folder], check=True)
        pip = [str(python), "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, *requirements], check=True)
        stamp.write_text(str(requirements))
    return python
