"""A person decides; if that takes too long, somebody else is asked."""

from dataclasses import dataclass
from typing import Literal

from raftoral import Compute, Flow, Log, ReceiveSignal, workflow


@dataclass(frozen=True)
class Answer:
    by: str
    yes: bool


@dataclass(frozen=True)
class Decision:
    case: Literal["Granted", "Refused", "Nobody"]
    by: str | None = None


@workflow("patterns.approval", version=1)
def approval(text: str, people: list[str]) -> Flow[Decision]:
    for person in people:
        yield from Compute(None, "chat.ask", person, text).retry(5, first="1s", longest="1m")
        answer = yield from ReceiveSignal("decide", Answer).timeout("1d")
        if answer is not None:
            return Decision("Granted" if answer.yes else "Refused", answer.by)
        yield from Log(f"{person} has not answered in a day")
    return Decision("Nobody")
