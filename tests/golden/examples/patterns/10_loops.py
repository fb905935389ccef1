"""Until it is good enough, and a cycle with two ways in (WCP 10, 21)."""

from raftoral import Checkpoint, Compute, Flow, WorkflowFailed, scope, workflow


@workflow("patterns.loops", version=1)
def loops(wanted: int = 7, ready: str | None = None) -> Flow[int]:
    state = yield from Checkpoint("state", "draft" if ready is None else "review")
    draft, rounds = ready, 0
    for turn in range(20):
        with scope(f"turn-{turn}"):
            if state.value == "draft":
                draft = yield from Compute("written", "text.write", rounds)
                yield from state.set("review")
                continue
            grade = yield from Compute("grade", "text.grade", draft)
            rounds += 1
            if grade >= wanted:
                return rounds
            yield from state.set("draft")
    raise WorkflowFailed("Failed", "no end in twenty turns")
