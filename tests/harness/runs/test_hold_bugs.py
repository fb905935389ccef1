"""A small story for each planted bug of held steps, so that `make test` shows that the laws see them."""

import pytest

from tests.harness.runs.hold_bugs import BUGS, TURN_BUGS
from tests.harness.runs.player import play
from tests.harness.sim.mutants import planted


def story(script, *actions, kind="work", **options):
    """Return a story of one step with these faults, and a sleep after its failure."""
    step = [kind, f"{kind}1", {"script": script.split(), **options}]
    tree = ["try", "try2", {}, step, ["nap", "nap3", {"s": 5}]]
    runs = [{"generations": [["generation", "g", {}, tree]]}]
    return {"runs": runs, "actions": [{"gap": 1, **each} for each in actions]}


def failing_saga(**undo):
    """Return a story whose booking has a compensation with these options, and must be undone."""
    parts = ["book", "book1", {"undo": undo}], ["fail", "fail2", {}]
    return {"runs": [{"generations": [["generation", "g", {}, *parts]]}], "actions": []}


def queued(limits, *parts):
    """Return a story of one run for each part, in a queue with these limits."""
    runs = [{"generations": [["generation", "g", {}, part]], "queue": "k"} for part in parts]
    return {"run_queue": limits, "runs": runs, "actions": [{"do": "look", "gap": 8}]}


def cancelled(*parts):
    """Return a story of one saga that is cancelled after a second."""
    runs = [{"generations": [["generation", "g", {}, *parts]]}]
    return {"runs": runs, "actions": [{"do": "cancel", "gap": 1}]}


LOST_STEP = ["work", "work2", {"script": ["lost"], "takes": 2}]
FAILING_SIBLING = [
    *("try", "try3", {}),
    ["parallel", "parallel4", {}, LOST_STEP, ["work", "work5", {"script": ["no"], "takes": 1}]],
    ["work", "work6", {}],
]
HELD_STEP = ["work", "work1", {"script": ["bug"], "takes": 2}]
SLOW_STEPS = [["work", f"work{n}", {"takes": 2}] for n in (1, 2, 3)]
STORIES = {
    "ignore retry": story("bug", tries=2),
    "ignore best_effort": story("lost", best_effort=True),
    "ignore raises": story("no"),
    "retry beyond the limit": story("busy", tries=1),
    "hold an unsent request": story("busy"),
    "hold for a busy service": story("429"),
    "take no conflict for busy": story("lost 409", idempotent=True),
    "ignore idempotent": story("500", idempotent=True),
    "raise an undeclared error": story("bug"),
    "trust a refusal without a word": story("late_429", bare=True),
    "take a bug for no work": story("late_bug"),
    "give a compensation up": failing_saga(script=["no"]),
    "list no failed compensation": failing_saga(script=["no"], raises=["Exception"]),
    "offer a late refusal to bulk verdicts": story(
        "late_busy", {"do": "resolve", "bulk": True}, bare=True
    ),
    "retry any activity": story("late_busy", bare=True),
    "take a count for a promise": story("lost", tries=3),
    "let a saga repeat any step": story("lost", {"do": "cancel"}, kind="book"),
    "end doubt by an unsent request": story("lost busy", tries=2, idempotent=True),
    "end doubt by a denial": story("lost 401", idempotent=True),
    "end doubt by any other error": story("lost bug", idempotent=True),
    "keep doubt after a named error": story("503 no", idempotent=True),
    "raise a declared error in doubt": story("500", raises=["StatusError"]),
    "repeat any step": story("lost"),
    "list no step that is cancelled in doubt": story(
        "lost limited", {"do": "cancel"}, idempotent=True
    ),
    "raise at a deadline in doubt": story("hang", deadline=2),
    "compensate whatever a cancelled step has done": cancelled(
        ["book", "book1", {}], ["call", "call3", {}, LOST_STEP]
    ),
    "fall back whatever a cancelled step has done": {
        "runs": [{"generations": [["generation", "g", {}, FAILING_SIBLING]]}],
        "actions": [],
    },
    "forget what a termination has cut off": story(
        "ok", {"do": "terminate"}, {"do": "retry"}, takes=3
    ),
    "apply a verdict to a later hold": story(
        "bug bug", {"do": "resolve", "again": True, "late": True, "who": 1}
    ),
    "keep the record of a step that has ended": story("bug", {"do": "look"}, deadline=0.5),
    "ignore the outcome that a saga finds": story(
        "lost bug", {"do": "cancel"}, kind="book", idempotent=True
    ),
    "start a fork outside its source's queue": {
        "run_queue": {"concurrency": 1},
        "runs": [{"generations": [["generation", "g", {}, *SLOW_STEPS]], "queue": "k"}],
        "actions": [{"gap": 1, "do": "fork"}],
    },
    "mark no run": story("bug", {"do": "look"}),
    "continue a child without its parent's permit": queued(
        {"concurrency": 1}, *[["call", "call2", {}, HELD_STEP]] * 2
    ),
    "continue a run beside its schedule's": story(
        "bug",
        {"do": "look", "gap": 9},
        *[{"do": "resolve", "again": True, "held": True, "gap": 0}] * 4,
        {"do": "look"},
        takes=2,
    )
    | {"schedule": {}},
    "give up the key's slot": queued({"concurrency": 1, "per_key": 1}, HELD_STEP, HELD_STEP),
    "end no deadlock": queued(
        {"concurrency": 1},
        HELD_STEP,
        ["try", "try3", {}, ["ask", "ask2", {"verbs": ["result"], "target": "r0"}]],
    ),
}
STORIES["end no deadlock"]["runs"][1]["delay"] = 1  # Runs that start together may change places.


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("law", "mutant"),
    [pytest.param(law, mutant, id=mutant.name) for law, _, mutant in BUGS + TURN_BUGS],
)
def test_a_story_breaks_its_law_only_with_the_bug(law, mutant):
    """Without the bug, it keeps all laws."""
    small = STORIES[mutant.name.removeprefix("hold: ")]
    assert play(small).violations == []
    with planted(mutant):
        assert law in play(small).laws
