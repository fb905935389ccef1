"""Fixed stories of the checker of restores, and the faults that it must find."""

from unittest.mock import AsyncMock

import pytest

from raftoral.runtime import handlers
from raftoral.runtime.control.starts import Starts
from raftoral.runtime.execution.restores.restored_paths import RestoredPaths, Verdict
from raftoral.transactions import sending
from tests.harness.restores.checker import check, check_story
from tests.harness.restores.stories import Order, Stage, Story, generate

pytestmark = pytest.mark.long

QUIET = Story(6, "restore", True, 0, 0, 0, 0, pauses_timers=False, restores=1)
QUIET.orders = [Order(f"o{n}", 0, [Stage("signal")], delay=1.5) for n in range(8)]

FAULTS = {
    "an accepted row is refused": (QUIET, sending, "is_same_run", lambda *_: False),
    "a cancelled start ran": (generate(7), Starts, "as_repeated", lambda _, start: start),
    "a timer beat committed SQL": (
        generate(7),
        RestoredPaths,
        "_check_timers",
        lambda *_: Verdict(),
    ),
}
"""For each law, a story that breaks it once an attribute is replaced."""


@pytest.mark.in_ci(2)
@pytest.mark.parametrize("seed", [2, 7, 8, 9, *range(100, 120)])
def test_a_restore_keeps_its_laws(seed, tmp_path):
    """Some of the story's runs end as they do after a restart."""
    assert check(seed, tmp_path)["runs: as after a restart"]


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("pauses_timers", [True, False])
def test_signals_keep_their_place_among_timers(pauses_timers, tmp_path):
    """One stops a child in time, one comes late during the outage, and one stays unread."""
    orders = [
        Order("stopped", 0, [Stage("stoppable", child=(Stage("date", 1.5),))], signals=[1]),
        Order("late", 0, [Stage("deadline", 0.5), Stage("signal")], signals=[3]),
        Order("unread", 1, [Stage("date", 1.5)], signals=[1]),
    ]
    hours = {"backup": 0, "loss": 2, "restore": 3, "end": 3}
    story = Story(
        2, "restore", True, **hours, pauses_timers=pauses_timers, restores=1, orders=orders
    )
    assert check_story(story, tmp_path)["runs: as after a restart"] == 3


@pytest.mark.release
@pytest.mark.parametrize("law", FAULTS)
def test_the_checker_finds_a_removed_rule(law, tmp_path, monkeypatch):
    """Each breaks its own law."""
    story, *replacement = FAULTS[law]
    monkeypatch.setattr(*replacement)
    # The node's own comparison of inputs would make up for the relay's rule.
    monkeypatch.setattr(handlers.conflicts, "is_repeated_start", AsyncMock(return_value=False))
    with pytest.raises(AssertionError, match=law):
        check_story(story, tmp_path)
