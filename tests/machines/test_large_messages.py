"""`apply` keeps a large value packed, and stores and refuses what it would for the decoded value."""

# ruff: noqa: D103

from hashlib import sha256

import pytest

from raftoral.codec import pack
from raftoral.formats import NEWEST
from raftoral.machines import commands
from raftoral.machines.records import runs
from raftoral.machines.runs import callbacks
from raftoral.replay.history import CallbackEnded, SignalReceived, encode
from raftoral.replay.rules import CURRENT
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
def test_an_update_must_be_canonical(group, sent):
    assert group.apply(commands.Update(R, "add", "u", UNSORTED, sent=sent))[1] == "usage"
    assert group.apply(commands.Update(R, "add", "u", pack(PLAIN), sent=sent))[1] == "delivered"
