"""Stopping a step, a part, or the whole; each can clean up behind itself (WCP 19, 20, 25)."""

from raftoral import Cancelled, Compute, Flow, Race, ReceiveSignal, workflow


def wide(words: str) -> Flow[str]:
    try:
        answer: str = yield from Compute("answer", "search.wide", words)
        return answer
    except Cancelled:
        yield from Compute(None, "search.stop", words).retry(10, first="1s", longest="1m")
        raise


@workflow("patterns.cancel", version=1)
def cancel(words: str) -> Flow[str]:
    first = yield from Race(
        "found",
        wide=wide(words),
        deep=Compute("answer", "search.deep", words),
        enough=ReceiveSignal("enough"),
    )
    return "nothing" if first.name == "enough" else str(first.value)
