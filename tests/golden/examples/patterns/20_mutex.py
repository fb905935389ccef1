"""One at a time: a run that is a lock (WCP 18, 39).

Who asks waits until the one before has left, or until the lease of the one before is over. `leave` names the turn
that `enter` returned, so a late or repeated one ends no other turn. Without a turn, it ends its sender's current one.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from raftoral import (
    Checkpoint,
    ContinueAsNew,
    Flow,
    Log,
    Race,
    ReceiveSignal,
    Sleep,
    Update,
    workflow,
)


@dataclass(frozen=True)
class Visitor:
    who: str
    turn: int | None = None  # only for `leave`


def holder(cells: Mapping[str, Any]) -> Any:
    return cells["inside"]


def left(who: str, turn: int) -> Flow[None]:
    wanted = Visitor(who, turn), Visitor(who)
    while (yield from ReceiveSignal("leave", Visitor, unattended=True)) not in wanted:
        pass


@workflow("patterns.mutex", version=2, queries={"holder": holder})
def mutex(lease: timedelta = timedelta(hours=1), served: int = 0) -> Flow[None]:
    inside = yield from Checkpoint[str | None]("inside", None, str | None)
    turns = yield from Checkpoint("turns", served)
    for _ in range(100):
        asked = yield from Race(
            None,
            enter=Update("enter", Visitor, lambda _: turns.value + 1),
            late=ReceiveSignal("leave", Visitor, unattended=True),
        )
        visitor = asked.value
        if asked.name == "late":
            yield from Log(f"{visitor.who} leaves a lock that is free")
            continue
        yield from inside.set(visitor.who)
        yield from turns.set(turns.value + 1)
        first = yield from Race(None, left=left(visitor.who, turns.value), over=Sleep(lease))
        if first.name == "over":
            yield from Log(f"turn {turns.value}: the lease of {visitor.who} is over")
        yield from inside.set(None)
    yield from ContinueAsNew(lease=lease, served=turns.value)
