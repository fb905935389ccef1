"""Calls a real activity in the debugger's process, for the command `real`."""

from __future__ import annotations

import asyncio
import inspect
import secrets
import traceback
from concurrent.futures import Future
from contextvars import copy_context
from copy import deepcopy
from typing import TYPE_CHECKING, Any

from raftoral.errors import RaftoralError
from raftoral.ids import Epoch, RunId
from raftoral.registry.app import Registry
from raftoral.registry.loader import Loader
from raftoral.replay.context import ActivityContext, attempt_context
from raftoral.replay.failures import as_error, raised
from raftoral.replay.packing import pack_result
from raftoral.replay.waits import ComputeWait
from raftoral_repl.words import Line

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from raftoral_repl.hints import Open
    from raftoral_repl.history import Outcome
    from raftoral_repl.session import Session


def function_of(session: Session, wait: ComputeWait) -> Callable[..., Any]:
    """Return the function of a step's activity. Raises `UsageError` if the application lacks it."""
    asked = wait.effect.call
    return (None if asked.unbound else asked.function) or session.sources.activity(asked.activity)


def call(session: Session, step: Open) -> Generator[Line | str, None, Outcome]:
    """Run one attempt, yield its output, and return its result or error."""
    wait, run = step.wait, session.run
    assert isinstance(wait, ComputeWait)
    asked, function = wait.effect.call, function_of(session, wait)
    fork = run.root.name if run.root.parent or run.root.is_local else run.next_name
    # Never reuse the real run's idempotency key, not even a key that the step sets explicitly.
    own_id = run.ids.setdefault(fork, f"{run.view.run_id}-fork-{secrets.token_hex(4)}")
    context = ActivityContext(
        RunId("/".join((own_id, *step.route))), 0, wait.path, wait.attempt, Epoch(0)
    )
    context.memory.settle = _not_kept
    yield f"calling {asked.activity} with the idempotency key {context.idempotency_key}"
    variables = copy_context()
    variables.run(attempt_context.set, context)
    try:
        result = variables.run(function, *deepcopy(asked.args), **deepcopy(dict(asked.kwargs)))
        if inspect.iscoroutine(result):
            result = variables.run(asyncio.run, result)
        definition, packed = (
            step.history.trace.code.definition,
            pack_result(wait.effect, result, wait.rules),
        )
        return Loader(Registry()).checked_result(definition, asked.activity, packed)
    except Exception as error:
        yield Line(
            str(error) if isinstance(error, RaftoralError) else traceback.format_exc().rstrip(),
            "error",
        )
        return as_error(raised(error, asked.errors))


def _not_kept(_part: str, _value: Any) -> Future[None]:
    done: Future[None] = Future()
    done.set_result(None)
    return done
