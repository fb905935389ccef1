"""A migrated run replays under the rules that commit a8fbda7 ran it with."""

from __future__ import annotations

import lzma
from pathlib import Path

import msgpack
import pytest

from raftoral.replay import history, legacy
from raftoral.replay.interpreter import Replay, advance
from raftoral.testing.histories import begin_of
from tests.migration.sagas import FLOWS

HISTORIES = msgpack.unpackb(lzma.decompress(Path(__file__).with_name("histories.xz").read_bytes()))


@pytest.mark.sampled
@pytest.mark.parametrize("lockstep", [False, True])
@pytest.mark.parametrize("name", FLOWS)
def test_failed_compensations_replay_as_they_were_recorded(name, lockstep):
    """On a node and in the debugger."""
    for events in HISTORIES[name]:
        replay = Replay("f", begin_of(FLOWS[name]), lockstep=lockstep)
        replay.feed_all(map(legacy.upgrade_event, events))
        assert (replay.position, replay.ended, replay.uncommitted) == (len(events), True, [])
        replay.close()


def test_a_retry_compensates_what_is_left_and_says_so():
    """The run does not end with the failure that no longer holds."""
    *events, end = map(legacy.upgrade_event, HISTORIES["nested"][0])
    assert history.decode(end).value[0] == "CompensationFailed"
    events.append(history.encode(history.CompensationsRetried()))
    begin = begin_of(FLOWS["nested"])
    waits = advance("f", begin, events).waits
    assert "undo/o" in [wait.path for wait in waits]
    events += [history.encode(history.ActivityEnded(w.path, w.call, True, 0, 1)) for w in waits]
    assert "all is taken back now" in advance("f", begin, events).ended.value[1]
