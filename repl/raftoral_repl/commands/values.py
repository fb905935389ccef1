"""Evaluates and checks the values that the user gives to a run: results, errors, messages and inputs.

In `edit score result = old + 0.5`, the expression is evaluated among the variables at the prompt, and `old` names the
value that it replaces. The result is then checked as a node would check it, so that the debugger does not show a
history that no node could record.

A ``trace`` is the replay of one history. Its ``code`` stands for the workflow in its language, Python or `.rwf`, and
does the evaluating and encoding. A `Scope` has the variables for that, and `Typed` pairs a value with its type.

A ``wait`` is a step as the code has requested it. A `ComputeWait` calls an activity. A `ValueWait` asks the node for
the time, a random number, a UUID, or the ids of the run and its parent (`ThisRun`).
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, cast
from uuid import UUID

from raftoral.convert import result_as
from raftoral.errors import RaftoralError, UsageError, WorkflowFailed
from raftoral.lang.inspecting import Typed
from raftoral.replay import history as h
from raftoral.replay.display.describe import last_key
from raftoral.replay.effects import Now, Random, RunInfo, ThisRun, Uuid
from raftoral.replay.keys import DECISION
from raftoral.replay.waits import ComputeWait, SignalWait, UpdateWait, ValueWait
from raftoral.values import instant_of, millis_since_epoch
from raftoral_repl.breakpoints import did_you_mean
from raftoral_repl.forks.attempts import as_raised
from raftoral_repl.languages.base import NO_NAMES
from raftoral_repl.languages.rwf import RwfCode

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftoral.replay.waits import Wait
    from raftoral.values import Value
    from raftoral_repl.history import Outcome
    from raftoral_repl.languages.base import Code, Scope
    from raftoral_repl.session import Session
    from raftoral_repl.trace import Trace

T = TypeVar("T")


def in_scope(
    session: Session,
    func: Callable[[Scope], T],
    old: Mapping[str, Typed] = NO_NAMES,
) -> T:
    """Call a function with the scope at the prompt.

    The scope also has the names in ``old``, unless they mean something else there.
    """

    def call(scope: Scope) -> T:
        return func(scope._replace(names={**old, **session.names}))

    return session.with_scope(call)


def evaluate_outcome(
    session: Session,
    trace: Trace,
    wait: Wait,
    text: str,
    *,
    fails: bool,
    old: Mapping[str, Typed] = NO_NAMES,
) -> Outcome:
    """Evaluate an expression as the result of a step of ``trace`` or, with ``fails``, as its error."""
    code = trace.code
    if not fails:
        return in_scope(session, lambda s: code.evaluate_result(text, s, wait), old)
    # The step is an approval: it waits for a person's decision.
    if wait.path.endswith(DECISION):
        raise UsageError(
            "an approval cannot fail; give a refusal as its result, or `advance` to its timeout"
        )
    error = in_scope(session, lambda scope: evaluate_error(code, text, scope), old)
    # A node classifies an activity's exception, which decides whether the step is retried.
    return as_raised(wait, error) if isinstance(wait, ComputeWait) else error


def evaluate_error(code: Code, text: str, scope: Scope) -> Exception:
    """Evaluate an expression as an error. An undeclared bare name denotes an exception of the activity."""
    # The step may belong to a child in the other language, for which the prompt's variables mean nothing.
    own = scope if type(scope.code) is type(code) else code.empty_scope(scope.names)
    # There are three forms. The first is the name of a Python exception class, as in `fails TimeoutError`.
    if re.fullmatch(r"[\w.]+", text) and (instance := code.exception(text, own)) is not None:
        return instance
    # The second is any other capitalized name, as in `fails CardDeclined`. A `.rwf` workflow may declare that error.
    if re.fullmatch(r"[A-Z]\w*", text):
        declared = (
            code.inspector.workflow.definitions.known.errors if isinstance(code, RwfCode) else {}
        )
        # A name that is very close to a declared one is more likely a typo than another error.
        if text not in declared and (suggestion := did_you_mean(text, declared, cutoff=0.85)):
            raise UsageError(f"no error {text} is declared{suggestion}")
        if text not in declared or not declared[text].fields:
            return WorkflowFailed(text)
        # The declared error has fields, so let the language construct it, or say which are missing.
        text += "()"
    # The third is an expression, as in `fails ValueError("no")` or `fails "no"`.
    error = code.evaluate(text, scope).value
    if not isinstance(error, str | Exception):
        raise UsageError("`fails` needs an error or a string")
    return WorkflowFailed("Failed", error) if isinstance(error, str) else error


def edited_input(session: Session, arguments: str) -> Value:
    """Return the run's input with some other ``arguments``. Refuses one that a node would refuse."""
    trace = session.trace
    # `old` has the run's present arguments by name, which the new ones may use.
    code, old = trace.code, trace.code.given(session.run.current.started)
    given = in_scope(session, lambda scope: code.arguments(arguments, scope, old), old)
    stored = code.encode_input(given)
    code.check_typed_input(given, stored)
    return stored


def edited_outcome(
    session: Session, wait: Wait, event: Any, text: str, *, fails: bool, is_call: bool
) -> Outcome:
    """Return what replaces an event of the current run. Refuses what a node would not record.

    With ``is_call``, ``text`` has some arguments of a signal or an update.
    """
    trace = session.trace
    code, old = trace.code, _replaced(trace.code, wait, event)
    if fails or not isinstance(wait, SignalWait | UpdateWait | ValueWait):
        return evaluate_outcome(session, trace, wait, text, fails=fails, old=old)
    if isinstance(wait, ValueWait):
        value = evaluate_outcome(session, trace, wait, text, fails=False, old=old)
        return _checked_value(wait, value)
    name, noun = wait.effect.name, "signal" if isinstance(wait, SignalWait) else "update"
    payload: Any
    if is_call:
        # Each field of the old message can be used by its name.
        parts = code.parts(old["old"]) if old else ()
        fields = {key.strip("'"): part for key, part in parts}  # The keys of a `dict` are quoted.
        evaluate = partial(code.payload, name, text, noun=noun, old=event.value)
        payload = in_scope(session, evaluate, {**old, **fields})
    else:
        payload = evaluate_outcome(session, trace, wait, text, fails=False, old=old)
    # Only to validate it.
    code.encode_message(noun, name, payload)
    return cast("Outcome", payload)


def _replaced(code: Code, wait: Wait, event: Any) -> dict[str, Typed]:
    """Return the value that an edit replaces, as `old` and under the key of its step. An error has none."""
    # Only these events have a value: a received message, the value of a `ValueWait`, and the end of a step that has
    # succeeded.
    if not (isinstance(event, h.MailReceived | h.ValueRecorded) or getattr(event, "ok", False)):
        return {}
    with suppress(RaftoralError):  # The code has changed, and no longer reads it.
        match wait:
            case ValueWait(effect=Now()) if type(event.value) is int:
                value = Typed(instant_of(event.value))
            case ValueWait(effect=ThisRun()):
                value = Typed(RunInfo(*event.value))
            case _:
                value = code.received(wait, event.value)
        # `last_key` is the step's own name, without those of the loops and branches around it.
        return dict.fromkeys(("old", last_key(wait.path)), value)
    return {}


def _checked_value(wait: ValueWait, value: Any) -> Value:
    """Return a time, a random number or an id as a node stores it."""
    match wait.effect:
        case Now():
            with suppress(RaftoralError):
                time = result_as(value, datetime)
                if time.tzinfo is not None:
                    return millis_since_epoch(time)
            expected = "a time with a time zone"
        case Random(below):
            if type(value) is int and 0 <= value < below:
                return value
            expected = f"a whole number from 0 to {below - 1}"
        case Uuid():
            with suppress(RaftoralError):
                return str(result_as(value, UUID))
            expected = "a UUID"
        case ThisRun():
            # Accept a pair, or a record with the fields `id` and `parent`.
            ids = result_as(value)
            match [ids.get("id"), ids.get("parent")] if isinstance(ids, dict) else ids:
                case [str(run_id), str() | None as parent]:
                    return [run_id, parent]
                case _:
                    expected = 'two ids, as in `("other", old.parent)`'
        case _:
            return cast("Value", value)
    raise UsageError(f"`{wait.path}` must be {expected}")
