"""A workflow that is its own child: one run a folder (WCP 22)."""

from raftoral import CallWorkflow, Compute, Flow, ForEach, WorkflowFailed, workflow


@workflow("patterns.recursion", version=1)
def recursion(folder: str, depth: int = 8) -> Flow[int]:
    if depth == 0:
        raise WorkflowFailed("Failed", "folders are nested deeper than expected")
    here = yield from Compute("here", "disk.list", folder)

    def count(name: str) -> CallWorkflow[int]:
        inner = f"{folder}.{name}"
        return CallWorkflow("files", "patterns.recursion", folder=inner, depth=depth - 1)

    inside = yield from ForEach("inside", here["folders"], count, limit=20)
    return int(here["files"]) + sum(inside)
