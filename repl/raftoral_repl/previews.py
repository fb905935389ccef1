"""Compares finished runs with the code that the user is editing; see `raftoral.testing.preview`.

The user shortens a reminder's sleep from three days to two, and opens a finished run on that code. The run still
replays, since its timer has a recorded end, so the debugger would show no difference. A *preview* also compares such
time limits. This module finds the *stop*, the debugger's position in the run, at which the first one differs.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Any

from raftoral.replay.history import RunEnded
from raftoral_repl.languages.python import PythonCode

if TYPE_CHECKING:
    from raftoral.interface.views import HistoryView
    from raftoral.registry.definition import Definition
    from raftoral.replay.effects import Workflow
    from raftoral_repl.languages.base import Code
    from raftoral_repl.trace import Trace


def comparable(code: Code) -> Workflow[..., Any] | Definition:
    """Return the debugger's code in the form that a preview takes: the Python workflow, or the `.rwf` definition."""
    return code.workflow if isinstance(code, PythonCode) else code.definition


def changed_limit(view: HistoryView, trace: Trace) -> tuple[int, str] | None:
    """Return the stop and a description of a finished run's first difference, if that is a changed time limit.

    A replay does not notice a changed sleep, timeout or deadline. At any other difference, it diverges by itself.
    """
    from raftoral.testing.preview import Comparer, FinishedRun, describe_change

    if not isinstance(trace.events[-1], RunEnded):
        return None
    with closing(Comparer(comparable(trace.code))) as comparer:
        found = comparer.compare(FinishedRun(view.run_id, [view])).differences
    first = min(found, key=lambda each: each.position, default=None)
    # If the replay has diverged before that event, the event has no stop.
    if first is None or not first.is_limit or first.position >= len(trace.event_stops):
        return None
    text = f"{first.line} {first.what}: {describe_change(first)}"
    return trace.event_stops[first.position], f"the first difference is {text}"
