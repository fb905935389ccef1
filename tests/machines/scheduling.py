"""A daily schedule, and shortcuts for its commands."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftoral.codec import pack
from raftoral.ids import Index, Millis
from raftoral.machines import commands, send_queue
from raftoral.machines.schedules import schedules
from raftoral.machines.schedules.schedules import Schedule, Spec
from tests.machines.group import Group, command_of

NINE = Millis(1_795_597_200_000)
"""2026-11-25T09:00:00Z"""
DAY = 86_400_000
SPEC = Spec("report", 0, pack({"n": 1}), "0 9 * * *", "Europe/Berlin")


def put(group: Group, spec: Spec = SPEC, instead_of: int = 0, at: int = NINE) -> Any:
    """Store the schedule."""
    return group.apply(
        commands.PutSchedule("nightly", spec.encode(), Index(instead_of), Millis(at))
    )


def known(group: Group) -> Schedule:
    """Return the schedule."""
    found = schedules.find(group.state, "nightly")
    assert found is not None
    return found


def fire(group: Group, at: int | None = None, then: int | None = None) -> Any:
    """Fire the schedule for the time that is next, or another."""
    stored = known(group)
    moment = Millis(stored.next_at if at is None else at)
    following = Millis(moment + DAY if then is None else then)
    return group.apply(commands.Fired("nightly", stored.revision, moment, following))


def daily(overlap: str) -> Group:
    """Return a group with a schedule that has fired once; its run has begun."""
    group = Group()
    group.now = NINE
    put(group, replace(SPEC, overlap=overlap))
    assert fire(group)[0] == "ok"
    carry(group)
    return group


def carry(group: Group) -> None:
    """Carry all messages, until none is left."""
    while group.waiting():
        for number, message in group.waiting().items():
            low = send_queue.oldest_number(group.state)
            group.apply(commands.Delivered(1, number, low, command_of(message)))
            group.apply(commands.MessagesDone([number]))
