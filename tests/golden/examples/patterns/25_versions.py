"""Two versions side by side, and steps that are data.

A run keeps the version that it began with. Both functions stay registered until the last run of the old one
has ended.
"""

from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

from raftoral import Compute, Flow, Log, Sleep, workflow


@dataclass(frozen=True)
class Step:
    case: Literal["Ask", "Wait", "Note"]
    who: str = ""
    span: timedelta = timedelta(0)
    text: str = ""


@workflow("patterns.versions", version=1)
def one_question(who: str) -> Flow[bool]:
    answer: bool = yield from Compute("answer", "chat.ask", who)
    return answer


@workflow("patterns.versions", version=2)
def many_steps(steps: list[Step]) -> Flow[int]:
    yes = 0
    for step in steps:
        match step.case:
            case "Ask":
                yes += yield from Compute(None, "chat.ask", step.who)
            case "Wait":
                yield from Sleep(step.span)
            case "Note":
                yield from Log(step.text)
    return yes
