"""A reminder days ahead that can be moved.

What shall run every morning is a schedule, outside of any workflow: `node.put_schedule` keeps it, with what
happens when the run before still goes on.
"""

from dataclasses import dataclass
from datetime import datetime

from raftoral import Checkpoint, Compute, Flow, Race, ReceiveSignal, SleepUntil, workflow


@dataclass(frozen=True)
class Move:
    due: datetime


@workflow("patterns.timers", version=1)
def timers(who: str, text: str, due: datetime) -> Flow[datetime]:
    planned = yield from Checkpoint("planned", due)
    while True:
        first = yield from Race(
            None, move=ReceiveSignal("move", Move), time=SleepUntil(planned.value)
        )
        if first.name == "time":
            break
        yield from planned.set(first.value.due)
    yield from Compute(None, "mail.remind", who, text).retry(20, first="1s", longest="1h")
    return planned.value
