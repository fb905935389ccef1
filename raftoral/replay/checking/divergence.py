"""Find where code diverges from a history, and show the steps of both side by side.

A release inserts the step ``reserve`` before ``charge``. A replay stops at the first event that does not fit, and can
only say that the history has ``charge`` where the code yields ``reserve``. That would be the same if ``charge`` had
been removed, moved or renamed. So the code is run further, and the report says: "`reserve` is new here, before
`charge`".

`explain` builds two lists of steps, from the history and from the code, and the pure function `compare` finds their
first difference. `raftoral.replay.checking.diagnosis` words its cause, and `render` shows it in a table. Steps are
compared branch by branch, since only the log decides how branches interleave.

Throughout, ``old`` is a recorded step, and ``new`` and ``now`` are steps that the code yields today. A `Step` has a
``text`` for display, and a ``name``: its *path* in the run with a count, since one path can occur several times. The
end of a group of branches is a step too, of the kind `CLOSED`.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import PurePath
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.errors import NonDeterminismError
from raftoral.replay.calls.packing import UnreadableValue
from raftoral.replay.checking.diagnosis import diagnose, is_same_step, label
from raftoral.replay.checking.steps import (
    CLOSED,
    Step,
    branches_of,
    recorded_steps,
    steps_by_branch,
    yielded_steps,
)
from raftoral.replay.history import decode
from raftoral.replay.interpreter import advance
from raftoral.replay.recorded_calls import ChangedCall

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from raftoral.ids import RunId
    from raftoral.replay.scheduler import Begin


CONTEXT_ROWS: Final = 3
"""How many rows of the table are shown before the divergence, and after it."""
TEXT_COLUMNS: Final = 36
"""The width of a step in the table."""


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
    mismatch = _earliest_mismatch(recorded_by_branch, yielded_by_branch, branches, ended=ended)
    if mismatch is None:
        return None
    old, branch, index = mismatch
    # The code's step in that place; None if the branch has no further step.
    now = next(iter(yielded_by_branch[branch][index:]), None)
    yielded_names = {step.name for step in yielded}
    cause, message, differences = diagnose(
        recorded_by_branch[branch][index:], yielded_by_branch[branch][index:], yielded_names, ended
    )
    error = None
    # The step may only seem to be removed, because an exception has kept the code from reaching it.
    if bugs and cause == "removed":
        # Report the bug of this branch, or else the first of any other.
        bug, error = bugs.get(branch) or next(iter(bugs.values()))
        if now is not None:  # Such as a step in a `finally`, which the exception leads to.
            message += f", and raises {bug}"
        else:
            cause, message = "raised", f"before {label(old)}, the code raises {bug}"
    rows, at = _build_table(recorded, yielded, old, now)
    line = "" if now is None else now.line
    return Divergence(
        cause, message, tuple(differences), rows, at, line, ended, error, old.position
    )


class _Mismatch(NamedTuple):
    """The first recorded ``step`` of a ``branch`` that the code does not repeat."""

    step: Step
    branch: str
    index_in_branch: int


def _earliest_mismatch(
    recorded: Mapping[str, Sequence[Step]],
    yielded: Mapping[str, Sequence[Step]],
    branches: Iterable[str],
    *,
    ended: bool,
) -> _Mismatch | None:
    """Return the mismatch to report, given the steps of both sides by branch; None if no branch has one."""
    mismatches = [
        _Mismatch(recorded[branch][index], branch, index)
        for branch in branches
        if (index := _first_difference(recorded[branch], yielded[branch])) is not None
    ]
    # If the code has stopped early, a branch may lack a step only because it never got that far. That explains nothing,
    # so prefer the branches that have another step in its place.
    reached = [
        each for each in mismatches if each.index_in_branch < len(yielded[each.branch]) or ended
    ]
    return min(reached or mismatches, key=lambda each: each.step.position, default=None)


def _first_difference(recorded: Sequence[Step], yielded: Sequence[Step]) -> int | None:
    """Return the index of the first recorded step that the code does not repeat, or None."""
    for index, step in enumerate(recorded):
        if index >= len(yielded) or not is_same_step(step, yielded[index]):
            return index
    return None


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
        rows.append(Row(step, other, same=other is not None and is_same_step(step, other)))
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
