"""Whatever happens first decides: one of two signals, or time (WCP 16)."""

from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

from raftoral import Flow, Race, ReceiveSignal, Sleep, workflow


@dataclass(frozen=True)
class Payment:
    by: str


@dataclass(frozen=True)
class Outcome:
    case: Literal["Paid", "Withdrawn", "Lapsed"]
    by: str | None = None


@workflow("patterns.deferred_choice", version=1)
def deferred_choice(patience: timedelta = timedelta(days=30)) -> Flow[Outcome]:
    first = yield from Race(
        "outcome",
        paid=ReceiveSignal("paid", Payment),
        withdrawn=ReceiveSignal("withdraw"),
        lapsed=Sleep(patience),
    )
    if first.name == "paid":
        return Outcome("Paid", first.value.by)
    return Outcome("Withdrawn" if first.name == "withdrawn" else "Lapsed")
