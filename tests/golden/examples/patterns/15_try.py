"""A failure is handled, or becomes a value; what must be done in any case is done."""

from dataclasses import dataclass
from typing import Literal

from raftoral import Compute, Flow, WorkflowFailed, workflow


@dataclass(frozen=True)
class Result:
    case: Literal["Fine", "Bad"]
    rows: int | None = None
    why: str | None = None


@workflow("patterns.attempt", version=1)
def attempt(name: str) -> Flow[Result]:
    handle = yield from Compute("handle", "files.open", name)
    try:
        rows = yield from Compute("rows", "files.parse", handle)
        return Result("Fine", rows=rows)
    except WorkflowFailed as failure:
        if failure.name == "Broken":
            return Result("Bad", why=f"line {failure.details['line']!s} of {name}")
        return Result("Bad", why=failure.message)
    finally:
        yield from Compute(None, "files.close", handle).retry(10, first="1s", longest="1m")
