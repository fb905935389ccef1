"""One step after the other (WCP 1)."""

from raftoral import Compute, Flow, workflow


@workflow("patterns.sequence", version=1)
def sequence(page: str) -> Flow[str]:
    words = yield from Compute("words", "docs.scan", page)
    english = yield from Compute("english", "docs.translate", words)
    place: str = yield from Compute("place", "docs.file", english)
    return place
