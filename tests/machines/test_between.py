"""Between groups: whatever the network does to messages, each counts once."""

from __future__ import annotations

from random import Random

import pytest

from raftoral.ids import Index, Millis
from raftoral.kv import MemoryKeyValue
from raftoral.machines.context import CommandContext
from raftoral.machines.rebootstrap import COUNTER_GAP, reconcile
from tests.machines.pair import Pair


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_a_child_starts_once_and_its_end_is_told_once(seed: int) -> None:
    """With loss, repetition, delay, reorder and forgetting: one start, one end, nothing stays behind.

    Every child that was asked for began exactly once; every parent that still
    waited was told exactly the end that its child had; a child that was left was closed by its
    policy; in the end no message waits, and nothing is kept for another group's sake.
    """
    pair = Pair(Random(seed))
    for turn in range(1_200):
        if turn % 40 == 0:
            pair.start(f"r{turn}")
        pair.turn()
    pair.calm()
    closed = [child for child in pair.left if pair.asked[child].close != "abandon"]
    assert pair.stopped.issuperset(closed)
    pair.finish()
    assert len(pair.asked) > 20
    for child, asked in pair.asked.items():
        assert pair.started[child] == 1, child
        told = pair.told.get(child, [])
        assert told == [pair.ends[child]] * len(told)
        assert len(told) <= 1
        assert told or asked.detached or child in pair.left, f"{child} ended unheard"
    for side in pair.sides:
        pair.forget(side)
    assert pair.left_over() == []


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_groups_of_different_moments_go_on_together(seed: int) -> None:
    """One group falls back to an older copy: whoever waits for a child still hears of its end.

    So it is after `raftoral recover`, which takes the best copy that is left of each group.
    """
    pair = Pair(Random(seed))
    older: dict[bytes, bytes] = {}
    for turn in range(900):
        if turn % 40 == 0:
            pair.start(f"r{turn}")
        if turn == 700:
            older = pair.sides[0].state.items()
        pair.turn()
    pair.sides[0].state = MemoryKeyValue(older)
    pair.packets.clear()
    pair.acknowledged.clear()
    for side in pair.sides:
        side.index += COUNTER_GAP
        reconcile(CommandContext(side.state, Index(side.index), Millis(pair.now)))
    pair.calm()
    pair.finish()
