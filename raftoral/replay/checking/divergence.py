"""Explain why code diverges from a history: which step was inserted, removed, moved, renamed or changed.

A release inserts the step ``reserve`` before ``charge``. A replay stops at the first event that does not fit, and can
only say that the history has ``charge`` where the code yields ``reserve``. That would be the same if ``charge`` had
been removed, moved or renamed. So the code is run further, and the report says: "`reserve` is new here, before
`charge`".

`explain` builds two lists of steps, from the history and from the code, and the pure function `compare` finds
their first difference. A step is identified by its *path*, its unique name in the run, and has a *kind*, such as
``compute`` for an activity. Steps are compared branch by branch, since only the log decides how branches interleave.

Throughout, ``old`` and ``was`` are recorded steps, and ``new`` and ``now`` are the steps that the code yields
today. `render` shows the two side by side in a table.

A `Step` has its ``arguments``, a ``text`` for display, and a ``name``: its path with a count, since one path can occur
several times. The run's end is a step too, with the path `END`, and so is the end of a group of branches (`CLOSED`).
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import unpack
from raftoral.errors import NonDeterminismError
from raftoral.replay import topic_ids
from raftoral.replay.calls.packing import UnreadableValue
from raftoral.replay.checking.steps import (
    CLOSED,
    END,
    WAIT,
    Step,
    branches_of,
    recorded_steps,
    steps_by_branch,
    yielded_steps,
)
from raftoral.replay.display.text import short
from raftoral.replay.effects.asks import CALL_PREFIX
from raftoral.replay.history import decode
from raftoral.replay.interpreter import advance
from raftoral.replay.recorded_calls import ChangedCall

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from raftoral.ids import RunId
    from raftoral.replay.checking.steps import ChildCall
    from raftoral.replay.scheduler import Begin

CONTEXT_ROWS: Final = 3
"""How many rows of the table are shown before the divergence, and after it."""

DIFFERENCES_MAX: Final = 8
NAMES_MAX: Final = 3
TEXT_COLUMNS: Final = 36
"""Display limits: differing values listed, missing steps listed, and the width of a step in the table."""

_KINDS: Final = {
    "set": "checkpoint",
    "branches": "group of branches",
    "child": "call",
    "ask": "step on another run",
}
_VERBS: Final = {"set": "set", "receive": "wait for", "update": "wait for", "accept": "wait for"}
"""Display names: `_KINDS` has the noun for a kind of step, and `_VERBS` its verb."""
_TIMERS: Final = frozenset({"sleep", "receive", "compute"})
"""The kinds of step that can have a timer, and so match a recorded timer of unknown kind (`WAIT`)."""


@dataclass(frozen=True, slots=True)
class Row:
    """One row of the table: a recorded step, and the step that the code now yields in its place.

    ``same`` is true if the two are equal. Either may be None, but not both.
    """

    recorded: Step | None
    yielded: Step | None
    same: bool


@dataclass(frozen=True, slots=True)
class Divergence:
    """The first point at which code diverges from a history.

    - ``cause``: ``inserted``, ``removed``, ``moved``, ``renamed``, ``arguments``, ``kind``, ``returned``, ``goes
      on``, ``raised``, ``unreadable`` or ``other``.
    - ``words``: the explanation for users.
    - ``differences``: the values that differ.
    - ``rows``: the whole table, in which ``at`` is the index of the divergent row.
    - ``line``: the location in the code.
    - ``ended``: the code ran to its end, so any missing step was really removed.
    - ``error``: the exception that kept the code from a recorded step.
    - ``position``: the history position of the recorded step's first event, if the steps were compared.
    """

    cause: str
    words: str
    differences: tuple[str, ...]
    rows: tuple[Row, ...]
    at: int
    line: str
    ended: bool
    error: BaseException | None = field(default=None, compare=False)
    position: int | None = None

    def __str__(self) -> str:
        return "\n".join(render(self))


def explain(run_id: RunId, begin: Begin, history: Sequence[bytes]) -> Divergence | None:
    """Return why the code diverges from ``history``; None if it replays all of it.

    ``begin`` starts the workflow's code, given the run's first event.
    """
    events = [decode(data) for data in history]
    hints: Sequence[str] = ()
    unexplained = None
    try:
        # An ordinary replay, which raises at the first event that does not fit.
        advance(run_id, begin, history)
    except ChangedCall as error:
        return _without_table("arguments", error.reason, error.where)
    except UnreadableValue as error:
        return _without_table("unreadable", str(error), line="")
    except NonDeterminismError as error:
        # Keep the error's advice. Comparing the steps below usually explains the divergence better than its message.
        hints = getattr(error, "__notes__", ())
        # Report the error itself if the comparison finds nothing, as when each branch takes the same steps and only a
        # race has another winner.
        unexplained = _without_table("other", str(error), error.where)
    yielded, ended, bugs, *_ = yielded_steps(run_id, begin, history)
    found = compare(recorded_steps(events), yielded, ended=ended, bugs=bugs)
    return replace(found, words="; ".join((found.words, *hints))) if found else unexplained


def _without_table(cause: str, words: str, line: str) -> Divergence:
    """Return a divergence that only the replay's own error explains."""
    return Divergence(cause, words, differences=(), rows=(), at=0, line=line, ended=False)


def compare(
    recorded: Sequence[Step],
    yielded: Sequence[Step],
    *,
    ended: bool = True,
    bugs: Mapping[str, tuple[str, BaseException]] | None = None,
) -> Divergence | None:
    """Return the first difference between the steps of a history and those of the code.

    ``ended`` means that the code ran to its end, so any step that it did not yield was removed. Returns None if
    the code yields every recorded step, in the recorded order within each branch. ``bugs`` has the description and the
    exception of each bug that has stopped a branch, by the branch's path.
    """
    branches = branches_of(recorded, yielded)
    recorded_by_branch = steps_by_branch(recorded, branches)
    yielded_by_branch = steps_by_branch(yielded, branches)
    # For each branch that differs: its first recorded step that the code does not repeat, the branch, and that step's
    # index there.
    mismatches = [
        (recorded_by_branch[branch][index], branch, index)
        for branch in branches
        if (index := _first_difference(recorded_by_branch[branch], yielded_by_branch[branch]))
        is not None
    ]
    if not mismatches:
        return None
    yielded_names = {step.name for step in yielded}
    # Prefer branches in which the code yielded something: one that it never reached explains nothing.
    reached = [
        (step, branch, index)
        for step, branch, index in mismatches
        if index < len(yielded_by_branch[branch]) or ended
    ] or mismatches
    old, branch, index = min(reached, key=lambda mismatch: mismatch[0].position)
    # The code's step in that place, as a list of one; empty if the branch has no further step.
    now = yielded_by_branch[branch][index : index + 1]
    cause, message, differences = _diagnose(
        recorded_by_branch[branch][index:], yielded_by_branch[branch][index:], yielded_names, ended
    )
    error = None
    # The step may only seem to be removed, because an exception has kept the code from reaching it.
    if bugs and cause == "removed":
        bug, error = bugs.get(branch) or next(iter(bugs.values()))
        if now:  # Such as a step in a `finally`, which the exception leads to.
            message += f", and raises {bug}"
        else:
            cause, message = "raised", f"before {_label(old)}, the code raises {bug}"
    rows, at = _build_table(recorded, yielded, old, now[0] if now else None)
    line = now[0].line if now else ""
    return Divergence(
        cause, message, tuple(differences), rows, at, line, ended, error, old.position
    )


def _first_difference(recorded: Sequence[Step], yielded: Sequence[Step]) -> int | None:
    """Return the index of the first recorded step that the code does not repeat, or None."""
    for index, step in enumerate(recorded):
        if index >= len(yielded) or not _is_same_step(step, yielded[index]):
            return index
    return None


def _is_same_step(old: Step, new: Step) -> bool:
    return old.name == new.name and _is_same_kind(old, new) and _has_same_arguments(old, new)


def _is_same_kind(old: Step, new: Step) -> bool:
    """Return whether two steps are of one kind. A recorded timer (`WAIT`) does not show which kind has started it."""
    return old.kind == new.kind or (old.kind == WAIT and new.kind in _TIMERS)


def _has_same_arguments(old: Step, new: Step) -> bool:
    # None means that the arguments are unknown. Plain `==` would treat True, 1 and 1.0 as equal.
    return (
        old.arguments is None
        or new.arguments is None
        or _tag_with_types(old.arguments) == _tag_with_types(new.arguments)
    )


def _tag_with_types(value: Any) -> Any:
    """Return a copy of a value in which each scalar is paired with the name of its type."""
    match value:
        case list() | tuple():
            return [_tag_with_types(one) for one in value]
        case dict():
            return {key: _tag_with_types(one) for key, one in value.items()}
        case _:
            return type(value).__name__, value


# ------------------------------------------------------------------ the cause
def _diagnose(
    old: Sequence[Step], new: Sequence[Step], yielded_names: set[tuple[str, int]], ended: bool
) -> tuple[str, str, list[str]]:
    """Return the cause, explanation and differing values, given one branch's steps from the divergence on.

    ``yielded_names`` has the names of all steps that the code yields, in any branch.
    """
    was = old[0]
    if not new:
        return "removed", f"the code no longer has {_label(was)} here", []
    now = new[0]
    if was.name == now.name:
        return _diagnose_change(was, now)
    if now.path == END:
        return "returned", f"the code ends here ({now.text}), before {_label(was)}", []
    if was.path == END:
        action = f"{_VERBS.get(now.kind, 'run')} {_label(now)}"
        return "goes on", f"the recorded run ended here; this code would {action} next", []
    # The two steps have different names. If the history has the code's step later, the recorded one has moved or is
    # gone. Otherwise the code's step is a renamed or a new one.
    later = {step.name for step in new[1:]}
    recorded_later = {step.name: step for step in old[1:]}
    if now.name in recorded_later and _has_same_arguments(recorded_later[now.name], now):
        if was.name in later:
            return "moved", f"{_label(was)} came before {_label(now)}, and comes after it now", []
        before = [step for step in old if step.position < recorded_later[now.name].position]
        # `CLOSED` is the end of a group of branches, which is no statement in the code.
        skipped = [
            step for step in before if step.name not in yielded_names and step.kind != CLOSED
        ]
        return (
            "removed",
            f"{_describe_gone(skipped, was, ended=ended)}: the code skips to {_label(now)}",
            [],
        )
    may_be_renamed = was.name not in yielded_names and was.kind == now.kind
    if may_be_renamed and was.arguments is not None and (diagnosis := _diagnose_rename(was, now)):
        return diagnosis
    return "inserted", f"{_label(now)} is new here, before {_label(was)}", []


def _describe_gone(skipped: Sequence[Step], first: Step, *, ended: bool) -> str:
    """Say that the ``skipped`` steps are gone, or the step ``first`` if that list is empty.

    If the code has not ``ended``, it may still reach them, and the text says so.
    """
    names = ", ".join(_label(step) for step in skipped[:NAMES_MAX]) or _label(first)
    if len(skipped) > NAMES_MAX:
        names += f" and {len(skipped) - NAMES_MAX} more"
    be, come = ("is", "comes") if len(skipped) < 2 else ("are", "come")
    return f"{names} {be} gone" if ended else f"{names} {be} gone, or {come} later"


def _diagnose_rename(was: Step, now: Step) -> tuple[str, str, list[str]] | None:
    """Return the diagnosis for two steps of one kind, if they have the same arguments or similar paths."""
    if _has_same_arguments(was, now):
        return "renamed", f"{_label(was)} is called {_label(now)} now", []
    from difflib import SequenceMatcher

    # The ratio is 1 for equal paths, and 0 if they have nothing in common.
    if SequenceMatcher(None, was.path, now.path).ratio() > 0.7:
        message = f"{_label(now)} is new here; did you rename {_label(was)}, and change it?"
        return "renamed", message, _differences(was, now)
    return None


def _diagnose_change(was: Step, now: Step) -> tuple[str, str, list[str]]:
    """Explain how two steps with the same name differ: in their kind, or in their arguments."""
    if not _is_same_kind(was, now):
        return "kind", f"{_label(was)} was {_noun(was)} and is {_noun(now)} now", []
    differences = _differences(was, now)
    if was.path == END:
        return "returned", _end_change(was, now), differences
    if was.kind == "child":
        changes = "; it ".join(_child_changes(was.arguments, now.arguments))
        return "arguments", f"{_label(was)} {changes}", differences
    # An activity, or a step on another run.
    if was.kind in ("compute", "ask"):
        # A recorded call is a list that starts with the name of its activity, or only a digest if it is long.
        before, after = unpack(was.arguments), unpack(now.arguments)
        if isinstance(before, list) and isinstance(after, list) and before[0] != after[0]:
            message = f"{_label(was)} called {before[0]!s}, and calls {after[0]!s} now"
            return "arguments", message, differences
        return "arguments", f"{_label(was)} is called with different arguments", differences
    others = {"branches": "has a different number of branches"}
    message = others.get(was.kind, "has a different value")
    return "arguments", f"{_label(was)} {message}", differences


def _child_changes(was: ChildCall, now: ChildCall) -> Iterator[str]:
    """Yield a clause for each difference between two requests for a child."""
    if was.name != now.name:
        yield f"called {was.name}, and calls {now.name} now"
    elif was.version != now.version:
        before, after = (
            f"{each.name} version {each.version}" if each.version else f"{each.name} by name"
            for each in (was, now)
        )
        yield f"called {before}, and calls {after} now"
    if _tag_with_types(was.input) != _tag_with_types(now.input):
        yield "is called with a different input"
    if now.detached and not was.detached:
        yield "waited for its child, and only starts it now"
    elif was.detached and not now.detached:
        yield "only started its child, and waits for it now"
    elif was.close != now.close:
        yield f"had the close policy `{was.close}`, and has `{now.close}` now"
    if was.cleanup != now.cleanup:
        yield "is part of a clean-up now" if now.cleanup else "is no longer part of a clean-up"


def _end_change(was: Step, now: Step) -> str:
    """Explain how two ends of a run differ."""
    # The arguments of an end are `(status, value)`. For a run that continues as new, they are `("restart", input,
    # whether on the newest version)`.
    match was.arguments, now.arguments:
        case ("completed", _), ("completed", _):
            return "the code ends with a different result"
        case ("restart", _, was_newest), ("restart", _, newest):
            if newest == was_newest:
                return "the code continues as new with a different input"
            return (
                f"the code continues as new on {'the newest' if newest else 'its own'} version now"
            )
        case _:
            return f"the recorded run ended with `{was.text}`, and the code ends with `{now.text}`"


def _noun(step: Step) -> str:
    """Return the kind of a step, with its article."""
    if step.kind == "accept":
        return "an update that responds later"
    return "an update" if step.kind == "update" else f"a {_KINDS.get(step.kind, step.kind)}"


def _label(step: Step) -> str:
    """Return how a message names a step."""
    if step.kind == CLOSED:
        return f"the end of `{step.path}`"
    if step.kind == "ask" and (effect := _subscription_in(step.arguments)):
        # The path of a subscription is generated, so its author would not recognize it.
        return f"`{effect}`"
    return "the end" if step.path == END else f"`{step.path}`"


def _subscription_in(call: bytes) -> str:
    """Return the `Subscribe` or `Unsubscribe` that a recorded call stands for, or "".

    Both are recorded as a message to a *hub*, the built-in run for one key of a topic.
    """
    match unpack(call):
        case [str(verb), [str(hub), str(name), *_], dict()] if topic_ids.is_subscription(
            verb.removeprefix(CALL_PREFIX), hub, name
        ):
            effect = "Subscribe" if name == topic_ids.SUBSCRIBE else "Unsubscribe"
            return f"{effect}({topic_ids.topic_of(hub)!r}, {topic_ids.key_of(hub)!r})"
        case _:
            return ""


# ------------------------------------------------------------------ values
def _differences(was: Step, now: Step) -> list[str]:
    """Return one line for each value that differs between the arguments of two steps."""
    match was.kind:
        case "compute" | "ask":
            return _call_differences(unpack(was.arguments), unpack(now.arguments))
        case "child":
            return _truncate(_diff("", was.arguments.input, now.arguments.input))
        case "end":
            # The arguments start with the status or "restart", and then the result or the next input.
            (action, old, *_), (new_action, new, *_) = was.arguments, now.arguments
            return _truncate(_diff("", old, new)) if action == new_action else []
        case _:
            return _truncate(_diff("", was.arguments, now.arguments))


def _call_differences(before: object, after: object) -> list[str]:
    """Return the differing arguments of two calls. Each is ``[activity, args, kwargs]``, or a digest if it is long."""
    match before, after:
        case [str(), list(args), dict(kwargs)], [str(), list(new_args), dict(new_kwargs)]:
            return _truncate([*_diff("argument ", args, new_args), *_diff("", kwargs, new_kwargs)])
        case _:
            return ["the arguments are long, so only their digests were recorded"]


def _truncate(lines: Iterable[str]) -> list[str]:
    shown = list(lines)
    hidden = len(shown) - DIFFERENCES_MAX
    return shown if hidden <= 0 else [*shown[:DIFFERENCES_MAX], f"and {hidden} more"]


def _diff(location: str, old: object, new: object) -> Iterator[str]:
    """Yield ``location: old -> new`` for each nested value that differs."""
    match old, new:
        case dict(), dict():
            for key in [*old, *(key for key in new if key not in old)]:
                inner = f"{location}.{key}" if location.strip() else f"{location}{key}"
                yield from _diff_item(inner, old, new, key)
        case [*_], [*_]:
            old_items, new_items = list(old), list(new)
            for index in range(max(len(old_items), len(new_items))):
                # Number arguments from 1.
                inner = (
                    f"{location}{index + 1}" if location == "argument " else f"{location}[{index}]"
                )
                yield from _diff_item(
                    inner, dict(enumerate(old_items)), dict(enumerate(new_items)), index
                )
        case _:
            if _tag_with_types(old) != _tag_with_types(new):
                name = f"{location}: " if location else ""
                yield f"{name}{short(old, 50)} -> {short(new, 50)}"


def _diff_item(
    location: str, old: dict[Any, object], new: dict[Any, object], key: object
) -> Iterator[str]:
    """Like `_diff` for the item at ``key``, which one side may lack."""
    if key not in old:
        yield f"{location}: nothing -> {short(new[key], 50)}"
    elif key not in new:
        yield f"{location}: {short(old[key], 50)} -> nothing"
    else:
        yield from _diff(location, old[key], new[key])


# ------------------------------------------------------------------ the table
def _build_table(
    recorded: Sequence[Step], yielded: Sequence[Step], old: Step, now: Step | None
) -> tuple[tuple[Row, ...], int]:
    """Return all rows in recorded order, and the index of the divergent row."""
    by_name = {step.name: step for step in yielded}
    names = {step.name for step in recorded}
    # The steps that only the code has. They come last, unless one stands in the divergent row.
    extra = [step for step in yielded if step.name not in names and step.kind != CLOSED]
    rows: list[Row] = []
    divergent_row = 0
    for step in recorded:
        if step.kind == CLOSED and step is not old:
            continue  # It corresponds to no statement in the workflow.
        other = by_name.get(step.name)
        if step is old:
            divergent_row = len(rows)
            if now is not None and now.name != step.name:
                rows.append(Row(step, now, same=False))
                extra = [one for one in extra if one is not now]
                continue
        rows.append(Row(step, other, same=other is not None and _is_same_step(step, other)))
    rows += [Row(recorded=None, yielded=step, same=False) for step in extra]
    return tuple(rows), divergent_row


def render(divergence: Divergence) -> list[str]:
    """Return the lines to display: the explanation, the differing values, and the table around the divergence."""
    if not divergence.rows:
        return [divergence.words]
    first = max(0, divergence.at - CONTEXT_ROWS)
    shown = divergence.rows[first : divergence.at + CONTEXT_ROWS + 1]
    cells = [("#", "recorded", "  replayed now", "line")]
    cells += [_columns(row, divergence.ended) for row in shown]
    # The last column needs no padding.
    widths = [max(len(row[n]) for row in cells) for n in range(3)]
    lines = [divergence.words, *(f"  {one}" for one in divergence.differences), ""]
    if first:
        lines.append(f"  {_steps_text(first, 'earlier')}")
    for index, (number, old, new, location) in enumerate(cells):
        # Row 0 is the heading.
        here = "> " if index == divergence.at - first + 1 else "  "
        text = f"{here}{number.rjust(widths[0])}  {old.ljust(widths[1])}  {new.ljust(widths[2])}"
        lines.append(f"{text}  {location}".rstrip())
    hidden = len(divergence.rows) - first - len(shown)
    if hidden > 0:
        lines.append(f"  {_steps_text(hidden, 'more')}")
    return lines


def _columns(row: Row, ended: bool) -> tuple[str, str, str, str]:
    """Return the texts of a row: history position, recorded step, replayed step and source location."""
    old, new = row.recorded, row.yielded
    number, text = ("", "") if old is None else (str(old.position), _shorten(old.text))
    if new is None:
        return number, text, "! gone" if ended else "", ""
    replayed = "= same" if row.same else f"! {_shorten(new.text)}"
    return number, text, replayed, _location(new.line)


def _steps_text(count: int, adjective: str) -> str:
    return f"{count} {adjective} step" if count == 1 else f"{count} {adjective} steps"


def _shorten(text: str) -> str:
    return text if len(text) <= TEXT_COLUMNS else f"{text[: TEXT_COLUMNS - 3]}..."


def _location(line: str) -> str:
    """Shorten ``path/file:line`` to ``file:line``; empty if there is no line number."""
    path, _, number = line.rpartition(":")
    return f"{PurePath(path).name}:{number}" if number.isdecimal() else ""
