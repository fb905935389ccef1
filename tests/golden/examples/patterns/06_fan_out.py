"""As many at once as there are, known only at run time; together again (WCP 13, 14)."""

from typing import Any

from raftoral import Compute, Flow, ForEach, workflow


def load(name: str) -> Compute[Any]:
    return Compute("part", "data.load", name)


@workflow("patterns.fan_out", version=1)
def fan_out(set: str) -> Flow[int]:
    names = yield from Compute("names", "data.parts", set)
    parts = yield from ForEach("parts", names, load, by=str)
    return sum(part["rows"] for part in parts)
