"""Bugs that only the stories of `tests.harness.runs.hazards` find; see `tests.harness.runs.mutants`."""

from __future__ import annotations

from raftoral.machines.asks import waiters
from raftoral.owner.snapshot import Snapshot
from raftoral.replay.calls import arguments
from tests.harness.sim.mutants import Mutant


def _no_copy(_right):
    return lambda value: value


def _skip_iterators(right):
    def visit(self, variable, item):
        if type(item).__module__ != "itertools":
            right(self, variable, item)

    return visit


def _never(_right):
    return lambda *_: False


# fmt: off
BUGS = (
    ("resources/a compensation gets a changed result", "mutates", "node",
     Mutant("hazard: share a result with its compensation", arguments, "copy_call", _no_copy)),
    ("resources/a compensation gets changed arguments", "mutates", "node",
     Mutant("hazard: share the arguments of a compensation", arguments, "copy_call", _no_copy)),
    ("accounting/an update handler does not take effect once", 'iterator "t" "crash"', "node",
     Mutant("hazard: take an iterator for unchanged", Snapshot, "_visit_instance", _skip_iterators)),
    ("accounting/a result skips a generation", "ask980", "node",
     Mutant("hazard: tell no waiter of an end before a restart", waiters, "report_restart", _never)),
)
"""The law that catches each bug, the words that a story needs for it, its place, and the bug."""
# fmt: on
