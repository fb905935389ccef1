"""Commands as bytes: what is written comes back, and nothing else is a command."""

from __future__ import annotations

from dataclasses import MISSING
from dataclasses import fields as dataclass_fields
from random import Random
from typing import TYPE_CHECKING, Any

import msgpack
import pytest

from raftoral.codec import pack_record
from raftoral.errors import ReleaseTooOld, UsageError
from raftoral.ids import Epoch, GroupId, Index, Millis, NodeId, Position, RunId, Version
from raftoral.machines import commands

if TYPE_CHECKING:
    from raftoral.machines.commands import Command

EVERY: list[Command] = [
    commands.StartRun(RunId("r-1"), "order", Version(2), "abc", b"\x80", Index(9)),
    commands.Settle(RunId("r-1"), Epoch(3), Position(4), b"chain", [b"a", b""]),
    commands.Many([b"x", b"y"]),
    commands.Signal(RunId("r-1"), "approve", "s-1", b"\xc0"),
    commands.Cancel(RunId("r-1"), "because", "q-1"),
    commands.Terminate(RunId("r-1"), ""),
    commands.ResolveStep(
        RunId("r-1"), "pay", "done", 5, b"d", "ann", "paid", "q-1", [1, 0, 3], b"1"
    ),
    commands.NoteDoubts(RunId("r-1"), 0, 3, ["pay"], ["charge"]),
    commands.MarkRun(RunId("r-1"), 0, 1, "must_continue", True),
    commands.MarkHeld(RunId("r-1"), 1, 3, ["r-1"]),
    commands.ChildHeld(RunId("r-1"), "child", 7, 1, "r-1/0/child"),
    commands.RingAlarm(RunId("r-1"), False),
    commands.ChildWaits(RunId("r-1"), "child", 7, 1, True),
    commands.SuspendPermit("session"),
    commands.ForcePermit("session"),
    commands.ForceTurn("nightly", RunId("nightly@1")),
    commands.SkipStep(RunId("r-1"), "undo/pay", "refunded by hand", "q-1"),
    commands.Pause(RunId("r-1"), "because", "q-1"),
    commands.Park(RunId("r-1"), Epoch(9), "KeyError: 5"),
    commands.Resume(RunId("r-1"), "q-2"),
    commands.RetryRun(RunId("r-1"), 3),
    commands.StageFork(b"digest", Position(0), [b"a"], [5]),
    commands.Adopt(
        RunId("r-2"), RunId("r-1"), Position(2), 3, "w", Version(1), "m", Index(4), [b"a"], ["x"]
    ),
    commands.Update(RunId("r-1"), "add", "u-1", b"\xc0"),
    commands.SetAside(RunId("r-1"), Epoch(9), "s-1", "no number"),
    commands.CompleteCallback("token", True, b"\xc0"),
    commands.BeatCallback("token"),
    commands.AddSubscriber(RunId("topic.paid:7"), RunId("r-1"), 5, False, b"start", True),
    commands.RemoveSubscriber(RunId("topic.paid:7"), RunId("r-1"), 3),
    commands.DeliverEvent(RunId("r-1"), RunId("topic.paid:7"), 3, "topic:0a", b"\xc0"),
    commands.Decide(RunId("r-1"), "0123456789abcdef", b"\xc0", [b"d"], "ann", False),
    commands.MarkCallback(RunId("r-1"), Epoch(9), "reply", True),
    commands.Delivered(1, 7, 5, b"x"),
    commands.Passed(1, 7),
    commands.MessagesDone([1, 2]),
    commands.ChildEnded(RunId("r-1"), 2, "call", Index(9), False, b"\x93"),
    commands.EventRead(RunId("topic.paid:7"), "0a"),
    commands.DeclareSchedules(NodeId(1), ["nightly"], ["report"], ["0a"]),
    commands.PutSchedule("nightly", b"spec", Index(0), Millis(1_000)),
    commands.PauseSchedule("nightly", "because", "q-1"),
    commands.ResumeSchedule("nightly", Millis(1_000)),
    commands.DropSchedule("nightly", Index(3)),
    commands.Fired("nightly", Index(3), Millis(1_000), Millis(2_000), 5),
    commands.Backfill("nightly", Index(3), [1_000, 2_000]),
    commands.ScheduledEnded("nightly", RunId("nightly@x")),
    commands.ScheduledLive("nightly", RunId("nightly@x")),
    commands.ReportEnd(RunId("s@1"), "s"),
    commands.NotBegun(7),
    commands.SetTimeBack(Millis(1_000)),
    commands.Reschedule("nightly", Index(3), Millis(1_000), Millis(2_000)),
    commands.RefuseStart(RunId("s@1"), "w", Version(0), b"", b"", "InvalidInput", "why", Millis(1)),
    commands.StartParked(1, b"start"),
    commands.NoteChildStart(b"parent", True),
    commands.CorrectCalls("r", b"chain", [b"event"]),
    commands.CorrectStart("r/0/c", b"parent", "child", 0, b"input"),
    commands.NoteFork(RunId("r-1"), RunId("f-1")),
    commands.PassSteps(RunId("r-1"), 0, ["pay"], "f-1", 1),
    commands.PutQueue("emails", 10, 100, 60_000, 1, True, "q-1"),
    commands.AskPermits(
        NodeId(2), "boot1x1", 3, [1], [2, 3], ["a", "b"], ["", "x"], [5, 1], [7, 8], ["old"], "r-1"
    ),
    commands.TendQueues(["boot1x1"], [3]),
    commands.Delete(RunId("r-1"), Index(7), "once", 3, ["r-1/0/kid"], [9]),
    commands.DeleteDescendants(RunId("r-1"), Index(9), "r-1/0/kid"),
    commands.LockFamily(RunId("r-1"), True),
    commands.SurveyedCounters(["r-1", "r-2"], [0, 3], ["r-2"]),
    commands.UpdateWithStart(RunId("r-1"), "add", "u-1", b"\x01", b"\x90", True, b"d"),
    commands.SignalWithStart(RunId("r-1"), "event", "s-1", b"\x01", b"\x90", True),
    commands.AskRun(RunId("r-1"), "update", "a", RunId("r-2"), "p", True, b"c", b"f", 3, True),
    commands.ReplyToAsk(RunId("r-1"), "p", "a", 3, True, b"\x01", ""),
    commands.MarkIdle(["r-1"], [3], [1_000]),
    commands.AddPendingBar("r-1", 1, "pay", 0),
    commands.RemovePendingBar("r-1", 1, "pay"),
    commands.Publish(NodeId(2), "boot-1"),
    commands.TakeOver(NodeId(2), [NodeId(1), NodeId(3)], 1_000),
    commands.HandOver(RunId("r-1"), Epoch(3), "because", NodeId(0)),
    commands.Migrate(RunId("r"), Epoch(3), b"digest", Version(2), "ab", Index(9)),
    commands.OwnSlots(b"\xff" * 128),
    commands.Forget(5),
    commands.FormCluster("c-1", 4),
    commands.AddNode("nonce", "name", "127.0.0.1:1", ""),
    commands.MoveNode(NodeId(1), "127.0.0.1:2", "127.0.0.1:3"),
    commands.RemoveNode(NodeId(2), [NodeId(1), NodeId(3)]),
    commands.FillGroups([NodeId(1), NodeId(3)]),
    commands.Placed(GroupId(1), Index(9), [NodeId(1), NodeId(3)]),
    commands.MoveMember(GroupId(1), NodeId(1), NodeId(4)),
    commands.Seat(GroupId(1), NodeId(7), True),
    commands.SetReplicas(5),
    commands.SetAbsent([NodeId(2)]),
    commands.AdvanceClock(1_000, "run", "request"),
    commands.AddGroups(4),
    commands.KnowsGroups(NodeId(2), 4),
    commands.Seal(bytes(128)),
    commands.Sealed(4),
    commands.Promoted(GroupId(1), NodeId(4)),
    commands.Closed(GroupId(1), NodeId(1), Index(9)),
    commands.SetZone(NodeId(1), "rack-2"),
    commands.UseFormat(2, "0.3", [NodeId(1), NodeId(3)]),
    commands.SetTokenSecret(b"secret"),
    commands.ForgetNode(NodeId(2)),
    commands.DeployVersion(b"definition"),
    commands.AmendVersion(b"new", "ab"),
    commands.DeployAll([b"new"], ["ab"], "ann", "for the sale"),
    commands.SetStanding("order", 2, "active", "ann", "slowly", 10),
    commands.Enact("order", 2),
    commands.RecordNames(["Charge\nRefund"], ["order"], [b"enums"]),
    commands.AcceptCode("order", "digest", NodeId(1), 1, 2, "def order(): ...", b"", False),
    commands.RollBack("order", 2, 1_000, 3, 20),
    commands.CountRuns(2),
    commands.KeepOwners(),
    commands.Legacy(b"command"),
    commands.Retain(Millis(1_000), Millis(2_000), 5),
    commands.By("ann", b"command"),
    commands.AddToken("ab" * 32, "ci", ["read"], 1_000),
    commands.Revoke("ab" * 6, False),
    commands.UseCodec(b"mark"),
    commands.SetOffers(NodeId(1), [b"offer"], ["order"]),
    commands.AddOffers(["charge"], ["digest"], [b"offer"]),
    commands.ForgetOffers("charge"),
    commands.MarkOutboxes([b"digest"], "cluster"),
    commands.NoteRelay("outbox:shop.raftoral_outbox", True),
    commands.Reopen(),
    commands.ClaimOutbox(b"digest", "default"),
    commands.Emit(RunId("r-1"), Epoch(3), 7, 2, b"batch"),
    commands.Grant(RunId("r-1"), "R1"),
    commands.Piece(NodeId(1), 7, 2, b"part", True),
    commands.ReportKeys(NodeId(1), "file", [b"abcd"]),
]


def test_every_command_is_in_the_list() -> None:
    """A new command without a case here is a mistake of this file."""
    assert {type(each) for each in EVERY} == set(commands.ALL)


@pytest.mark.sampled
@pytest.mark.parametrize("command", EVERY, ids=lambda command: command.tag)
def test_a_command_comes_back_from_its_bytes(command: Command) -> None:
    """Decoding what was encoded gives an equal command."""
    assert commands.decode(command.encode()) == command


@pytest.mark.sampled
@pytest.mark.parametrize("command", EVERY, ids=lambda command: command.tag)
def test_a_field_of_another_type_is_refused(command: Command) -> None:
    """Each field, put into any other type, and too few fields are `UsageError`; one more is from a newer release."""
    fields = [getattr(command, name) for name in command.__match_args__]
    commands.decode(msgpack.packb([command.tag, *fields]))  # The next ones use the cached decoder.
    others: list[Any] = [None, True, -1, 2**63, 1.5, "x", b"x", [None], [1.5], {}, [["x"]]]
    for place, good in enumerate(fields):
        for other in others:
            if (
                type(other) is type(good)
                and not isinstance(good, list)
                and other not in (-1, 2**63)
            ):
                continue
            changed = [*fields]
            changed[place] = other
            with pytest.raises(UsageError):
                commands.decode(msgpack.packb([command.tag, *changed]))
    needed = [each for each in dataclass_fields(command) if each.default is MISSING]
    needed = [each for each in needed if each.default_factory is MISSING]
    with pytest.raises(UsageError):
        commands.decode(pack_record([command.tag, *fields][: len(needed)]))
    with pytest.raises(ReleaseTooOld):
        commands.decode(pack_record([command.tag, *fields, None]))


def test_an_entry_from_before_a_field_was_there_is_read_with_its_default() -> None:
    """Logs outlive versions: what was written with fewer fields is the command that it was."""
    old: list[tuple[list[Any], Command]] = [
        (["pause", "r", "why"], commands.Pause(RunId("r"), "why", "")),
        (["resume", "r"], commands.Resume(RunId("r"), "")),
        (["cancel", "r", "why"], commands.Cancel(RunId("r"), "why", "")),
        (["terminate", "r", "why"], commands.Terminate(RunId("r"), "why", "")),
        (["pauseschedule", "s", "why"], commands.PauseSchedule("s", "why", "")),
        (["resumeschedule", "s", 5], commands.ResumeSchedule("s", Millis(5), "")),
        (["dropschedule", "s"], commands.DropSchedule("s", Index(0))),
        (["fired", "s", 3, 5, 9], commands.Fired("s", Index(3), Millis(5), Millis(9), 0)),
    ]
    for record, command in old:
        assert commands.decode(pack_record(record)) == command


def test_a_node_id_fits_four_bytes() -> None:
    """Ids of nodes stand in keys with four bytes, so a larger one is no command."""
    for field in (2**32, 2**63, 2**64 - 1):
        with pytest.raises(UsageError):
            commands.decode(pack_record(["publish", field, "x"]))
        with pytest.raises(UsageError):
            commands.decode(pack_record(["takeover", 1, [1, field]]))


@pytest.mark.long
def test_damaged_bytes_are_refused() -> None:
    """Cut, changed, or random: bytes are a command, a `UsageError`, or look like a newer release's."""
    chance = Random(7)
    for _ in range(6_000):
        data = bytearray(chance.choice(EVERY).encode())
        match chance.randrange(3):
            case 0:
                data = data[: chance.randrange(len(data) + 1)]
            case 1:
                for _ in range(chance.randrange(1, 4)):
                    data[chance.randrange(len(data))] = chance.randrange(256)
            case _:
                data = bytearray(chance.randbytes(chance.randrange(40)))
        try:
            decoded = commands.decode(bytes(data))
        except UsageError, ReleaseTooOld:
            continue
        assert commands.decode(decoded.encode()) == decoded


def test_half_a_character_is_refused_before_it_is_a_command() -> None:
    """JSON can spell half a surrogate pair, and no log can hold it."""
    with pytest.raises(UsageError, match=r"this `cancel` holds '\\ud83d', half a character"):
        commands.Cancel(RunId("r"), "\ud83d").encode()
