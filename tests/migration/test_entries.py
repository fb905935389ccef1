"""Members that are migrated at different indexes end with the same bytes."""

from __future__ import annotations

import lzma
from pathlib import Path

import msgpack
import pytest

from raftoral.kv import MemoryKeyValue, Overlay
from raftoral.machines import commands, keyspace
from raftoral.machines.cluster.machine import Management
from raftoral.machines.execution import Execution
from raftoral.machines.legacy import entries, state
from raftoral.machines.records import runs
from raftoral.machines.runs import retention
from raftoral.replay import history, legacy
from tests.machines.checks import check_indexes

LOGS = msgpack.unpackb(lzma.decompress(Path(__file__).with_name("logs.xz").read_bytes()))
DAY = 86_400_000


def migrated(log, monkeypatch, every=20):
    """Apply a log of a8fbda7 here, and compare with the conversion of what it stored there."""
    monkeypatch.setattr(entries, "EVENTS_MAX", log["events_max"])
    monkeypatch.setattr(history, "HISTORY_EVENTS_MAX", log["events_max"])
    machine, convert = Execution(), state.convert_execution
    if log["management"]:
        machine, convert = Management(), state.convert_management
    old = MemoryKeyValue()
    new = MemoryKeyValue(dict(convert(old)))
    for index, (at, command, writes) in enumerate(log["entries"], 1):
        draft = Overlay(old)
        draft.writes.update(writes)
        draft.copy_to(old)
        machine.apply(index, at, commands.Legacy(command).encode(), new)
        if index % every == 0 or index == len(log["entries"]):
            assert new.items() == dict(convert(old)), (index, msgpack.unpackb(command))
    return new


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(len(LOGS)))
def test_applying_and_converting_commute(seed, monkeypatch):
    """It makes no difference whether an entry was applied before the migration or after it."""
    new = migrated(LOGS[seed], monkeypatch)
    if not LOGS[seed]["management"]:
        check_indexes(new)


def test_the_logs_have_every_command_and_event_of_a8fbda7():
    """Else the test above proves less than it seems to."""
    tags, kinds = set(), set()
    for log in LOGS:
        for _, command, writes in log["entries"]:
            tag, *fields = msgpack.unpackb(command)
            tags |= {tag, msgpack.unpackb(fields[-1])[0] if tag == "delivered" else tag}
            stored = [value for key, value in writes if value and key[-11:-8] == b"/h/"]
            kinds |= {msgpack.unpackb(value)[0] for value in stored}
    assert len(tags) == 36  # All but `move`, which is applied by unchanged code.
    assert kinds == {*legacy._TAGS} - {"Restarted"}  # That one is never stored.


@pytest.mark.long
def test_migrated_runs_get_the_retention_of_the_node(monkeypatch):
    """They stay for as long after their end as the node says, not for the default seven days."""
    new, now = migrated(LOGS[0], monkeypatch), LOGS[0]["entries"][-1][0]
    ended = ["a", "b", "c"]
    for each in ended:
        start = commands.StartRun(each, "w", 1, "m", b"\x80", 1)
        for command in (start, commands.Terminate(each, "")):
            Execution().apply(800, now, commands.Legacy(command.encode()).encode(), new)
    while retention.lacks_retention(new):
        Execution().apply(900, now, commands.Retain(90 * DAY, 100 * DAY, 2).encode(), new)
    check_indexes(new)

    def left_after(days):
        new.put(keyspace.AGE, state.age_at(now + days * DAY))
        Execution().apply(901, now + days * DAY, commands.Forget(10_000).encode(), new)
        return [each for each in ended if runs.find(new, each)]

    assert left_after(89) == ended
    assert left_after(91) == []


def test_an_event_gets_the_nearest_known_time():
    """But never that of a timer that fires later."""
    cell = history.CellSet("c", 1)
    events = [
        history.RunStarted("w", 1, "m", {}, 100, "", 0),
        *(cell, cell, cell),
        history.ValueRecorded("now", "now", 200),
        *(cell, cell),
        history.TimerStarted("nap", 5_000),
        history.TimerFired("nap"),
        *(cell, cell),
        history.RunEnded("completed", None),
    ]
    encoded = [*map(history.encode, events)]
    before = [100, 100, 100, 200, 200, 200, 200, 200, 5_000, 5_000]
    assert legacy.estimated_times(encoded, 6_000) == [*before, 6_000, 6_000]
    assert legacy.estimated_times(encoded) == [*before, 5_000, 5_000]
