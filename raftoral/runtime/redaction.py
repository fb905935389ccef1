"""Redacts results for callers without the scope ``values``: names, paths, states and times stay, run data goes.

A dashboard's token may see that ``order-1`` has failed at the step ``charge``, but not the order's input, nor an
error's message that quotes a card number. So the server passes each result for that token through `redact`.

A field is hidden unless it is marked public (`raftoral.interface.secrecy`). A message that mixes names with data, such
as a run's ``reason``, is secret too. `rebuild_messages` rebuilds it from the redacted view, so it cannot contain data.

A *view* is a dataclass that the API returns, and a *scope* is a permission of an API token.
"""

from __future__ import annotations

from dataclasses import MISSING, Field, fields, is_dataclass, replace
from functools import cache, singledispatch
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast, get_origin, get_type_hints

from raftoral.errors import RaftoralError
from raftoral.interface.explanations import ask_text
from raftoral.interface.secrecy import Mark, PublicKeys, without_values
from raftoral.interface.views import (
    AttemptView,
    DefinitionView,
    ReplayView,
    RunView,
    StandingView,
    WarningView,
)
from raftoral.machines.queues import queued_runs
from raftoral.machines.records.runs import NOBODY_YET
from raftoral.machines.runs import held_runs
from raftoral.runtime.execution.driver.step_counts import PENDING_STEPS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

HIDDEN: Final = "the reason needs the scope values"


def redact(result: T) -> T:
    """Return a view, or a list of views, without its secret and unmarked fields.

    Raises `TypeError` for a bare string, dict or other value, which has no marks.
    """
    if isinstance(result, list):
        return cast("T", [*map(redact, result)])
    if result is None or is_dataclass(result):
        return cast("T", _redact_nested(result))
    raise TypeError(f"cannot redact a {type(result).__name__}: return a view with marked fields")


def redact_error(error: Exception) -> Exception:
    """Return an error with its explanation, but without any text that it quotes from a run."""
    return without_values(error, HIDDEN) if isinstance(error, RaftoralError) else error


def marks_of(kind: type) -> dict[str, Mark | PublicKeys | None]:
    """Return the mark of each field of a view; None for an unmarked field."""
    hints = get_type_hints(kind, include_extras=True)
    return {each.name: _mark_in(hints[each.name]) for each in fields(kind)}


def _mark_in(hint: Any) -> Mark | PublicKeys | None:
    """Return the mark in an annotation such as ``Annotated[str, Mark.PUBLIC]``, or None."""
    metadata = getattr(hint, "__metadata__", ())
    return next((each for each in metadata if isinstance(each, Mark | PublicKeys)), None)


def _redact_nested(value: Any) -> Any:
    """Return the value of a public field, with any nested views redacted."""
    if value is None or isinstance(value, str | int):
        return value
    if is_dataclass(value):
        kind: Any = type(value)
        redacted = {
            name: redact_field(getattr(value, name))
            for name, redact_field in _field_redactors(kind)
        }
        return rebuild_messages(kind(**redacted))
    if type(value) in (list, tuple):
        return type(value)(map(_redact_nested, value))
    if isinstance(value, dict):
        return {key: _redact_nested(each) for key, each in value.items()}
    return value


@cache
def _field_redactors(kind: type) -> list[tuple[str, Callable[[Any], Any]]]:
    """Return the name of each field of a view class, with the function that redacts its value."""
    hints, marks = get_type_hints(kind), marks_of(kind)
    return [
        (each.name, _field_redactor(each, hints[each.name], marks[each.name]))
        for each in fields(kind)
    ]


def _field_redactor(
    field: Field[Any], hint: Any, mark: Mark | PublicKeys | None
) -> Callable[[Any], Any]:
    """Return the function that redacts one field. A hidden field becomes an empty value of its type."""
    # A view's field ``hidden`` becomes True, so that the caller can tell an emptied field from an empty value.
    if field.name == "hidden":
        return lambda _: True
    if mark is Mark.PUBLIC:
        return _redact_nested
    # A dict of which only some keys are public.
    if isinstance(mark, PublicKeys):
        return lambda value: {key: each for key, each in value.items() if key in mark.keys}
    # ``list[str]`` becomes ``[]``, ``str`` becomes ``""``, and so on. Any other type becomes its default, or None.
    if (plain := get_origin(hint) or hint) in (str, bytes, list, tuple, dict, int, bool):
        return lambda _: plain()
    default = None if field.default is MISSING else field.default
    return lambda _: default


# ------------------------------------------------------------------ messages
@singledispatch
def rebuild_messages(view: Any) -> Any:
    """Return a redacted view with its message fields rebuilt from the remaining fields."""
    return view


@rebuild_messages.register
def _rebuild_run(view: RunView) -> RunView:
    """Rebuild the texts that say why a live run waits."""
    if view.ended:
        return view
    if view.unassigned:
        reason = NOBODY_YET  # No node executes the run yet.
    elif view.queue:
        reason = f"{queued_runs.REASON}{view.queue}"
    elif view.turn:
        # The run has waited for an operator and could continue, but its parent, schedule or queue has no room for it.
        reason = held_runs.TURN_REASON
    else:
        reason = ""
    # `standing` lists the run's pending steps.
    return replace(view, reason=reason, waiting_for=_waiting_for(view.standing))


def _waiting_for(steps: list[StandingView]) -> str:
    """Describe a run's pending steps by their public fields: the first one, and how many more there are."""
    if not steps:
        return ""
    step, more = steps[0], len(steps) - 1
    if step.kind in ("signal", "update"):
        first = f"{step.kind} {step.name} ({step.path})"
    elif step.kind == "ask":  # It signals, updates, cancels or awaits another run.
        first = f"{ask_text(step)} ({step.path})"
    elif step.kind in ("compute", "call"):  # An activity, or a child workflow.
        first = f"{step.kind} {step.path} = {step.name}"
    else:
        first = f"{step.kind} {step.path}"
    # A view lists at most `PENDING_STEPS_MAX` steps, so a full list may omit some.
    if len(steps) >= PENDING_STEPS_MAX:
        return f"{first}, and at least {more} more"
    return f"{first}, and {more} more" if more else first


@rebuild_messages.register
def _rebuild_attempt(view: AttemptView) -> AttemptView:
    # The error's message may quote data, so only its name is shown.
    return replace(view, error=view.error_name)


@rebuild_messages.register
def _rebuild_definition(view: DefinitionView) -> DefinitionView:
    # `check` is the report on how live runs replay on newly deployed code, and may quote their data. Each of the
    # `replays` has a public `line` that sums it up.
    return replace(view, check="\n".join(each.line for each in view.replays))


@rebuild_messages.register
def _rebuild_warning(view: WarningView) -> WarningView:
    # A warning that names a `run` may quote that run's error, so it gets a fixed text.
    return replace(view, text=f"run {view.run} is stuck on this node") if view.run else view


_REPLAY_FAULTS: Final = {
    "encrypted": "The run is encrypted, and this node does not have its keys",
    "no_code": "This node cannot load the deployed code",
    "raised": "The replay failed",
    "diverged": "The code diverges from the history",
}


@rebuild_messages.register
def _rebuild_replay(view: ReplayView) -> ReplayView:
    # `fault` is the public code of what went wrong, and `problem` was the full message.
    return replace(view, problem=_REPLAY_FAULTS.get(view.fault, ""))
