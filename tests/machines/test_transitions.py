"""The tables of what a new generation keeps are complete, and the handlers obey them."""

import inspect
import re
from dataclasses import replace

import pytest

from raftoral.codec import pack
from raftoral.machines import commands, keyspace
from raftoral.machines.records.runs import Run
from raftoral.machines.starts import transitions
from raftoral.machines.starts.transitions import (
    FIELDS,
    GIVEN,
    KEEP,
    MAYBE,
    RESET,
    SECTIONS,
    Transition,
)
from raftoral.replay.history import ContinuedAsNew, RunEnded
from raftoral.replay.rules import CURRENT
from raftoral.testing.retrying import with_cut
from tests.machines.checks import section_of
from tests.machines.group import FAILED, Group, R

START = commands.StartRun(R, "w", 1, "m", pack({}), 0, rules=CURRENT.number)

WAYS = {
    Transition.CONTINUE: (ContinuedAsNew({}), None),
    Transition.RETRY: (RunEnded("failed", FAILED), commands.RetryRun(R, 0, thorough=True)),
    Transition.RESTART: (
        RunEnded("completed", 1),
        commands.SignalWithStart(R, "go", "s", pack(1), START.encode()),
    ),
    Transition.START: (RunEnded("failed", FAILED), replace(START, policy=commands.RETRY_FAILED)),
}
"""The end of a generation, and the command that then starts the next."""


def test_every_field_has_a_cell_for_every_transition():
    """Decide in `FIELDS` what becomes of a new field."""
    assert {name: len(row) for name, row in FIELDS.items()} == dict.fromkeys(
        Run._fields, len(Transition)
    )
    assert {row[Transition.FORK] for row in FIELDS.values()} == {GIVEN, RESET}


def test_every_field_is_listed_under_one_concern():
    """The docstring of `Run` is the only place where its fields are grouped for a reader."""
    assert sorted(re.findall(r"``(\w+)``", Run.__doc__)) == sorted(Run._fields)


def test_every_key_has_a_cell_for_every_transition():
    """Decide in `SECTIONS` what becomes of a new key. `check_indexes` also checks each key that any test stores."""
    built = set()
    for _, function in inspect.getmembers(keyspace, lambda each: hasattr(each, "__annotations__")):
        hints = function.__annotations__
        if [*hints][:1] == ["run_id"] and function is not keyspace.run_prefix:
            arguments = [1 if hint == "int" else "x" for hint in hints.values()][:-1]
            if (key := function(*arguments)).startswith(b"r/"):
                built.add(section_of(key))
    assert {b"h/", b"w", b"w/"} <= built <= SECTIONS.keys()
    layout = keyspace.__doc__.partition("Keys of a run")[2].partition("Indexes of runs")[0]
    names = " ".join(re.findall(r"^\s+(\S+(?:, \S+)*)  ", layout, re.MULTILINE)).split()
    assert {re.match(r"\w[\w/]?", name)[0].encode() for name in names} == {
        each[:2] for each in SECTIONS
    }
    for *others, fork in SECTIONS.values():
        assert (len(others), fork) == (len(Transition) - 1, RESET)
        assert {*others} <= {KEEP, RESET, MAYBE}


@pytest.mark.parametrize("transition", WAYS)
@pytest.mark.parametrize("cell", [KEEP, RESET])
def test_a_cell_decides_what_a_handler_keeps(monkeypatch, request, transition, cell):
    """Changing it is enough."""
    group = Group(cluster_format=5)
    group.apply(START)
    key = keyspace.retry_version_key(R, 7)
    group.state.put(key, keyspace.u64(1))
    group.state.put(keyspace.record_key(R), group.run()._replace(forked_from="x@1").encode())
    monkeypatch.setitem(FIELDS, "forked_from", (cell,) * len(Transition))
    monkeypatch.setitem(SECTIONS, b"v/", (cell,) * len(Transition))
    transitions._fields_with.cache_clear()
    request.addfinalizer(transitions._fields_with.cache_clear)
    end, command = WAYS[transition]
    group.settle(end)
    if command:
        group.apply(with_cut(group.state, command))
    assert group.run().generation == 1
    assert [group.run().forked_from == "x@1", group.state.get(key) is not None] == [
        cell is KEEP
    ] * 2


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["retry", "restart", "resume"])
@pytest.mark.parametrize("cluster_format", [4, 5])
def test_runs_that_queue_again_in_one_millisecond_keep_their_order(way, cluster_format):
    """A queue sorts them by their sessions, which release 0.5 names at random."""
    group, ids = Group(cluster_format=cluster_format), "fbdace"
    for run_id in ids:
        start = replace(START, run_id=run_id, queue="q", priority=5)
        group.apply(start)
        first = group.run(run_id).queue
        if way == "retry":
            group.apply(commands.Terminate(run_id, ""))
            group.retry(run_id)
        elif way == "restart":
            group.apply(commands.Resume(run_id))
            group.settle(RunEnded("completed", 1), run_id=run_id)
            group.apply(commands.SignalWithStart(run_id, "go", "s", pack(1), start.encode()))
        else:
            group.apply(commands.Pause(run_id, "", separate=True))
            group.apply(commands.Resume(run_id))
        assert group.run(run_id).queue != first
    sessions = [group.run(each).queue[0] for each in ids]
    assert (sessions == sorted(sessions)) == (cluster_format == 5)
