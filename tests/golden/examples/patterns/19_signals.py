"""Signals are kept until they are taken (WCP 24); a trigger that is not waited for is let go (WCP 23)."""

from dataclasses import dataclass

from raftoral import Flow, Log, ReceiveSignal, Sleep, workflow


@dataclass(frozen=True)
class Note:
    text: str


@dataclass(frozen=True)
class Ring:
    who: str


@dataclass(frozen=True)
class Seen:
    kept: list[str]
    fresh: str | None


@workflow("patterns.signals", version=1)
def signals() -> Flow[Seen]:
    yield from Sleep("1h")
    kept = []
    for _ in range(2):
        note = yield from ReceiveSignal("note", Note)
        kept.append(note.text)
    while (old := (yield from ReceiveSignal("ring", Ring).timeout("0s"))) is not None:
        yield from Log(f"{old.who} rang too early")
    fresh = yield from ReceiveSignal("ring", Ring).timeout("1h")
    return Seen(kept, None if fresh is None else fresh.who)
