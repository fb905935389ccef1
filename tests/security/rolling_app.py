"""The application of a cluster whose nodes run two releases. It uses only what the earlier one has."""

from pathlib import Path

from raftoral import (
    Compute,
    ReceiveSignal,
    Registry,
    Update,
    WorkflowFailed,
    activity,
    durable,
)


@activity("charge", raises="Declined")
def charge(card: str, paid: str) -> str:
    """Fail with a message that quotes the argument, until the file ``paid`` exists."""
    if not Path(paid).exists():
        raise WorkflowFailed("Declined", f"{card} is declined")
    return card


@durable
def pay(card: str, paid: str):
    """Fail once."""
    return (yield from Compute("charge", charge, card, paid))


def refuse(card: str) -> str:
    """Refuse an update with a message that quotes it."""
    if card:
        raise WorkflowFailed("Unknown", f"{card} is unknown")
    return card


@durable
def account(card: str):
    """Refuse updates until an empty one arrives."""
    yield from Update("card", str, refuse)
    return card + (yield from ReceiveSignal("end", str))


@durable("account", version=2, since=2)
def account_2(card: str):
    """The same, with another result."""
    yield from Update("card", str, refuse)
    return card + " on version 2"


registry = Registry(workflows=[pay, account, account_2], activities=[charge])
