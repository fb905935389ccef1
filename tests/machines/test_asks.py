"""Asks between two groups whose messages are duplicated, reordered or lost."""

from dataclasses import replace

import pytest

from raftoral.codec import pack
from raftoral.machines import ask_delivery, commands, send_queue
from raftoral.machines.asks import asks
from raftoral.machines.context import CommandContext
from raftoral.machines.rebootstrap import reconcile
from raftoral.machines.runs import mail
from raftoral.replay.history import AskEnded, RunAsked, decode
from tests.machines.group import Group


def groups(verb):
    """Return the group of a run that has asked the run ``d``, and an empty group."""
    sender = Group(cluster_format=5)
    sender.start()
    assert sender.settle(RunAsked("step", bytes(8), verb, "d", "id", "take", 1))[0] == "ok"
    return sender, Group(cluster_format=5)


def sent(group):
    """Empty a send queue, and return the commands that deliver its messages."""
    found = []
    for number, message in group.waiting().items():
        command = commands.decode(message.command)
        if isinstance(message, send_queue.Ask) and message.event:
            inner = ask_delivery.command_for(decode(message.event), pack(1), None)
            command = replace(command, command=inner)
        found.append(commands.Delivered(2, number, 1, command.encode()))
    group.apply(commands.MessagesDone([*group.waiting()]))
    return found


def test_a_duplicate_of_a_refused_ask_has_no_effect():
    """The target has been started since the sender was told that it does not exist."""
    sender, target = groups("signal")
    (message,) = sent(sender)
    target.apply(message)
    target.start("d")
    target.apply(message)
    (reply,) = target.said()
    assert b"UnknownRun" in reply.value
    assert not mail.SIGNAL.find(target.state, "d", "id")


@pytest.mark.parametrize("order", [(0, 1, 0), (1, 0, 1)])
def test_a_withdrawn_update_stays_withdrawn(order):
    """Whichever message arrives first, or twice."""
    sender, target = groups("update")
    target.start("d")
    stopped = AskEnded("step", bytes(8), False, ["Cancelled", "", {}], 0, False, True, "unknown")
    assert sender.settle(stopped)[0] == "ok"
    messages = sent(sender)
    for index in order:
        assert target.apply(messages[index])[0] == "ok"
    assert not mail.UPDATE.find(target.state, "d", "id")


@pytest.mark.parametrize("has_arrived", [False, True])
def test_a_recovery_sends_an_open_ask_again(has_arrived):
    """The message or its reply was lost."""
    sender, target = groups("signal")
    target.start("d")
    (message,) = sent(sender)
    if has_arrived:
        target.apply(message)
        sent(target)
    reconcile(CommandContext(sender.state, sender.index + 1, sender.now))
    target.apply(*sent(sender))
    assert ("Signalled" in target.told()) != has_arrived
    sender.apply(*sent(target))
    assert asks.find(sender.state, "r", "step").ok
