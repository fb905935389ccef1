"""Figures of the debugger on histories of 10,000 events: whole commands, with their output."""

from __future__ import annotations

import tempfile
import time
import tracemalloc
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

from raftoral import Checkpoint, Compute, Flow, durable, scope
from raftoral.testing import run, rwf
from raftoral_repl.commands import execute
from raftoral_repl.opening import Cluster, Sources
from raftoral_repl.session import Session

if TYPE_CHECKING:
    from collections.abc import Iterator

TURNS = 5_000
TEXT = """
activity work(n: int) -> int timeout 1s
workflow long version 1 (items: list<int>) -> int {
  checkpoint total = 0
  for item in items {
    compute done = work(item)
    let twice = 2 * done
    total = total + twice
  }
  return total
}
"""


@durable
def long(items: list[int]) -> Flow[int]:
    """The same in Python, with a list that grows in place."""
    total, seen = (yield from Checkpoint("total", 0)), []
    for item in items:
        with scope(str(item)):
            seen.append((yield from Compute("done", "work", item)))
        yield from total.set(total.get() + 2 * seen[-1])
    return total.get()


def measure() -> Iterator[dict[str, Any]]:
    """Yield the figures, one dict each."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "long.rwf").write_text(TEXT)
        for kind, code in (("rwf", rwf(f"{folder}/long.rwf")), ("python", long)):
            run(code, [*range(TURNS)], mocks={"work": 1}).save(f"{folder}/{kind}.rhx")
            for name, value, unit in _figures(f"{folder}/{kind}.rhx"):
                yield {"name": f"debugger_{kind}_{name}", "value": value, "unit": unit}
        yield {"name": "debugger_reload", "value": _reload(Path(folder, "draft.rwf")), "unit": "ms"}


def _reload(file: Path) -> float:
    """Return the median time of a reload of 300 lines, for a local run of 1,000 events."""
    functions = "".join(
        f"fn f{n}(n: int) -> int {{\n  let more = n + {n}\n  return more * 2\n}}\n"
        for n in range(72)
    )
    file.write_text(TEXT + functions)
    session, times = Session(Sources(Cluster(""))), []
    for line in (f"open {file}", f"new long({[*range(499)]})", "mock work returns 1", "goto 500"):
        list(execute(session, line))
    assert len(session.trace.events) >= 1_000
    for turn in range(9):
        file.write_text(f"# {turn}\n" * turn + TEXT + functions)
        began = time.perf_counter()
        told, *_ = execute(session, "reload")
        times.append((time.perf_counter() - began) * 1000)
        assert "events replay" in told.text, told
    return sorted(times)[4]


def _figures(file: str) -> Iterator[tuple[str, float, str]]:
    session, chance = Session(Sources(Cluster(""), f"{__name__}:long")), Random(1)

    def took(line: str) -> float:
        began = time.perf_counter()
        list(execute(session, line))
        return (time.perf_counter() - began) * 1000

    for line in (f"open {file}", "continue", "run", "print total", "watch total"):
        yield line.split()[0], took(line), "ms"
    took("delete")
    for move in ("step", "next", "event", "rs", "rn", "re"):
        times = []
        for _ in range(500):
            session.go(chance.randrange(1, len(session.trace.stops)))
            times.append(took(move))
        yield f"{move}_p99", sorted(times)[494], "ms"
    tracemalloc.start()
    session.open(file)
    yield "memory", tracemalloc.get_traced_memory()[0] / 2**20, "MB"
    tracemalloc.stop()
