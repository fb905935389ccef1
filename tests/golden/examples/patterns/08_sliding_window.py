"""Work that is added while the run goes on, by three workers at a time (WCP 15).

Each worker takes the next signal when it is free; the mailbox is the queue.
"""

from dataclasses import dataclass

from raftoral import Compute, Flow, ForEach, Log, ReceiveSignal, workflow


@dataclass(frozen=True)
class Parcel:
    id: str
    is_last: bool = False


def pack(worker: int) -> Flow[int]:
    mine = 0
    while (parcel := (yield from ReceiveSignal("parcel", Parcel).timeout("8h"))) is not None:
        yield from Compute(None, "parcels.pack", parcel.id)
        mine += 1
    yield from Log(f"worker {worker} has packed {mine}")
    return mine


@workflow("patterns.sliding_window", version=1)
def sliding_window(workers: int = 3) -> Flow[int]:
    packed = yield from ForEach("packed", range(workers), pack)
    return sum(packed)
