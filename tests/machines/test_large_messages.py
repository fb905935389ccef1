"""`apply` keeps a large value packed, and stores and refuses what it would for the decoded value."""

from hashlib import sha256

import pytest

from raftoral.codec import pack
from raftoral.formats import NEWEST
from raftoral.machines import commands
from raftoral.machines.records import runs
from raftoral.machines.runs import callbacks
from raftoral.replay.history import (
    CallbackEnded,
    CellSet,
    SignalReceived,
    UpdateAccepted,
    UpdateAnswered,
    UpdateResponded,
    encode,
)
from raftoral.replay.rules import CURRENT, RELEASE_1_2
from raftoral.values.tagged import TaggedMap
from tests.machines.group import Group, R

PLAIN = {"text": "x" * 300_000, "count": 1}
TAGGED = TaggedMap(PLAIN)
OTHER = {**PLAIN, "count": True}
UNSORTED = b"\x82\xa1b" + pack(PLAIN["text"]) + b"\xa1a\x01"


@pytest.fixture
def group():
    group = Group(cluster_format=NEWEST)
    group.apply(commands.StartRun(R, "w", 1, "m", pack({}), 0, rules=CURRENT.number))
    return group


@pytest.mark.parametrize("received", [TAGGED, PLAIN], ids=["same", "untagged"])
def test_only_the_oldest_signal_is_received_and_with_its_value(group, received):
    for signal_id in ("first", "second"):
        group.signal("go", signal_id, TAGGED)
    assert group.settle(SignalReceived("go#0", "second", TAGGED))[:2] == ["refused", "stale"]
    assert group.settle(SignalReceived("go#0", "first", OTHER))[:2] == ["refused", "stale"]
    assert group.settle(SignalReceived("go#0", "first", received))[0] == "ok"


def test_a_callback_stores_the_event_and_the_digest_of_its_value(group):
    token = group.open()

    def complete(data, ok=True):
        return group.apply(commands.CompleteCallback(token, ok, data))[1]

    assert [complete(UNSORTED), complete(pack(PLAIN), ok=False)] == ["usage", "usage"]
    results = [complete(pack(each)) for each in (TAGGED, PLAIN, OTHER)]
    assert results == ["completed", "seen", "callback_done"]
    assert runs.history(group.state, R)[-1] == encode(CallbackEnded("cb", True, TAGGED))
    assert callbacks.find(group.state, R, "cb").outcome == sha256(pack([True, PLAIN])).digest()


@pytest.mark.parametrize("sent", [b"", b"digest"])
@pytest.mark.parametrize(
    ("cluster_format", "invalid"), [(8, UNSORTED), (9, UNSORTED[:-1])], ids=["8", "9"]
)
def test_an_update_is_checked_as_far_as_its_format_says(group, sent, cluster_format, invalid):
    group.cluster_format = cluster_format
    assert group.apply(commands.Update(R, "add", "u", invalid, sent=sent))[1] == "usage"
    assert group.apply(commands.Update(R, "add", "u", pack(PLAIN), sent=sent))[1] == "delivered"


@pytest.mark.parametrize("value", [TAGGED, TaggedMap(text="x" * 600, count=1), [0.5] * 100])
def test_messages_that_stay_packed_give_the_state_of_decoded_ones(value):
    states = []
    for cluster_format in (8, 9):
        group = Group(cluster_format=cluster_format)
        group.apply(
            commands.StartRun(
                R, "w", 1, "m", pack({}), 0, search=["found"], rules=RELEASE_1_2.number
            )
        )
        data = pack(value, floats=True)
        group.apply(commands.Signal(R, "go", "s", data))
        for update_id in "abc":
            group.apply(commands.Update(R, "add", update_id, data, sent=b"digest"))
        events = [
            SignalReceived("go#0", "s", value),
            CellSet("found", value),
            UpdateAnswered("add#0", "a", value, True, value),
            UpdateAnswered("add#1", "b", value, False, ["Refused", "no", {}]),
            UpdateAccepted("add#1", "c", value),
            UpdateResponded("respond#0", "c", "add#1", True, value),
        ]
        for event in events:
            run, packed = group.run(), [encode(event, floats=True)]
            assert (
                group.apply(commands.Settle(R, run.epoch, run.length, run.chain, packed))[0] == "ok"
            )
        states.append(group.state.items())
    assert states[0] == states[1]
