"""Calls the activities of a `World`, and probes the tables of the transactional ones as a node does.

A *transactional* activity writes a row with its result in the same database transaction as its work. Suppose that it
commits, and then times out. If the step failed, the workflow would believe that nothing was done. So before such a step
fails, it is *probed*: its function is called once more, in a mode that only looks at the row. That returns the
committed result, or writes a row that keeps any late attempt from committing, and raises `Barred`.

A `World`, the in-memory cluster of a test, does the same, so a test with a real database sees a node's outcomes. Only a
step whose transactional function has really been called is probed, so a mocked one needs no database. A `ComputeWait`
is a pending activity call. See `raftoral.replay.transactional`.
"""

from __future__ import annotations

import inspect
import os
from contextvars import copy_context
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any

from raftoral.replay.activity.context import attempt_context
from raftoral.replay.activity.dropped_calls import warn_of_dropped_calls
from raftoral.replay.transactional import SETTLE, Barred, is_transactional
from raftoral.runtime.execution.activities import django_support
from raftoral.runtime.execution.activities.results import PlainResults, step_info
from raftoral.testing.timing import keeping_parts

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.ids import RunId
    from raftoral.machines.records.runs import Run
    from raftoral.replay.activity.context import ActivityContext
    from raftoral.replay.waits import ComputeWait
    from raftoral.values import Value


class Tables:
    """The transactional steps of one world."""

    def __init__(self) -> None:
        self._token = os.urandom(8).hex()
        """Keeps the keys of rows unique: ids and times repeat across worlds, which may share a real database."""
        self._calls: dict[tuple[RunId, str], Callable[[], Any]] = {}
        """The call of each step whose last attempt has used its table, by run id and path."""

    def is_fenced(self, run_id: RunId, wait: ComputeWait) -> bool:
        """Return whether a step must be probed before it fails, because its last attempt has used its table."""
        return (run_id, wait.path) in self._calls

    def call(
        self,
        run: Run,
        wait: ComputeWait,
        context: ActivityContext,
        functions: Iterable[Callable[..., Any] | None],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Make an attempt by calling the first of ``functions``.

        That may be a mock or a wrapper. The others are the real functions that it may call.
        """
        function, *wrapped = functions
        assert function is not None
        # Whether the step is `at_most_once`.
        once = wait.effect.options.once
        transactional = [
            each for each in (function, *wrapped) if each and is_transactional(each, once=once)
        ]
        # An empty `probe` means an ordinary attempt. `results.is_used` later says whether it has used the table.
        results = self._attach(
            run, wait, context, probe="", failure=None, transactional=bool(transactional)
        )
        # A probe needs the original arguments, which the attempt may change.
        probe_args, probe_kwargs = deepcopy((args, kwargs)) if transactional else (args, kwargs)
        try:
            result = _call_in(context, wait, partial(function, *args, **kwargs))
        finally:
            # Also after an error: the transaction may have committed before that.
            self._calls.pop((run.id, wait.path), None)
            if transactional and results.is_used:
                self._calls[run.id, wait.path] = partial(
                    transactional[0], *probe_args, **probe_kwargs
                )
        # As on a node, raise if the activity has swallowed an error that had to end its attempt.
        context.memory.check_result()
        warn_of_dropped_calls(context)
        return result

    def probe(self, run: Run, wait: ComputeWait, context: ActivityContext, failure: Value) -> Any:
        """Probe a step that is about to end with ``failure``. Return the result, or the exception."""
        # `SETTLE` is the mode of a probe that is described at the top.
        self._attach(run, wait, context, SETTLE, failure, transactional=True)
        try:
            return _call_in(context, wait, self._calls.pop((run.id, wait.path)))
        except (Exception, Barred) as error:
            return error

    def _attach(
        self,
        run: Run,
        wait: ComputeWait,
        context: ActivityContext,
        probe: str,
        failure: Value,
        *,
        transactional: bool,
    ) -> PlainResults:
        """Put into ``context`` which row is the step's, and whether this call is a probe."""
        info = step_info(wait, probe, failure, transactional)._replace(
            # These two tell the step's row from those of other runs, and of this run's other histories.
            lineage=f"{self._token}/{run.started_at}",
            generation=run.generation,
            simulated=True,
        )
        # `pulse` is the attempt's mutable state, through which the transactional function finds this.
        context.pulse.results = results = PlainResults(info)
        return results


def _call_in(context: ActivityContext, wait: ComputeWait, call: Callable[[], Any]) -> Any:
    """Call a function with ``context`` as the current attempt, and run a coroutine to completion."""
    variables = copy_context()
    variables.run(attempt_context.set, context)
    result = variables.run(call)
    if inspect.iscoroutine(result):
        return variables.run(django_support.run_coroutine, keeping_parts(result, wait))
    return result
