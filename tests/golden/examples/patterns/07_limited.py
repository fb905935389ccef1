"""The same with at most so many under way."""

from raftoral import Compute, Flow, ForEach, workflow


def shrink(url: str) -> Compute[str]:
    return Compute("picture", "images.shrink", url)


@workflow("patterns.limited", version=1)
def limited(urls: list[str], at_once: int = 2) -> Flow[list[str]]:
    return (yield from ForEach("small", urls, shrink, limit=at_once))
