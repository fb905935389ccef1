"""Find what code has left undone: effects that it never yielded, and changes that no checkpoint recorded.

Both of these lines run without an error, and neither does what it seems to::

    Compute("mail", send_mail, order)       # Without `yield from`, no mail is sent.
    items.value.append(item)                # Without `items.set(...)`, queries still see the old list.

An *effect* is an object such as that `Compute`, which does something only when the workflow yields it. A *checkpoint*
(a `Cell`) is a variable such as `items`, whose value is recorded in the history.

In tests, each replay has a `Leftovers`. It notes every effect that the application creates, and crosses it off when it
is yielded or given to another effect. An effect that is freed before that, or that remains at the run's end, is
reported. It also keeps a fingerprint of each checkpoint's recorded value, and compares that later.

A similar mistake outside workflows is to call a workflow like a plain function; see `warn_unless_started`.
"""

from __future__ import annotations

import sys
import weakref
from collections import deque
from enum import Enum
from functools import cached_property
from inspect import CO_GENERATOR
from types import MemberDescriptorType
from typing import TYPE_CHECKING, Any, Final

from raftoral.advice import slips
from raftoral.replay.current import current_workflow
from raftoral.replay.slips.reporting import location_of, module_of, running_workflow

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from types import FrameType

    from raftoral.replay.effects import Cell

_BUILDERS: Final = ("raftoral.replay.effects", "raftoral.agents", "typing", "copy", "dataclasses")
"""The prefixes of the modules that create effects on behalf of their callers."""

_PUBLIC_NAMES: Final = {
    "SetCell": "change of a checkpoint",
    "AwaitCallback": "wait for a callback",
    "Respond": "response",
    "Ask": "step on another run",
    "Group": "group",
}
"""How a message calls the effects whose class names the user never writes."""


class Leftovers:
    """Tracks the effects and checkpoints of one replay. Only tests pay for that."""

    def __init__(self) -> None:
        self._unused: dict[int, tuple[weakref.ref[Any], str, slips.Location]] = {}
        """The effects that are alive and unused, by id: (weak reference, name of the class, where it was created)."""
        # The class's name and the location of each effect that was freed unused, and is not reported yet.
        self._dropped: list[tuple[str, slips.Location]] = []
        # By path: a checkpoint's handle, the fingerprint of its recorded value, and where it was created.
        self._cells: dict[str, tuple[Cell[Any], int | None, slips.Location]] = {}

    def on_created(self, effect: object, frame: FrameType | None) -> None:
        """Track an effect that ``frame`` creates.

        An option such as ``step.retry(3)`` returns a copy of ``step``, and only the copy has to be yielded. When that
        copy is created, the original is a local variable of ``retry``. So every effect among the local variables of the
        library's frames, from ``frame`` out to the application's line, is crossed off.
        """
        inputs: list[object] = []
        at = None
        # Walk outwards to the application's line. `location_of` is None for a frame of Raftoral or the standard
        # library.
        while frame is not None and (at := location_of(frame)) is None:
            if frame.f_code.co_name == "__init__":
                # The constructor of another effect is creating it, and only that outer effect has to be yielded.
                return
            # In two cases Raftoral has created the effect for itself, so it is not tracked. A generator of the library
            # is workflow code, which yields its own effects. And only the `_BUILDERS` return effects to their callers.
            is_generator = frame.f_code.co_flags & CO_GENERATOR
            if is_generator or not module_of(frame).startswith(_BUILDERS):
                break
            inputs += frame.f_locals.values()
            frame = frame.f_back
        self.on_used(inputs)
        # `at` is still None if the loop has not reached the application's code.
        if at is not None:
            key = id(effect)
            self._unused[key] = (
                weakref.ref(effect, lambda _: self._drop(key)),
                type(effect).__name__,
                at,
            )

    def _drop(self, key: int) -> None:
        """Note that an effect was never used, when it is freed or when the run ends."""
        if (entry := self._unused.pop(key, None)) is not None:
            _reference, name, at = entry
            self._dropped.append((name, at))

    def on_used(self, effects: Iterable[object]) -> None:
        """Note that effects were yielded, or given to another effect."""
        for effect in effects:
            self._unused.pop(id(effect), None)

    def on_error(self) -> None:
        """Excuse the effects that the code still holds, since a failure or a cancellation may skip them."""
        self._unused.clear()

    def on_recorded(self, cell: Cell[Any], where: tuple[str, int]) -> None:
        """Note the value that the checkpoint ``cell`` has recorded. ``where`` counts only the first time."""
        known = self._cells.get(cell.path)
        if known is None:
            at = slips.Location(*where)
        else:
            _cell, _recorded, at = known
        self._cells[cell.path] = cell, _fingerprint(cell.value), at

    def take(self, *, has_ended: bool) -> Iterator[tuple[str, slips.Location]]:
        """Yield the message and the location of each new leftover. With ``has_ended``, any unused effect is one."""
        for key in [*self._unused] if has_ended else ():
            self._drop(key)
        dropped, self._dropped = self._dropped, []
        for name, at in dropped:
            noun = _PUBLIC_NAMES.get(name, f"`{name}`")
            yield (
                f"this {noun} was never yielded, so it did nothing; write `yield from` before it, or before the "
                "helper that returns it. An option such as `.retry` returns a new effect: `step = step.retry(...)`",
                at,
            )
        for cell, recorded, at in [*self._cells.values()]:
            if _fingerprint(cell.value) != recorded:
                # Report each change only once.
                self.on_recorded(cell, at)
                yield (
                    "this checkpoint's `.value` was changed in place, so queries and filters see the old one; "
                    "record the change with `yield from checkpoint.set(...)`",
                    at,
                )


def _fingerprint(value: object) -> int | None:
    """Return a number that changes with a value. It calls no `repr` or validator of the application."""
    try:
        return hash(_state_of(value))
    except Exception:  # The code has since put a cycle or a foreign object into it.
        return None


def _state_of(value: Any) -> object:
    """Return a hashable copy of a value's public state."""
    kind = type(value)
    if isinstance(value, dict):
        return tuple(map(_state_of, dict.items(value)))
    if isinstance(value, list | tuple | deque):
        return tuple(map(_state_of, value))
    if isinstance(value, set | frozenset):
        return frozenset(map(_state_of, value))
    if isinstance(value, Enum):
        # A member of an enum is a singleton, so its identity stands for its value.
        return id(value)
    if isinstance(value, str | int | float | bytes):
        # In Python, -1 and -2 have the same hash. The second item makes a change from one to the other visible.
        return value, value == -1
    # A value of the standard library, such as a date or a decimal, is compared by its `repr`.
    if kind.__module__.partition(".")[0] in sys.stdlib_module_names:
        return repr(value)
    # An object of the application. Add its slots, and leave out cached properties, which appear when they are read.
    fields = {**getattr(value, "__dict__", {})}
    for base in kind.__mro__:
        for name, member in vars(base).items():
            if type(member) is MemberDescriptorType:
                fields[name] = getattr(value, name, None)
            elif isinstance(member, cached_property):
                fields.pop(name, None)
    return _state_of({name: each for name, each in fields.items() if not name.startswith("_")})


def note_used(effect: object) -> None:
    """Cross off an effect that yields other effects in its place, such as a saga, and so is never yielded itself."""
    if (current := current_workflow.get()) is None:
        return
    _workflow, leftovers = current
    if leftovers is not None:  # Only tests have one.
        leftovers.on_used([effect])


def warn_unless_started(generator: Any, workflow: str) -> None:
    """Warn if the application calls a workflow like a plain function, and drops the resulting generator unstarted.

    Python warns in the same way about a coroutine that is never awaited. Calls in workflow code are not checked.
    """
    # Frame 1 is the library's code that calls this function, and `caller` is whoever has called the workflow.
    caller = sys._getframe(1).f_back  # noqa: SLF001
    if caller is None or current_workflow.get() is not None or (at := location_of(caller)) is None:
        return
    frame = generator.gi_frame
    start = frame.f_lasti
    # The call may come from an activity or an update's handler, and so from inside a run.
    fix = (
        "`CallWorkflow` in workflow code"
        if running_workflow()
        else "`node.start(workflow, ...)` or `node.run`"
    )

    # This runs when the generator is freed. `f_lasti`, its last instruction, has changed if it was ever started.
    def check() -> None:
        if frame.f_lasti == start:
            slips.warn(f"calling a workflow starts no run; use {fix}", at, workflow=workflow)

    weakref.finalize(generator, check)
