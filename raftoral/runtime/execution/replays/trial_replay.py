"""Replays a run's events on other code, to find out whether the run can move to it."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from raftoral.errors import InvalidInput, NonDeterminismError
from raftoral.replay.code_changes import OldCode
from raftoral.replay.history import RunStarted, decode
from raftoral.replay.interpreter import Replay
from raftoral.runtime.execution.replays import replay_errors

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.ids import RunId
    from raftoral.registry.definition import Definition
    from raftoral.registry.loader import Loader
    from raftoral.replay.code_changes import CodeChange
    from raftoral.runtime.execution.replays.watchdog import Watchdog


@contextmanager
def trial_replay(
    run_id: RunId,
    definition: Definition,
    events: Sequence[bytes],
    loader: Loader,
    watchdog: Watchdog,
    *,
    adapt: Callable[[Replay, bytes], bytes] | None = None,
    collects_compensable: bool = False,
) -> Iterator[Replay | str]:
    """Yield the replay of plaintext ``events`` on ``definition``, or the reason why they do not replay on it.

    ``adapt`` may replace each event, given the replay of those before it. ``collects_compensable`` fills
    `Replay.compensable`.
    """
    begin = loader.start(definition)
    replay = Replay(run_id, begin, known=events)
    if collects_compensable:
        replay.compensable = {}
    outcome: Replay | str = replay
    try:
        started = decode(events[0])
        assert isinstance(started, RunStarted), "it is the first event of each history"
        loader.check_started(definition, started)
        with watchdog:
            if adapt is None:
                replay.feed_all(events)
            else:
                events = [*events]
                for position, data in enumerate(events):
                    events[position] = adapt(replay, data)
                    replay.feed(events[position])
    except NonDeterminismError as error:
        outcome = replay_errors.summarize_divergence(error, begin, events, watchdog)
    except InvalidInput as error:
        outcome = str(error)
    except BaseException as error:
        outcome = replay_errors.report_exception(run_id, error)
    try:
        yield outcome
    finally:
        with suppress(BaseException), watchdog:
            replay.close()


@contextmanager
def old_code(
    run_id: RunId,
    definition: Definition | None,
    events: Sequence[bytes],
    loader: Loader,
    watchdog: Watchdog,
) -> Iterator[OldCode | None]:
    """Yield the replay of ``events`` on the code that a run leaves; None if that is missing or does not replay."""
    if definition is None or (definition.kind == "python" and loader.missing(definition)):
        yield None
        return
    aborts = watchdog.aborts
    with trial_replay(run_id, definition, events, loader, watchdog) as replay:
        watchdog.aborts = aborts  # A run must be able to leave code that never ends.
        yield None if isinstance(replay, str) else OldCode(replay, loader.start(definition))


def why_not(
    change: CodeChange, watchdog: Watchdog, *, other_undo: bool, may_park: bool = False
) -> str:
    """Return the reason of `CodeChange.problem`, or an empty string."""
    try:
        with watchdog:
            problem = change.problem(other_undo=other_undo, may_park=may_park)
    except BaseException as error:
        return replay_errors.report_exception(change.new.run_id, error)
    return "" if problem is None else problem.reason
