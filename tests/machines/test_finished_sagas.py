"""A retry leaves alone the sagas that other branches have finished."""

import pytest

from raftoral import CallWorkflow, ForEach, Parallel, Race, Saga, Sleep, WorkflowFailed, undo_now
from tests.machines.test_retry_safety import Shipping, either, errand, packed, step


def lift(crate="", *, then=undo_now):
    """Rent a crane for one lift."""
    crane = yield from step("rent", crate).compensate("serve", "return")
    yield from step("lift", crane)
    yield from then()


def load():
    """Continue after the saga."""
    yield from Saga(lift())
    yield from step("seal")


def refuse():
    """Fail without a step."""
    yield from ()
    raise WorkflowFailed("TooHeavy")


def check_briefly():
    """Lose a race inside the saga."""
    yield from Race("r", step("check"), Sleep("100ms"))
    yield from undo_now()


def with_two_cranes():
    """Compensate the steps of an inner group."""
    rent = step("rent").compensate("serve", "return")
    yield from step("lift", (yield from ForEach("cranes", "ab", lambda _: rent)))
    yield from undo_now()


def after(group):
    """Return a branch that loads after a group."""

    def branch():
        yield from group
        yield from load()

    return branch


def beside_customs(branch, limit=2):
    """Return a workflow whose first branch fails before ``branch`` has done anything."""

    def body():
        group = Parallel("port", step("customs"), branch()).limit(limit)
        (yield from group.tolerate()).raise_first()

    return body


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("branch", "down", "limit"),
    [
        (load, "", 2),
        (load, "", 1),
        (after(Race("r", step("quote"), Sleep("100ms"))), "", 1),
        (after(Race("r", CallWorkflow("c", errand, ["quote"]), Sleep("100ms"))), "", 1),
        (after(Parallel("r", step("quote"), Sleep("100ms")).enough(1)), "", 1),
        (lambda: Saga(lift(then=check_briefly)), "", 2),
        (lambda: Saga(lift()), "", 2),
        (lambda: Saga(with_two_cranes()), "", 2),
        (lambda: either(Saga(lift()), step("carry")), "lift", 2),
        (lambda: either(Saga(lift(then=refuse)), step("carry")), "", 2),
    ],
)
def test_a_finished_branch_stays_finished(branch, down, limit):
    """That holds in later retries too."""
    run = Shipping(beside_customs(branch, limit), f"customs {down}")
    assert run.retry("customs") == ("failed", "")
    assert run.retry() == ("completed", "customs")


def test_a_branch_that_failed_after_its_saga_continues_there():
    """It would do the same without a sibling."""
    status, work = Shipping(beside_customs(load), "customs seal").retry()
    assert (status, sorted(work.split())) == ("completed", ["customs", "seal"])


@pytest.mark.parametrize(("pause", "again"), [("0s", []), ("1h", ["lift", "rent", "return"])])
def test_a_cancelled_branch_repeats_only_a_saga_that_was_interrupted(pause, again):
    """The sibling's saga moves the cut before both."""

    def then():
        yield from Sleep(pause)
        yield from undo_now()

    def branch():
        yield from Saga(lift(then=then))
        yield from Sleep("1h")

    def body():
        yield from Parallel("port", packed(lambda _: Sleep("1m"))(), branch())

    status, work = Shipping(body, "bill").retry()
    assert (status, sorted(work.split())) == ("completed", sorted(["pack", "bill", *again]))


@pytest.mark.long
def test_a_saga_is_repeated_if_a_step_in_it_or_before_it_runs_again():
    """That work may need the crane."""
    run = Shipping(beside_customs(load), "lift")
    assert run.retry() == ("completed", "rent lift return seal")
    run = Shipping(packed(lambda _: beside_customs(load)()), "bill")
    assert run.retry() == ("completed", "pack rent lift return bill")


@pytest.mark.long
def test_a_new_result_can_need_a_step_that_a_finished_saga_compensated():
    """The history does not show whether the lift depends on the box, so the crane is rented again."""

    def run_with(crate_of):
        def saga(box):
            yield from step("rent").compensate("serve", "return")
            yield from step("lift", crate_of(box))
            yield from undo_now()

        return Shipping(packed(lambda box: beside_customs(lambda: Saga(saga(box)))()), "bill")

    dependent, constant = run_with(lambda box: box), run_with(lambda _: 1)
    assert dependent.world.history("run")[1:] == constant.world.history("run")[1:]
    assert dependent.retry() == ("completed", "pack rent lift return bill")
    assert constant.retry() == ("completed", "pack rent return bill")


def test_a_branch_that_compensated_in_order_to_fail_is_repeated():
    """Another crane may succeed."""

    def branch():
        yield from Saga(lift())
        yield from refuse()

    assert Shipping(beside_customs(branch), "").retry() == ("failed", "rent lift return")


def test_a_step_whose_call_a_sibling_changes_is_compensated_again():
    """The call of its compensation is the same as before."""

    def body():
        cleared = []

        def clear():
            cleared.append((yield from step("customs")))

        def branch():
            yield from Saga(lift(len(cleared)))

        (yield from Parallel("port", clear(), branch()).limit(1).tolerate()).raise_first()

    assert Shipping(body, "customs").retry() == ("completed", "customs rent lift return")
