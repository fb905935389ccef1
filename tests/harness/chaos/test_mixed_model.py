"""The model of a run in the mixed workload matches the engine's guarantees."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

import pytest

from tests.harness.chaos.mixed_model import DONE, Seen, Standing, mixed_model, narrowed
from tests.harness.chaos.record import ABSENT, ENDED, RUNNING, parted
from tests.harness.sim.linearizability import UNKNOWN_RESULT, History, Operation, Verdict, check

if TYPE_CHECKING:
    from collections.abc import Hashable

    from tests.harness.sim.linearizability import Action

START, LOOK, READ = ("start",), ("look",), ("read",)
PAUSE, RESUME, CANCEL = ("pause", "p"), ("resume", "r"), ("cancel", "c")
ADD, ADD_MORE = ("add", "a", 1), ("add", "b", 2)
GO, GO_ON = ("signal", "g"), ("signal", "h")


def at(events: int, status: str = "running", generation: int = 0) -> Standing:
    """Return the view of a live run."""
    return Standing(RUNNING, status, generation, events)


def ended(how: str, events: int = 9) -> Standing:
    """Return the view of an ended run."""
    return Standing((ENDED, f'["{how}",1]'.encode()), how, 0, events)


BEGUN: tuple[Action, Hashable] = (START, at(1))
TOLD = Seen(("g",), 1, ("a",))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("answers", "right"),
    [
        ([(LOOK, ABSENT), BEGUN, (LOOK, at(2)), (LOOK, ended("completed"))], True),
        ([(LOOK, at(1))], False),
        ([BEGUN, (LOOK, at(5)), (LOOK, at(4))], False),
        ([BEGUN, (LOOK, at(5)), (LOOK, at(2, generation=1))], True),
        ([BEGUN, (LOOK, ended("completed")), (LOOK, at(9))], False),
        ([BEGUN, (LOOK, ended("cancelled"))], False),
        ([BEGUN, (CANCEL, DONE), (LOOK, ended("cancelled")), (CANCEL, DONE)], True),
        ([BEGUN, (LOOK, ended("completed")), (CANCEL, DONE)], False),
        ([BEGUN, (PAUSE, DONE), (LOOK, at(2, "paused")), (RESUME, DONE), (LOOK, at(3))], True),
        ([BEGUN, (PAUSE, DONE), (RESUME, DONE), (PAUSE, DONE), (LOOK, at(3))], True),
        ([BEGUN, (PAUSE, DONE), (RESUME, DONE), (PAUSE, DONE), (LOOK, at(4, "paused"))], False),
        ([BEGUN, (PAUSE, DONE), (LOOK, at(2))], False),
        ([BEGUN, (PAUSE, DONE), (LOOK, at(2, "parked"))], True),
        ([BEGUN, (LOOK, ended("completed")), (PAUSE, ENDED), (PAUSE, ENDED)], True),
        ([BEGUN, (LOOK, ended("completed")), (PAUSE, ENDED), (PAUSE, DONE)], False),
        ([BEGUN, (ADD, 1), (ADD_MORE, 3), (ADD, 1)], True),
        ([BEGUN, (ADD, 1), (ADD_MORE, 2)], False),
        ([BEGUN, (ADD, 1), (ADD_MORE, 3), (ADD, 4)], False),
        ([BEGUN, (LOOK, ended("completed")), (ADD, 1)], False),
        ([BEGUN, (GO, DONE), (GO, DONE), (LOOK, ended("completed")), (GO, DONE)], True),
        ([BEGUN, (LOOK, ended("completed")), (GO, DONE)], False),
        ([BEGUN, (GO, DONE), (ADD, 1), (READ, TOLD)], True),
        ([BEGUN, (GO, DONE), (READ, TOLD)], False),
        ([BEGUN, (ADD, 1), (READ, TOLD)], False),
        ([BEGUN, (ADD, 1), (READ, Seen((), 0, ()))], False),
        ([BEGUN, (GO, DONE), (GO_ON, DONE), (READ, Seen(("h",), 0, ()))], False),
        ([BEGUN, (GO, DONE), (READ, Seen((), 0, ())), (READ, Seen(("g",), 0, ()))], True),
        ([BEGUN, (GO, DONE), (READ, Seen(("g",), 0, ())), (READ, Seen((), 0, ()))], False),
        ([BEGUN, (ADD, 1), (READ, Seen((), 0, None)), (READ, Seen((), 1, None))], True),
        ([BEGUN, (ADD, 1), (READ, Seen((), 1, None)), (READ, Seen((), 0, None))], False),
        ([BEGUN, (ADD, 1), (ADD_MORE, 3), (READ, Seen((), 0, None))], False),
        ([(READ, Seen((), 0, ()))], False),
        ([(READ, ABSENT), BEGUN, (READ, Seen((), 0, ()))], True),
        ([BEGUN, (READ, ABSENT)], False),
    ],
)
def test_answers_one_after_the_other(answers: list[tuple[Action, Hashable]], right: bool) -> None:
    """Each response fits all earlier ones: nothing acknowledged is undone, repeated or missing."""
    history = History()
    for action, result in answers:
        history.begin(1, "r", action)
        history.end(1, result)
    for operations in (history.operations(), narrowed(history.operations())):
        assert (check(operations, mixed_model()).verdict is Verdict.YES) == right


def test_a_start_may_show_what_came_while_it_was_answered() -> None:
    """A start that is in flight may show the cancellation by another caller."""
    history = History()
    history.begin(1, "r", START)
    history.begin(2, "r", CANCEL)
    history.end(2, DONE)
    history.end(1, ended("cancelled"))
    assert check(parted(history.operations()), mixed_model()).verdict is Verdict.YES


def test_a_change_that_nobody_was_told_of_may_come_late_but_once() -> None:
    """A pause whose response was lost may take effect after a later resume. Once seen, a resend has no effect."""
    history = History()
    for action, result in (BEGUN, (PAUSE, None), (RESUME, DONE), (LOOK, at(3, "paused"))):
        history.begin(1, "r", action)
        if result is None:
            history.crash(1)
        else:
            history.end(1, result)
    assert check(history.operations(), mixed_model()).verdict is Verdict.YES
    for action, result in ((("resume", "r2"), DONE), (PAUSE, DONE), (LOOK, at(9, "paused"))):
        history.begin(1, "r", action)
        history.end(1, result)
    assert check(history.operations(), mixed_model()).verdict is Verdict.NO


def busy_ledger(random, lost, calls=400):
    """Return a correct history of ``calls`` by eight callers, of which the share ``lost`` get no response.

    Half of those take effect.
    """
    signals, sums, requests, paused = [], {}, set(), False
    operations = [Operation("r", START, at(1), -200, -100)]
    for turn in range(calls):
        number = random.randrange(10)
        action = random.choice(
            [("signal", f"go-{number}"), ("add", f"add-{number}", number + 1), READ, LOOK] * 4
            + [("pause", f"pause-{number}"), ("resume", f"resume-{turn}")]
        )
        began, ended = 10 * turn - random.randrange(40), 10 * turn + random.randrange(40)
        is_lost = random.random() < lost
        if is_lost:
            operations.append(Operation("r", action, UNKNOWN_RESULT, began, None))
            if random.random() < 0.5:
                continue
        result = DONE
        match action:
            case ("signal", mark) if mark not in signals:
                signals.append(mark)
            case ("add", mark, amount):
                result = sums.setdefault(mark, amount + max(sums.values(), default=0))
            case ("pause" | "resume" as what, mark) if mark not in requests:
                requests.add(mark)
                paused = what == "pause"
            case ("read",):
                taken = () if turn < calls // 2 else tuple(signals)
                result = Seen(taken, max(sums.values(), default=0), tuple(sums))
            case ("look",):
                result = at(turn + 1, "paused" if paused else "running")
        if not is_lost:
            operations.append(Operation("r", action, result, began, ended))
    return operations


@pytest.mark.in_ci(3)
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(12))
def test_a_run_with_many_lost_responses_is_decided(seed):
    """Forty calls without a response, and signals that are received late, stay within the limit of the search."""
    operations = narrowed(busy_ledger(Random(seed), lost=0.1))
    assert check(operations, mixed_model()).verdict is Verdict.YES


@pytest.mark.long
@pytest.mark.in_ci(2)
@pytest.mark.parametrize("seed", range(4))
def test_a_wrong_response_after_many_lost_ones_is_refuted(seed):
    """For that the search must try every order of the earlier calls."""
    stale = Operation("r", LOOK, at(1), 5_000, 5_001)
    operations = narrowed([*busy_ledger(Random(seed), lost=0.1), stale])
    assert check(operations, mixed_model()).verdict is Verdict.NO


@pytest.mark.long
def test_the_shortcuts_of_the_search_change_no_verdict():
    """One call of each history moves to a random time, which makes some of them wrong."""
    verdicts = set()
    for random in map(Random, range(100)):
        operations = busy_ledger(random, lost=0.2, calls=16)
        moved = operations.pop(random.randrange(1, len(operations)))
        start = random.randrange(-50, 250)
        end = None if moved.ended is None else start + 1
        operations.append(moved._replace(began=start, ended=end))
        plain = check(operations, mixed_model()._replace(is_monotonic=False)).verdict
        assert check(narrowed(operations), mixed_model()).verdict is plain
        verdicts.add(plain)
    assert verdicts == {Verdict.YES, Verdict.NO}
