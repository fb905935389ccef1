"""Fixed stories of the checker of restores, and the faults that it must find."""

from unittest.mock import AsyncMock

import pytest

from raftoral.machines.cluster import reopening
from raftoral.owner.advancing import Advancing
from raftoral.runtime import handlers
from raftoral.runtime.control.starts import Starts
from raftoral.runtime.transactions.lost_rows import Restores
from raftoral.runtime.transactions.outbox_questions import OutboxAnswers
from raftoral.runtime.transactions.restored_paths import RestoredPaths, Verdict
from raftoral.runtime.transactions.row_guard import EarlierRows, RowGuard
from raftoral.transactions import missing_rows, relay, sending
from tests.harness.restores.checker import check, check_story
from tests.harness.restores.stories import Order, Stage, Story
from tests.waiting import until_async

pytestmark = pytest.mark.long

QUIET = Story(6, "restore", True, 0, 0, 0, 0, restarts=False, restores=1)
QUIET.orders = [Order(f"o{n}", 0, [Stage("signal")], delay=1.5) for n in range(8)]

CANCELLED = Story(1, "restore", True, 0, 1, 2, 2, restarts=False, restores=1)
CANCELLED.orders = [Order("o", 1, [Stage("work")], delay=0.5, cancelled_at=1)]

WITHDRAWN = Story(1, "restore", True, 0, 1, 1, 2, restarts=False, restores=1)
WITHDRAWN.orders = [Order("o", 0, [Stage("work"), Stage("deadline", 1.5)], withdrawn_at=1)]

OUTAGE = Story(2, "restore", True, 0, 0, 0, 0, restarts=False, restores=1, outage=2)
OUTAGE.orders = [
    Order(f"{kind}{n}", 0, [Stage(kind, 1.5), Stage("deadline", 1.5)], signals=[1])
    for kind in ("timeout", "deadline")
    for n in range(4)
]

OLDER = Story(2, "restore", True, 1, 1, 1, 2, restarts=False, restores=1, dump=0)
OLDER.orders = [
    Order(f"o{hour}", hour, [Stage("work"), Stage("signal")], signals=[2]) for hour in (0, 1)
]

SHIPPED = Story(1, "restore", True, 0, 1, 1, 2, restarts=False, restores=1)
SHIPPED.orders = [Order("o", 0, [Stage("signal", is_booked=False)], signals=[1])]

FAULTS = {
    "shipped twice": (SHIPPED, Advancing, "_is_unrepeatable", lambda *_: False),
    "a run has built on a lost commit": (
        OLDER,
        RowGuard,
        "_update",
        lambda *_: EarlierRows((0, 0)),
    ),
    "other runs are named": (OLDER, missing_rows, "_may_be_purged", lambda *_: True),
    "a timer beat a signal that was committed in time": (
        OUTAGE,
        OutboxAnswers,
        "clear_until",
        lambda _answers, _run, due: due,
    ),
    "an accepted row is refused": (QUIET, sending, "is_same_run", lambda *_: False),
    "a cancelled start ran": (CANCELLED, reopening, "close", lambda _: None),
    "a timer beat committed SQL": (
        WITHDRAWN,
        RestoredPaths,
        "_check_timers",
        lambda *_: Verdict(),
    ),
}
"""For each law, a story that breaks it once an attribute is replaced."""


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("seed", [2, 7, 8, 9, *range(100, 120)])
def test_a_restore_keeps_its_laws(seed, tmp_path):
    """Some of the story's runs end as they do after a restart."""
    assert check(seed, tmp_path)["runs: as after a restart"]


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("restarts", [True, False])
def test_signals_keep_their_place_among_timers(restarts, tmp_path):
    """One stops a child in time, one comes late during the outage, and one stays unread."""
    orders = [
        Order("stopped", 0, [Stage("stoppable", child=(Stage("date", 1.5),))], signals=[1]),
        Order("late", 0, [Stage("deadline", 0.5), Stage("signal")], signals=[3]),
        Order("unread", 1, [Stage("date", 1.5)], signals=[1]),
    ]
    hours = {"backup": 0, "loss": 2, "restore": 3, "end": 3}
    story = Story(2, "restore", True, **hours, restarts=restarts, restores=1, orders=orders)
    assert check_story(story, tmp_path)["runs: as after a restart"] == 3


def test_signals_in_time_win_after_an_outage(tmp_path):
    """The next timer of each run has no signal."""
    counts = check_story(OUTAGE, tmp_path)
    assert counts["timers: beaten by a signal after their deadline"] == counts["timers: fired"] == 8


def test_a_database_that_goes_back_parks_the_damaged_run(tmp_path):
    """The run whose booking is in the dump continues."""
    assert check_story(OLDER, tmp_path)["damaged runs: parked"] == 1


async def recover_late(self, recover=relay.Relay.recover):
    """Start a relay only once its node's runs have acted on their overdue timers, or have asked."""

    async def has_acted(engine):
        return not any(
            each._agenda or each.has_uncommitted_events() for each in engine.executors.values()
        )

    if not self._cluster:
        await until_async(lambda: self._node._node._with_engine(has_acted))
    await recover(self)


@pytest.mark.release
@pytest.mark.parametrize("law", FAULTS)
def test_the_checker_finds_a_removed_rule(law, tmp_path, monkeypatch):
    """Each story passes with the rule, and without it can break only its own law."""
    story, *replacement = FAULTS[law]
    if story is QUIET:
        # Otherwise a row from before the backup is repeated only if no later entry has reached its group.
        monkeypatch.setattr(Restores, "_lost_from", lambda *_: 0)
    if story is CANCELLED:
        # This would make up for a cluster that starts open.
        monkeypatch.setattr(Starts, "as_repeated", lambda _, start: start)
    if story is OUTAGE:
        monkeypatch.setattr(relay.Relay, "recover", recover_late)
    # The node's own comparison of inputs would make up for the relay's rule.
    monkeypatch.setattr(handlers.conflicts, "is_repeated_start", AsyncMock(return_value=False))
    check_story(story, tmp_path)
    monkeypatch.setattr(*replacement)
    with pytest.raises(AssertionError, match=law):
        check_story(story, tmp_path)
