"""A fork receives the user's signals and updates in the order in which a node would."""

from itertools import permutations
from pathlib import Path

import pytest

from raftoral.replay import history as h
from tests.repl.workbench import opened, typed

SOURCE = """
from raftoral import ContinueAsNew, Race, ReceiveSignal, Update, durable


@durable
def gather(generations: int):
    if generations > 1:
        yield from ReceiveSignal("go", int)
        yield from ContinueAsNew(1)
    if generations == 0:
        yield from ReceiveSignal("go", int)
    values = []
    for n in range(3):
        arms = ReceiveSignal("a", int), ReceiveSignal("b", int), Update("c", int)
        values.append((yield from Race(f"race{n}", *arms)).value)
    return values
"""
MESSAGES = {1: "signal a(1)", 2: "signal b(2)", 3: "update c(3)"}


@pytest.mark.long
@pytest.mark.usefixtures("_folder")
@pytest.mark.parametrize("generations", [0, 2])
@pytest.mark.parametrize("order", [*permutations(MESSAGES)])
def test_a_race_takes_the_oldest_waiting_message(order, generations):
    """The order of the arms does not matter, also for messages that wait across `ContinueAsNew`."""
    Path("gather.py").write_text(SOURCE)
    session = opened("gather.py", f"new gather({generations})")
    typed(session, *map(MESSAGES.get, order), "signal go(0)")
    assert session.run.root.newest.trace.events[-1] == h.RunEnded("completed", [*order])


@pytest.mark.usefixtures("_folder")
@pytest.mark.parametrize(("command", "status"), [("advance", "completed"), ("cancel", "cancelled")])
def test_a_command_after_a_signal_keeps_that_signal(command, status):
    """The fork shows the event before the signal, but its hints describe its end."""
    Path("hire.rwf").write_text(
        "workflow hire version 1 () -> int {\nsignal signed()\nsignal desk()\n"
        "await signed timeout 30d else { return 0 }\nawait desk timeout 5d else { return 1 }\nreturn 2\n}\n"
        'test "nobody signs" for hire {\nexpect result == 0\n}\n'
    )
    session = opened("hire.rwf")
    typed(session, "goto 2", "signal signed()", command)
    events = session.run.root.trace.events
    assert any(isinstance(event, h.SignalReceived) for event in events)
    assert events[-1].status == status


TICKETS = """
from raftoral import Parallel, ReceiveSignal, Update, durable


@durable
def tickets():
    numbers = iter(range(9))
    yield from ReceiveSignal("go", int)
    yield from Parallel(None, *(Update(name, int, lambda _: next(numbers)) for name in "ab"))
    return next(numbers)
"""


def test_each_handler_changes_the_state_once():
    """A fork tries both handlers before it takes the older update, and cannot rewind an iterator."""
    Path("tickets.py").write_text(TICKETS)
    session = opened("tickets.py", "new tickets()", "update b(1)", "update a(1)", "signal go(1)")
    events = session.run.root.trace.events
    assert [each.answer for each in events if isinstance(each, h.UpdateAnswered)] == [0, 1]
    assert events[-1].value == 2
