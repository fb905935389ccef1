"""The short form of the drill, and that its ledger shows each kind of violation."""

import asyncio
import re
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from tests.harness.drill.ledger import audit
from tests.harness.drill.routine import SHORT, Drill, drill


def evidence(folder, violations):
    """Return the ledger's lines about stops and the named runs, and the logs. A rare fault may not recur."""
    runs = re.findall(r"[a-z]+-\d+", " ".join(violations))
    words = {"stopping", "exited", "backup", "restore", *runs}
    lines = enumerate((folder / "ledger").read_text().splitlines())
    found = [f"{at}: {line}" for at, line in lines if "gil-" in line or words & {*line.split()}]
    logs = [
        f"{log.name}: {line}"
        for log in sorted(folder.glob("*.log"))
        for line in log.read_text().splitlines()
        if " run " not in line or " INFO " not in line or any(run in line for run in runs)
    ]
    return "\n".join(found + logs)


@pytest.mark.release
@pytest.mark.processes
def test_replacing_a_node_costs_no_run(tmp_path):
    """A node is added and another removed, under the drill's load."""
    size = replace(SHORT, runs=20, burst=20, export_seconds=2.0)

    async def run():
        async with AsyncExitStack() as stack:
            return await Drill(size, tmp_path, print, stack).replace_a_node()

    verdict = asyncio.run(run())
    assert verdict.violations == [], evidence(tmp_path, verdict.violations)
    assert verdict.runs > size.runs + size.burst


@pytest.mark.release
@pytest.mark.processes
def test_routine_operations_cost_no_run(tmp_path):
    """Moves, restarts, a key rotation, a burst, backups and a restore, under load."""
    verdict = asyncio.run(drill(SHORT, tmp_path, print))
    assert verdict.violations == [], evidence(tmp_path, verdict.violations)
    assert verdict.runs > SHORT.runs + SHORT.burst


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("lines", "violation"),
    [
        ("begin export-1 7; stopping 7; cut export-1 7; begin export-1 8", None),
        ("begin export-1 7; stopping 7; exited 7; begin export-1 8", None),
        ("begin export-1 7; end export-1 7; restore; begin export-1 8", None),
        ("begin export-1 7; begin export-1 8", "repeated"),
        ("begin export-1 7; stopping 9; begin export-1 8", "repeated"),
        ("begin export-1 7; cut export-1 7; stopping 7; begin export-1 8", "repeated"),
        ("begin export-1 7; end export-1 7; stopping 7; begin export-1 8", "repeated"),
        ("begin pay-1 7; stopping 7; begin pay-1 8", "repeated"),
        ("begin pay-1 7; end pay-1 7; restore; begin pay-1 8", "repeated"),
        ("begin queued-1 7; begin queued-2 8; end queued-1 7; begin queued-3 8", None),
        ("begin queued-1 7; begin queued-2 8; exited 7; begin queued-3 8", None),
        ("begin queued-1 7; begin queued-2 8; begin queued-3 8", "over_limit"),
        ("paused held-1; resuming held-1; begin held-1 7", None),
        ("paused held-1; begin held-1 7; resuming held-1", "moved"),
    ],
)
def test_the_ledger_shows(lines, violation):
    """Only a stop or the restore excuses a repeated step, and nothing excuses a repeated payment."""
    found = audit(lines.split("; "))
    shown = [name for name in ("repeated", "over_limit", "moved") if getattr(found, name)]
    assert shown == ([violation] if violation else [])
