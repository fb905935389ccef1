"""Say how the steps of code differ from recorded ones: which was inserted, removed, moved, renamed or changed.

A history has ``charge`` where the code now yields ``reserve``. That alone does not tell the author what to repair, but
the steps that follow do. If the history has ``reserve`` later, ``charge`` has moved or is gone. If not, ``reserve`` is
new, or is ``charge`` under another name. `diagnose` decides this, and lists the values that differ.

Throughout, ``old`` and ``was`` are recorded steps, and ``new`` and ``now`` are the steps that the code yields today. A
`Step` has a ``kind``, such as ``compute`` for an activity, its ``arguments``, and a ``name``: its *path* in the run
with a count, since one path can occur several times. The run's end is a step too, with the path `END`, and so is the
end of a group of branches (`CLOSED`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import unpack
from raftoral.replay import topic_ids
from raftoral.replay.checking.steps import (
    CLOSED,
    END,
    WAIT,
    Step,
)
from raftoral.replay.display.text import short
from raftoral.replay.effects.asks import CALL_PREFIX

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftoral.replay.checking.steps import ChildCall


DIFFERENCES_MAX: Final = 8
NAMES_MAX: Final = 3
"""How many differing values a message lists, and how many missing steps."""
_SIMILARITY_MIN: Final = 0.7
"""Two paths that are more alike than this suggest a rename. Equal paths have 1, and those with nothing in common 0."""
_ARGUMENT: Final = "argument "
"""The location of a call's positional arguments. They are shown as ``argument 1``, and not as ``[0]``."""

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


def is_same_step(old: Step, new: Step) -> bool:
    """Return whether the code repeats a recorded step: with the same name, kind and arguments."""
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


def diagnose(
    old: Sequence[Step], new: Sequence[Step], yielded_names: set[tuple[str, int]], ended: bool
) -> tuple[str, str, list[str]]:
    """Return the cause, explanation and differing values, given one branch's steps from the divergence on.

    ``yielded_names`` has the names of all steps that the code yields, in any branch.
    """
    was = old[0]
    if not new:
        return "removed", f"the code no longer has {label(was)} here", []
    now = new[0]
    if was.name == now.name:
        return _diagnose_change(was, now)
    if now.path == END:
        return "returned", f"the code ends here ({now.text}), before {label(was)}", []
    if was.path == END:
        action = f"{_VERBS.get(now.kind, 'run')} {label(now)}"
        return "goes on", f"the recorded run ended here; this code would {action} next", []
    return _diagnose_other_step(old, new, yielded_names, ended=ended)


def _diagnose_other_step(
    old: Sequence[Step], new: Sequence[Step], yielded_names: set[tuple[str, int]], *, ended: bool
) -> tuple[str, str, list[str]]:
    """Explain why the code yields another step than the history has.

    Suppose that the history has the steps ``a b``:

        the code yields   diagnosis
        b a               a has moved
        b                 a was removed
        c b               a was renamed, if c resembles it
        c a b             c was inserted

    ``ended`` says that the code has run to its end, so that it yields no further steps.
    """
    was, now = old[0], new[0]
    recorded = {step.name: step for step in old[1:]}.get(now.name)
    # The history has the code's step later, so the recorded one has moved or is gone.
    if recorded is not None and _has_same_arguments(recorded, now):
        if was.name in {step.name for step in new[1:]}:
            return "moved", f"{label(was)} came before {label(now)}, and comes after it now", []
        before = [step for step in old if step.position < recorded.position]
        # `CLOSED` is the end of a group of branches, which is no statement in the code.
        skipped = [
            step for step in before if step.name not in yielded_names and step.kind != CLOSED
        ]
        gone = _describe_gone(skipped, was, ended=ended)
        return "removed", f"{gone}: the code skips to {label(now)}", []
    # Unknown arguments (None) would equal any, and make every new step of this kind look like a rename.
    may_be_renamed = (
        was.name not in yielded_names and was.kind == now.kind and was.arguments is not None
    )
    if may_be_renamed and (diagnosis := _diagnose_rename(was, now)):
        return diagnosis
    return "inserted", f"{label(now)} is new here, before {label(was)}", []


def _describe_gone(skipped: Sequence[Step], first: Step, *, ended: bool) -> str:
    """Say that the ``skipped`` steps are gone, or the step ``first`` if that list is empty.

    If the code has not ``ended``, it may still reach them, and the text says so.
    """
    names = ", ".join(label(step) for step in skipped[:NAMES_MAX]) or label(first)
    if len(skipped) > NAMES_MAX:
        names += f" and {len(skipped) - NAMES_MAX} more"
    be, come = ("is", "comes") if len(skipped) < 2 else ("are", "come")
    return f"{names} {be} gone" if ended else f"{names} {be} gone, or {come} later"


def _diagnose_rename(was: Step, now: Step) -> tuple[str, str, list[str]] | None:
    """Return the diagnosis for two steps of one kind, if they have the same arguments or similar paths."""
    if _has_same_arguments(was, now):
        return "renamed", f"{label(was)} is called {label(now)} now", []
    from difflib import SequenceMatcher

    if SequenceMatcher(None, was.path, now.path).ratio() > _SIMILARITY_MIN:
        message = f"{label(now)} is new here; did you rename {label(was)}, and change it?"
        return "renamed", message, _differences(was, now)
    return None


def _diagnose_change(was: Step, now: Step) -> tuple[str, str, list[str]]:
    """Explain how two steps with the same name differ: in their kind, or in their arguments."""
    if not _is_same_kind(was, now):
        return "kind", f"{label(was)} was {_noun(was)} and is {_noun(now)} now", []
    differences = _differences(was, now)
    if was.path == END:
        return "returned", _end_change(was, now), differences
    if was.kind == "child":
        changes = "; it ".join(_child_changes(was.arguments, now.arguments))
        return "arguments", f"{label(was)} {changes}", differences
    # An activity, or a step on another run.
    if was.kind in ("compute", "ask"):
        # A recorded call is a list that starts with the name of its activity, even if a digest replaces the rest.
        before, after = unpack(was.arguments), unpack(now.arguments)
        if isinstance(before, list) and isinstance(after, list) and before[0] != after[0]:
            message = f"{label(was)} called {before[0]!s}, and calls {after[0]!s} now"
            return "arguments", message, differences
        return "arguments", f"{label(was)} is called with different arguments", differences
    others = {"branches": "has a different number of branches"}
    message = others.get(was.kind, "has a different value")
    return "arguments", f"{label(was)} {message}", differences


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
    # The close policy says what happens to the child if its parent stops waiting for it.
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


def label(step: Step) -> str:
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
            return _truncate([*_diff(_ARGUMENT, args, new_args), *_diff("", kwargs, new_kwargs)])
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
            old_items, new_items = dict(enumerate(old)), dict(enumerate(new))
            for index in range(max(len(old_items), len(new_items))):
                inner = (
                    f"{location}{index + 1}" if location == _ARGUMENT else f"{location}[{index}]"
                )
                yield from _diff_item(inner, old_items, new_items, index)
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
