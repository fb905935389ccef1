"""What must hold for each run, wherever it ran, and the test world that goes the same way again."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import UsageError, WorkflowFailed
from raftoral.ids import RunId
from raftoral.machines import runs
from raftoral.registry.app import Registry
from raftoral.replay.context import current
from raftoral.replay.effects import Compute, Flow, Sleep, current_scopes, workflow
from raftoral.replay.failures import as_error
from raftoral.replay.history import (
    ActivityEnded,
    AttemptFailed,
    BranchesClosed,
    CancelRequested,
    CellSet,
    ChildAbandoned,
    ChildEnded,
    ChildRequested,
    Event,
    RunEnded,
    RunStarted,
    SignalReceived,
    TimerFired,
    UpdateAnswered,
    decode,
)
from raftoral.runtime.base.sealing import is_encrypted, readable
from raftoral.runtime.views import HistoryView
from raftoral.testing import Takes, World
from tests.runs.stories import CHILD, FLOWS, PARENT, Pace, Tree

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.kv import Reader
    from raftoral.security.keys import Codec
    from tests.runs.bank import Bank

STUCK, DIFFER, LEFT = "stuck", "differ", "left booked"


def troubles(
    readers: Sequence[Reader], root: str, bank: Bank, codec: Codec | None = None
) -> list[str]:
    """Return what is wrong with a run and its children, each line with the name of its law first.

    ``readers`` are the states of the groups that hold them.
    """
    found: list[str] = []
    kept: set[str] = set()
    for run_id, events in _histories(readers, root, codec):
        end = events[-1]
        if not isinstance(end, RunEnded):
            found.append(f"{STUCK}: {run_id} behind {end}")
            continue
        if end.status == "completed":
            kept.update(f"{run_id}/0/{path}" for path in end.value)
        found += [f"{law} ({run_id})" for law in _broken(events)]
    booked = {key for key in bank.booked if key.startswith(f"{root}/")}
    found += [f"{LEFT}: {key}" for key in sorted(booked - kept)]
    found += [f"taken back from who won: {key}" for key in sorted(kept - booked)]
    for key, by in bank.undone.items():
        if key.startswith(f"{root}/") and (len(by) > 1 or key not in bank.confirmed):
            found.append(f"taken back {len(by)} times, booked {key in bank.confirmed}: {key}")
    return found


def _histories(
    readers: Sequence[Reader], root: str, codec: Codec | None
) -> Iterator[tuple[str, list[Event]]]:
    ids = [root]
    for run_id in map(RunId, ids):  # It grows meanwhile.
        for reader in readers:
            if runs.find(reader, run_id) is not None:  # A child that is given up may never begin.
                stored = HistoryView(run_id, "", 0, "", 0, runs.history(reader, run_id), [], "")
                assert is_encrypted(stored.events) == (codec is not None)
                events = [*map(decode, readable(stored, codec).events)]
                ids += [event.id for event in events if isinstance(event, ChildRequested)]
                yield run_id, events


def _broken(events: list[Event]) -> Iterator[str]:
    """Yield the laws that the history of a run breaks by itself."""
    ended = Counter(event.path for event in events if isinstance(event, ActivityEnded))
    yield from (f"settled twice: {path}" for path, times in ended.items() if times > 1)
    cells = {event.path for event in events if isinstance(event, CellSet)}
    for event in events:
        taken = isinstance(event, SignalReceived | UpdateAnswered)
        if taken and event.path.removesuffix("#0") + "-taken" not in cells:
            yield f"answered and dropped: {event}"
    (came, rest), (came_again, rest_again) = normalized(events), normalized(_Again(events).run())
    if (came, rest) != (came_again, rest_again):
        there, here = {*came, *rest}, {*came_again, *rest_again}
        lines = [f"\n    only there: {line}" for line in sorted(there - here)]
        lines += [f"\n    only in the test world: {line}" for line in sorted(here - there)]
        yield f"{DIFFER}:" + ("".join(lines) or " in their order")


# ------------------------------------------------------------------ the same again
TICK: Final = timedelta(minutes=10)
"""How far events are from each other in the test world: longer than any pause between attempts."""

NEVER: Final = 1_000_000, None


class _Again(Pace):
    """A test world in which all ends as a history says, in its order."""

    def __init__(self, events: list[Event]) -> None:
        super().__init__()
        first = events[0]
        assert isinstance(first, RunStarted)
        known = [FLOWS[PARENT], _child] if first.name == PARENT else FLOWS.values()
        self.events = events
        self.first = first
        self.fired = {e.path: n for n, e in enumerate(events) if isinstance(e, TimerFired)}
        self.ends: defaultdict[str, deque[tuple[int, Any]]] = defaultdict(deque)
        for position, event in enumerate(events):
            match event:
                case ActivityEnded(path, _, ok, value) | ChildEnded(path, ok, value):
                    self.ends[path].append((position, value if ok else as_error(value)))
                case AttemptFailed(path) if path.startswith("undo/"):
                    # How often a compensation has failed is what older ones go by. Any other step
                    # has one attempt here: a later one may never have come, for a cancellation.
                    self.ends[path].append((position, WorkflowFailed("Timeout")))
                case _:
                    pass
        self.world = World(Registry(workflows=known, lint=False))
        self.world.choose = self.choose
        self.began = self.world.clock

    def until(self, position: int) -> timedelta:
        """Return how long it is to the time of that event."""
        passed = timedelta(milliseconds=self.world.clock - self.began)
        return max(position * TICK - passed, timedelta(0))

    def run(self) -> list[Event]:
        """Return the history that the world makes of it."""
        world = self.world
        with self.everywhere():
            world.start(self.first.name, self.first.input)
            for position, event in enumerate(self.events):
                match event:
                    case CancelRequested(reason):
                        send = partial(world.cancel, "run", reason)
                    case SignalReceived(path, mark, value):
                        send = partial(world.signal, "run", _name(path), value, signal_id=mark)
                    case UpdateAnswered(path, mark, value):
                        send = partial(world.update, "run", _name(path), value, update_id=mark)
                    case _:
                        continue
                world.at(self.until(position), partial(unless_ended, send))
            world.run()
            world.close()
        return world.events()

    # -------------------------------------------------------------- what workflows ask
    def span(self, key: str, _ms: int) -> timedelta:
        """Return how long the wait of that key took."""
        return self.until(self.fired.get(current_scopes.get().path(key), NEVER[0]))

    def tried(self, step: Compute[Any], _tries: int) -> Compute[Any]:
        """Return a step with one attempt, which ends as the last one did."""
        return step

    def plain(self, step: Compute[Any]) -> Compute[Any]:
        """Return a step that is not cut off either, as those with a compensation are not."""
        return step.compensate("bank.work", [], 0)

    def choose(self, name: str, _function: object) -> Callable[..., Takes]:
        """Return what an activity gave, and when."""

        def activity(*_args: Any) -> Takes:
            path = current().path
            if current().attempt > 1 and not path.startswith("undo/"):
                path = f"undo/{path}#outcome"  # Once more, to find out whether it worked.
            if not self.ends[path]:
                # It never came to an end, or only `plain` asks for it.
                return Takes("0s" if name == "bank.work" else self.until(NEVER[0]))
            position, outcome = self.ends[path].popleft()
            return Takes(self.until(position), outcome)

        return activity


@workflow(CHILD, version=1)
def _child(tree: Tree) -> Flow[Any]:
    again: Any = Pace.now
    path = current_scopes.get().run_id.removeprefix("run/0/")
    position, outcome = (again.ends[path] or [NEVER])[0]
    yield from Sleep(again.until(position))
    if isinstance(outcome, WorkflowFailed):
        raise outcome
    return outcome


def _name(path: str) -> str:
    return path.rsplit("/")[-1].removesuffix("#0")


def unless_ended(send: Callable[[], object]) -> None:
    """Send something to a run of a test world; one that has ended refuses it."""
    with suppress(UsageError):
        send()


def normalized(events: list[Event]) -> tuple[list[str], list[str]]:
    """Return what of a history does not depend on times: what came in this order, and the rest.

    The rest follows from what came, but a node may settle it a little later.
    """
    came, rest = [], []
    left = {event.path for event in events if isinstance(event, ChildAbandoned)}
    for event in events:
        match event:
            case ActivityEnded(_, call) if b"bank.work" in call:
                pass  # Whether it ended or was cut off, if both came at once, is heard by nobody.
            case ChildEnded(path) if path in left:
                pass
            case ActivityEnded(path, _, True, value):
                came.append(f"{path} gave {value}")
            case ActivityEnded(path):
                rest.append(f"{path} failed")
            case ChildEnded(path, False, value):
                came.append(f"{path} failed {value[:2]}")
            case RunEnded("failed" | "cancelled" as status, value):
                came.append(f"{status} {value[:2]}")  # Without the line of the activity.
            case SignalReceived() | UpdateAnswered() | ChildEnded() | RunEnded():
                came.append(str(event))
            case BranchesClosed(path, order):
                rest.append(f"{path} closed {sorted(order)}")
            case CellSet():
                rest.append(str(event))
            case _:
                pass
    return came, sorted(rest)
