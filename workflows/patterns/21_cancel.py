"""Stopping a step, a part, or the whole; each can clean up after itself (WCP 19, 20, 25)."""

from raftoral import Cancelled, Compute, Flow, Race, ReceiveSignal, durable


def search(activity: str, words: str) -> Compute[str]:
    return Compute("answer", activity, words).best_effort().retry(10, first="1s", longest="1m")


def wide(words: str) -> Flow[str]:
    try:
        answer: str = yield from search("search.wide", words)
        return answer
    except Cancelled:
        yield from Compute(None, "search.stop", words)
        raise


@durable("patterns.cancel", version=2)
def cancel(words: str) -> Flow[str]:
    first = yield from Race(
        "found",
        wide=wide(words),
        deep=search("search.deep", words),
        enough=ReceiveSignal("enough"),
    )
    return "nothing" if first.name == "enough" else str(first.value)
