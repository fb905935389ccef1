"""A sports club's workflows, whose runs park, loop, wait and outlast outages. `club.rwf` has most of them."""

from dataclasses import dataclass
from enum import Enum

from raftoral import (
    Compute,
    ContinueAsNew,
    Flow,
    ReceiveSignal,
    Update,
    WorkflowFailed,
    activity,
    durable,
)


class Tier(Enum):
    """What a member pays for."""

    BASIC = "basic"
    GOLD = "gold"


@dataclass
class Member:
    """A person with a tier."""

    name: str
    tier: Tier = Tier.BASIC


@activity("club.scores", idempotent=True)
def scores(count: int) -> list[int]:
    """Return that many scores."""
    return [8] * count


@activity("club.mail", idempotent=True)
def mail(text: str) -> None:
    """Send nothing."""


@activity("club.charge", raises="Declined", idempotent=True)
def charge(member: Member, month: int) -> str:
    """Decline the first month."""
    if month == 0:
        raise WorkflowFailed("Declined")
    return "paid"


@activity("club.court", idempotent=True)
def court(name: str) -> str:
    """Book a court. The system of the east one is down, and that of the north one has a bug."""
    if name == "east":
        raise ConnectionRefusedError("connection refused")
    return {"west": "booked"}[name]


@durable
def rating(count: int) -> Flow[int]:
    """Mail the mean score."""
    found = yield from Compute("found", scores, count)
    mean = sum(found) // len(found)
    yield from Compute("sent", mail, f"mean {mean}")
    return mean


@durable
def share(count: int) -> Flow[int]:
    """Split a fee."""
    yield from Compute("sent", mail, "the fee follows")
    part = 100 // count
    return part * (yield from ReceiveSignal("fee", int))


@durable
def dues(member: Member, month: int) -> Flow[Member]:
    """Charge a member each month, until they leave."""
    try:
        yield from Compute("paid", charge, member, month)
    except WorkflowFailed:
        yield from Compute("reminded", mail, "please pay")
    stays = yield from ReceiveSignal("renew", bool).timeout("30d")
    if not stays:
        return member
    return (yield from ContinueAsNew(member, month + 1))


def doubled(n: int) -> int:
    """Respond to an update."""
    return 2 * n


@durable
def invite(millis: int) -> Flow[str]:
    """Wait for a guest."""
    comes = yield from ReceiveSignal("comes", bool).timeout(f"{millis}ms")
    return "withdrawn" if comes is None else "confirmed"


@durable
def booking(name: str) -> Flow[str]:
    """Book a court, or else the west one."""
    try:
        return (yield from Compute("first", court, name).deadline("1500ms"))
    except WorkflowFailed:
        return (yield from Compute("second", court, "west"))


@durable
def lesson() -> Flow[int]:
    """Book a court whose step is held, and then read the mailbox."""
    yield from Compute("court", court, "north")
    yield from Update("double", int, doubled)
    return (yield from ReceiveSignal("pupils", int).timeout("1d")) or 0
