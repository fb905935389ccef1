"""Describe what a run waits for in the terms of its source: ``signal decided (line 37), at most 2d``.

The engine's view is harder to read. A wait with a time limit can be a race, and so two pending steps:

    race#0/ARM/...           the signal `decided`
    race#0/after/sleep#0     a sleep of two days

A step's path shows the branches (*arms*) around it: the second is a sleep in the arm ``after`` of the first unnamed
race. Such a timer is reported as the timeout of the other arms, not as a step. Several arms are joined by "or".

`awaited_of` reduces each pending step of a replay to what is displayed, and `waits_in_source` groups and words them. A
`Notation` formats values in the workflow's language.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from raftoral.replay import waits as w
from raftoral.replay.display.describe import describe_ask, describe_call, last_key
from raftoral.replay.display.text import text_of
from raftoral.replay.effects import Sleep, as_span
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.keys import DECISION
from raftoral.values import instant_of, millis_of, span_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftoral.replay.display.notation import Notation


class Awaited(NamedTuple):
    """A pending step, reduced to what is displayed.

    ``kind`` is a word such as ``compute`` or ``signal``, and ``line`` is the source line. The step's timer, if any,
    lasts ``span_ms`` and ends at ``due``. A number is 0 if it is unknown.
    """

    path: str
    kind: str
    name: str
    line: int = 0
    span_ms: int = 0
    due: int = 0


class Waiting(NamedTuple):
    """The description of one wait in the source, and the paths of the steps that implement it."""

    text: str
    paths: list[str]


def awaited_of(wait: w.Wait, line: int, notation: Notation) -> Awaited:
    """Return the pending step for a wait of a replay. A call of an activity includes its arguments."""
    path = wait.path
    match wait:
        case w.ComputeWait():
            attempt = f", attempt {wait.attempt}" if wait.attempt > 1 else ""
            return Awaited(path, "compute", describe_call(wait.call, notation) + attempt, line)
        case w.SignalWait(effect=signal):
            span = 0 if signal.within is None else millis_of(signal.within)
            return Awaited(path, "signal", signal.name, line, span)
        case w.TimerWait(effect=timer):
            span = millis_of(as_span(timer.span)) if isinstance(timer, Sleep) else 0
            return Awaited(path, "sleep", last_key(path), line, span, wait.due or 0)
        case w.UpdateWait():
            return Awaited(path, "update", wait.effect.name, line)
        # A step on another run. Its description, such as "send signal add to run cart-7", starts with a verb.
        case w.AskWait(effect=ask):
            kind, _, name = describe_ask(ask.verb, ask.name, ask.target).partition(" ")
            return Awaited(path, kind, name, line)
        case w.ChildWait():
            return Awaited(path, "call", wait.effect.name, line)
        # The branch waits for an operator to say whether an earlier step has done its work.
        case w.VerdictWait():
            return Awaited(path, "verdict", f"on {wait.step}", line)
        # The step records a value that a replay could not compute again, such as the time or a random number.
        case w.ValueWait():
            return Awaited(path, w.value_kind(wait.effect), last_key(path), line)
        # A callback, which an external system completes. An approval is a callback whose path ends with `DECISION`.
        case _:
            return Awaited(
                path, "approval" if path.endswith(DECISION) else "callback", last_key(path), line
            )


def timeouts(steps: Sequence[Awaited], notation: Notation) -> dict[str, Awaited]:
    """Return the timers that act as timeouts for other pending steps, keyed by race path."""
    found: dict[str, Awaited] = {}
    for timer in steps:
        if timer.kind == "sleep" and notation.is_timeout(timer.path):
            race = _enclosing_group(timer.path)
            # A timer that is the only pending step of its race limits nothing, and is shown as a sleep.
            if any(each is not timer and each.path.startswith(f"{race}/") for each in steps):
                found[race] = timer
    return found


def waits_in_source(steps: Sequence[Awaited], notation: Notation) -> list[Waiting]:
    """Describe pending steps. The arms of a race form one entry, in which a timeout is a limit and not a step."""
    limits = timeouts(steps, notation)
    groups: dict[str, list[Awaited]] = {}
    for step in steps:
        # Find the outermost race with a timeout around the step, since its limit applies to everything inside it. Its
        # path is a prefix of the inner ones, and so the smallest.
        race = min((each for each in limits if step.path.startswith(f"{each}/")), default="")
        # Without a timeout, the arms of a race form one entry too. Only the path of an unnamed race, such as `race#0`,
        # shows that it is one.
        if not race:
            group = _enclosing_group(step.path)
            _, _, group_name = group.rpartition("/")
            if group_name.startswith("race#"):
                race = group
        # A step outside such races is an entry of its own.
        groups.setdefault(race or step.path, []).append(step)
    return [
        Waiting(_race_text(race, members, limits.get(race), notation), [s.path for s in members])
        for race, members in groups.items()
    ]


def waiting_text(steps: Sequence[Awaited], notation: Notation, limit: int = 3) -> str:
    """Describe pending steps in one line, which names at most ``limit`` different waits."""
    texts = _count_duplicates(each.text for each in waits_in_source(steps, notation))
    shown = [*texts[:limit], "and more"] if len(texts) > limit else texts
    return "; ".join(shown)


def limit_text(step: Awaited) -> str:
    """Describe the time limit that a step's timer sets, as a suffix; empty if it is unknown."""
    if step.span_ms:
        return f", at most {text_of(span_of(step.span_ms))}"
    return f", until {text_of(instant_of(step.due))} at the latest" if step.due else ""


def _race_text(race: str, steps: list[Awaited], timer: Awaited | None, notation: Notation) -> str:
    """Describe the arms of the race at path ``race``, joined by "or", followed by its timeout ``timer``."""
    arms: dict[str, list[Awaited]] = {}
    for step in steps:
        if step is not timer:
            arm_name, _, _ = step.path.removeprefix(f"{race}/").partition("/")
            arms.setdefault(arm_name, []).append(step)
    if len(arms) == 1 and timer is None:
        # There is no alternative to word: this is a lone step, or the one arm that still waits. List its steps
        # directly, since `waiting_text` would group them into this same race again, and recurse forever.
        return "; ".join(_count_duplicates(map(_step_text, steps)))
    # An arm with several pending steps is described like a run of its own, in parentheses.
    texts = [
        _step_text(arm[0]) if len(arm) == 1 else f"({waiting_text(arm, notation)})"
        for arm in arms.values()
    ]
    # If all arms share a source line, print its number once: "signal yes or signal no (line 7)".
    line = f" (line {steps[0].line})"
    if all(text.endswith(line) for text in texts):
        texts = [*(text.removesuffix(line) for text in texts[:-1]), texts[-1]]
    return " or ".join(texts) + ("" if timer is None else limit_text(timer))


def _step_text(step: Awaited) -> str:
    """Describe one step, as in ``sleep 2d (line 12)``."""
    line = f" (line {step.line})" if step.line else ""
    if step.kind == "sleep":
        until = f" until {text_of(instant_of(step.due))}" if step.due else ""
        length = f" {text_of(span_of(step.span_ms))}" if step.span_ms else until
        return f"sleep{length}{line}"
    # A compensation undoes an earlier step. Its path is that step's, with this prefix.
    if step.path.startswith(UNDO):
        return f"compensation {step.name}{line}"
    # A step's *key* is the last part of its path. A generated one, such as `compute#0`, is not shown. One that the code
    # has chosen is shown if it differs from the name of the activity or workflow: `compute pay = charge(100)`.
    _, _, key = step.path.rpartition("/")
    callee, _, _ = step.name.partition("(")
    is_named = step.kind in ("compute", "call") and "#" not in key
    if is_named and key != callee:
        return f"{step.kind} {key} = {step.name}{line}"
    limit = limit_text(step) if step.kind == "signal" else ""
    return f"{step.kind} {step.name}{line}{limit}"


def _count_duplicates(texts: Iterable[str]) -> list[str]:
    """Merge equal texts, appending "in N branches" to each repeated one."""
    return [text + (f" in {n} branches" if n > 1 else "") for text, n in Counter(texts).items()]


def _enclosing_group(path: str) -> str:
    """Return the path of the race or group around a step: ``race#0`` for ``race#0/arm/step``; empty if none."""
    return path.rsplit("/", 2)[0] if path.count("/") > 1 else ""
