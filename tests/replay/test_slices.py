"""A replay that pauses wherever it can ends where one does that never pauses."""

from contextlib import closing
from unittest.mock import patch

import pytest

from raftoral.replay.interpreter import Replay
from raftoral.testing.histories import begin_of, load, select_code
from tests.golden import flows
from tests.golden.scenarios import FOLDER


def state(replay):
    """Return what an owner reads of a replay."""
    waits = [
        (path, type(wait), [getattr(wait, name, None) for name in ("call", "due", "attempt")])
        for path, wait in replay.waits.items()
    ]
    return replay.position, replay.uncommitted, replay.ended, waits


@pytest.mark.sampled
@pytest.mark.parametrize("path", sorted(FOLDER.glob("*.rhx")), ids=lambda path: path.stem)
def test_each_slice_advances_one_branch_and_the_result_is_the_same(path):
    """That holds for prefixes of a stored history, whose second half arrives while the first is being replayed."""
    view, advanced, advance = load(path), [], Replay._advance
    begin = begin_of(select_code(view, flows.registry))

    def counting(replay, branch, *args):
        advanced.append(branch)
        advance(replay, branch, *args)

    for length in range(len(view.events), 0, -1 - len(view.events) // 20):
        events = view.events[:length]
        whole, sliced = (Replay(view.run_id, begin, known=events) for _ in range(2))
        with closing(whole), closing(sliced), patch.object(Replay, "_advance", counting):
            whole.feed_all(events)
            sliced.pause = lambda: True
            sliced.enqueue(events[: length // 2])
            sliced.catch_up()
            sliced.enqueue(events[length // 2 :])
            while sliced.unfed:
                advanced.clear()
                sliced.catch_up()
                assert len(advanced) <= 1
            assert state(sliced) == state(whole)
