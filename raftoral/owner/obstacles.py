"""What keeps a run from continuing on this node, and the table that says what the node does about each kind.

During a deploy, node 1 may lack a workflow that node 2 has. It should *hand the run over*, since another node can
continue it. If the workflow's code has a bug, every node would fail alike, so the run is *parked*: it stops, and shows
the reason, until the code is fixed or an operator acts. Between those lie cases in which work in flight must first be
*settled*, that is committed to the history.

Many modules find such *obstacles*. They only report a `Kind` and a text. `TABLE` gives each kind its `Handling`, and
`raftoral.owner.core` carries that out. A run can have several obstacles at once, at most one for each handling, and the
first in the order of `Handling` decides.

A run's *owner* is the node that executes it. A *replay* runs the workflow's code against its history, and the *driver*
is the part of the node that loads runs and performs the owner's actions. A *branch* is one of a run's concurrent
generators, and an *attempt* is one execution of a step's activity.
"""

from __future__ import annotations

from enum import IntEnum, auto
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.machines.records import park_kinds
from raftoral.machines.records.park_kinds import Kind

if TYPE_CHECKING:
    from raftoral.machines.records.runs import Run
    from raftoral.replay.interpreter import Replay

WITHHELD: Final = "the reason is not stored, since the run is encrypted"
"""Stored in the log of an encrypted run instead of a reason that may quote values."""


class Handling(IntEnum):
    """What the owner does about an obstacle, in order of precedence."""

    RELOAD = auto()
    """An update's handler has spoilt the run's state in memory. Refuse that update, and load the run again.

    If the run is not loaded again, it is handed over.
    """
    HAND_OVER = auto()
    """Hand the run over at once."""
    HAND_OVER_VERSION = auto()
    """Hand the run over at once, and take no new run of its version."""
    HAND_OVER_SETTLED = auto()
    """Start nothing, and hand the run over once its attempts are settled."""
    WITHHOLD = auto()
    """Start nothing, and keep the events that the code yields out of the history.

    An obstacle without a text means that a check is still running, so the run only waits. With a text, it is parked.
    """
    PARK_UNREPLAYED = auto()
    """Park the run without a replay. The driver loads it again for the next try."""
    PARK_CODE = auto()
    """Park the run for as long as its replay shows a bug."""
    PARK_CACHED = auto()
    """Park the run and keep it in memory, since a new replay would not show the obstacle."""
    PARK_STEP = auto()
    """Park the run before a step that needs an operator."""
    HAND_OVER_IDLE = auto()
    """Continue the other steps, and hand the run over once it is idle."""


class Rule(NamedTuple):
    """A row of `TABLE`.

    Most kinds have one of the ``handlings``. If there are several, all apply, and the first gives the precedence.

    With ``is_secret``, the obstacle's text may quote values, so an encrypted run must not store it. With
    ``ends_with_epoch``, the obstacle is dropped when the run gets a new *epoch*, as at each change of its owner.
    """

    handlings: tuple[Handling, ...]
    is_secret: bool = False
    ends_with_epoch: bool = False


# `raftoral.machines.records.park_kinds` says what each kind means.
TABLE: Final = {
    Kind.CORRUPTED_REPLAY: Rule((Handling.RELOAD,), is_secret=True),
    Kind.FAILED_REPLAY: Rule((Handling.HAND_OVER,), is_secret=True),
    Kind.UNREADABLE_MESSAGE: Rule((Handling.HAND_OVER,), ends_with_epoch=True),
    Kind.UNREGISTERED_WORKFLOW: Rule((Handling.HAND_OVER,)),
    Kind.DIFFERENT_CODE: Rule((Handling.HAND_OVER,)),
    Kind.INCOMPLETE_CODE: Rule((Handling.HAND_OVER_VERSION,)),
    Kind.MISSING_FIELD: Rule((Handling.HAND_OVER_SETTLED,)),
    Kind.LOST_FIELD: Rule((Handling.WITHHOLD,), ends_with_epoch=True),
    Kind.UNREAD_OUTBOX: Rule((Handling.WITHHOLD,), ends_with_epoch=True),
    Kind.RESTORED: Rule((Handling.WITHHOLD,), ends_with_epoch=True),
    Kind.RESTORED_TIMER: Rule((Handling.WITHHOLD,), ends_with_epoch=True),
    Kind.RESTORED_SIGNAL: Rule((Handling.WITHHOLD,), ends_with_epoch=True),
    Kind.CLOSED: Rule((Handling.WITHHOLD,), ends_with_epoch=True),
    Kind.SLOW_CODE: Rule((Handling.PARK_UNREPLAYED,), is_secret=True),
    Kind.CRASHING_CODE: Rule((Handling.PARK_UNREPLAYED, Handling.PARK_CACHED)),
    Kind.BUG: Rule((Handling.PARK_CODE,), is_secret=True),
    Kind.BUG_AFTER_CLEANUP: Rule((Handling.PARK_CODE,), is_secret=True),
    Kind.STALLED: Rule((Handling.PARK_CACHED,), ends_with_epoch=True),
    Kind.TARGET_VERSION: Rule((Handling.PARK_CACHED,), ends_with_epoch=True),
    Kind.INTERRUPTED_STEP: Rule((Handling.PARK_STEP,), is_secret=True),
    Kind.RESTORED_STEP: Rule((Handling.PARK_STEP,)),
    Kind.RESTORED_REPEAT: Rule((Handling.PARK_STEP,)),
    Kind.MISSING_ACTIVITY: Rule((Handling.HAND_OVER_IDLE,)),
    Kind.MISSING_COMPENSATION: Rule((Handling.HAND_OVER_IDLE,)),
}


class Obstacle(NamedTuple):
    """Why a run cannot continue: a kind for code, and a text for people."""

    kind: Kind
    text: str

    @property
    def precedence(self) -> Handling:
        """The handling that ranks it among other obstacles."""
        return TABLE[self.kind].handlings[0]

    def without_values(self) -> Obstacle:
        """Return the form that an encrypted run may store."""
        return Obstacle(self.kind, WITHHELD) if TABLE[self.kind].is_secret else self


def first_of(*candidates: Obstacle | None) -> Obstacle | None:
    """Return the obstacle that takes precedence, among those that have a text."""
    # An obstacle without a text is a check that is still running; see `Handling.WITHHOLD`.
    found = [each for each in candidates if each and each.text]
    return min(found, key=lambda each: each.precedence) if found else None


def bug_of(replay: Replay) -> Obstacle | None:
    """Return the first bug that has stopped a branch."""
    # `replay.bugs` maps each such branch to a text and an exception. The kind says whether the branch's `finally`
    # blocks have already run.
    for branch, (text, _) in replay.bugs.items():
        return Obstacle(Kind.BUG_AFTER_CLEANUP if replay.has_cleaned_up(branch) else Kind.BUG, text)
    return None


def stored_fault(run: Run) -> Obstacle | None:
    """Return the obstacle for which an owner has parked a run."""
    kind = park_kinds.of_fault(run)
    return None if kind is None else Obstacle(kind, run.fault)


class Obstacles(dict[Handling, Obstacle]):
    """The obstacles that have been reported for one run. The owner adds those that its replay shows."""

    __slots__ = ()

    def add(self, kind: Kind, text: str) -> None:
        """Report an obstacle, in place of any that is handled alike."""
        # A kind with several handlings is stored under each of them.
        self.update(dict.fromkeys(TABLE[kind].handlings, Obstacle(kind, text)))

    def replace(self, handling: Handling, obstacle: Obstacle | None) -> None:
        """Report the current result of a check that is repeated."""
        self.pop(handling, None)
        if obstacle is not None:
            self.add(*obstacle)

    def text(self, handling: Handling) -> str:
        """Return the text of the obstacle with this handling, or an empty string."""
        return self[handling].text if handling in self else ""

    def end_epoch(self) -> None:
        """Drop the obstacles that hold only for one epoch."""
        for handling, obstacle in [*self.items()]:
            if TABLE[obstacle.kind].ends_with_epoch:
                del self[handling]

    @property
    def prevents_replay(self) -> bool:
        """Whether this node has tried to replay the run, and has given up."""
        return Handling.HAND_OVER in self or Handling.PARK_UNREPLAYED in self

    @property
    def refuses_run(self) -> bool:
        """Whether this node cannot take any step of the run."""
        return Handling.HAND_OVER in self or Handling.HAND_OVER_VERSION in self
